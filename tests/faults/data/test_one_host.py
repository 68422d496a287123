"""A test of a project that begins on one host, with a real server, power cuts and a ledger."""

import json
import re
import time
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.faults.data.postgres import Bank
from tests.faults.networked import empty_hosts
from tests.support.volumes.postgres_restore import PASSWORD, newest_snapshot

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1800)]

# Like Alembic, the first release's migration refuses a database that it has already seen.
GOOD = "until psql -c ''; do sleep 0.2; done; psql -c 'create table prices as select 1 as n'"
BAD = "psql -c 'update prices set n = 0'"
IDLE = "psql -c 'create table if not exists prices (n int)'"


def deploy(bank: Bank, migration: str, *, code: int = 0) -> str:
    login = {"PGHOST": "db", "PGUSER": "bank", "PGPASSWORD": "secret", "PGCONNECT_TIMEOUT": "2"}
    quick = {"image": POSTGRES, "x-cube": {"update": {"min_healthy": "1s"}}}
    application = {**quick, "environment": login, "tmpfs": ["/var/lib/postgresql/data"]}
    services = {
        "db": {
            **quick,
            "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "secret"},
            "command": ["postgres", "-c", "autovacuum=off"],  # its commits count like a visitor's
            "ports": ["5432:5432"],
            "volumes": ["db:/var/lib/postgresql/data"],
        },
        "migrate": {**application, "entrypoint": ["sh", "-c", migration], "depends_on": ["db"]},
        "web": {
            **application,
            "entrypoint": ["sleep", "infinity"],
            "init": True,
            "volumes": ["files:/files"],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        },
    }
    project = {
        "name": "bank",
        "x-cube": {"max_loss": "2m"},
        "services": services,
        "volumes": {"db": None, "files": None},
    }
    (bank.team.checkout / "compose.yaml").write_text(json.dumps(project))
    return bank.team.cube("run", "--yes", "compose.yaml", code=code)


def undo(bank: Bank, printed: str) -> None:
    [command] = re.findall(r"that abandons .*: cube (.*)", printed)
    messages = bank.team.cube(*command.split(), "--yes")
    assert "run again" not in messages
    bank.team.cube("exec", "bank.web.0", "--", "test", "-e", "/files/upload")
    assert bank.sql("table prices") == "1"
    bank.check_ledger()


def undo_bad_migrations(bank: Bank) -> None:
    deploy(bank, IDLE)
    assert "restore" not in bank.team.cube("rollback", "bank")
    assert "restore" not in deploy(bank, f"{IDLE}; false", code=1)
    with bank.writing():
        bank.wait_for_commit()
    deploy(bank, BAD)
    assert bank.sql("table prices") == "0"
    undo(bank, bank.team.cube("rollback", "bank"))
    undo(bank, deploy(bank, f"{BAD}; false", code=1))


def live_and_die_on_one_host(bank: Bank, repository: Path) -> None:
    cube = bank.team.cube
    [host] = bank.team.cluster.agents
    assert "needs a backup repository" in deploy(bank, GOOD, code=5)
    cube("secret", "set", "backup/password", stdin=PASSWORD)
    cube("cluster", "settings", f"volume_repository={repository}")
    assert "has no failover, because the cluster has one host" in deploy(bank, GOOD)
    bank.wait("the database is backed up", lambda: bank.volume().get("backup"))
    cube("exec", "bank.web.0", "--", "sh", "-c", "touch /files/upload; sync")
    with bank.writing():
        bank.pull_plug(host)
        bank.power_on(host)
        bank.wait_for_commit()
    undo_bad_migrations(bank)

    cube("volume", "backup", "bank")
    with bank.writing():
        began_at = time.time()
        # Cube saves the cluster's state only when it changes, so make a change.
        cube("secret", "set", "change", stdin="1")
        for tag in "cluster-state:", "wal-piece:":
            bank.wait(tag, lambda: newest_snapshot(repository, tag)[0] > began_at)  # noqa: B023
        bank.pull_plug(host)
    bank.team.cluster.check_logs()


@pytest.mark.variation
def test_one_host_undoes_a_migration_is_rebuilt_and_grows_into_three(tmp_path: Path) -> None:
    (repository := tmp_path / "backups").mkdir()
    with empty_hosts(1, has_disks=True) as cluster:
        cluster.network.add_volumes_disk(1, 2048)
        cluster.form(1)
        import_image(cluster.network.engine(1), POSTGRES)
        cluster.network.flush()
        lost = Bank(Team(cluster, tmp_path))
        live_and_die_on_one_host(lost, repository)
    uploaded_ms = int(newest_snapshot(repository, "wal-piece:")[1].rpartition(":")[2])
    uploaded_at = (uploaded_ms - 1) / 1000 - time.time() + time.monotonic()
    uploaded = {number: at for number, at in lost.acknowledged.items() if at < uploaded_at}

    with empty_hosts(3, CUBE_CLUSTER_NODE_GRACE="10s") as cluster:
        for number in 1, 2, 3:
            import_image(cluster.network.engine(number), POSTGRES)
        bank = Bank(Team(cluster, tmp_path), acknowledged=uploaded, _numbers=lost._numbers)
        cube, first = bank.team.cube, cluster.add()
        restore = "cluster", "restore", "--repository", str(repository), "--bind", first.host
        cube(*restore, "--data-dir", str(first.directory), RESTIC_PASSWORD=PASSWORD)
        cluster.wait_ready(cluster.start(first))
        printed = cube("volume", "restore", "bank", "--yes")
        [advice] = re.findall(r"later commits.* afterwards: cube (.*)", printed)
        cube(*advice.split(), "--yes")
        bank.check_ledger()
        cube("exec", "bank.web.0", "--", "test", "-e", "/files/upload")

        restored = bank.volume().get("backup")
        cube("cluster", "settings", "volume_backups=on", "--yes")
        cluster.grow(3)
        bank.wait_until_protected()
        # Until then, the database cannot be restored to any time since this restore.
        bank.wait("the restored data is backed up", lambda: bank.volume().get("backup") != restored)
        undo_bad_migrations(bank)
        home, _, _ = bank.wait_until_in_sync()
        bank.wait_until_protected()
        with bank.writing():
            bank.pull_plug(home)
            bank.wait_for_commit()
        bank.check_ledger()
        cluster.check_logs()
