"""Tests of restores to a point in time, with real servers."""

import json
import re
import time
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.newest_postgres import IMAGES, NEWEST
from tests.application.team import Team
from tests.faults.data.postgres import COMPOSE, VOLUME, Bank, finished_second, new_bank
from tests.faults.networked import empty_hosts
from tests.support.volumes.postgres_restore import PASSWORD, newest_snapshot

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

EARLY = """
name: early
services:
  db:
    image: {image}
    volumes: ["db:{at}"]
    healthcheck: {{test: [CMD, pg_isready, -U, bank], interval: 1s}}
    x-cube: {{update: {{min_healthy: 1s}}}}
volumes:
  db: {{name: bank_early}}
"""
# An image that upgrades the data when it starts, as pgautoupgrade does.
AUTOUPGRADE = f"""
FROM {POSTGRES}
COPY --from={NEWEST} /opt/pg /opt/pg
COPY upgrade /
ENV PATH=/opt/pg/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ENTRYPOINT ["gosu", "postgres", "bash", "-e", "/upgrade"]
"""
UPGRADE = """
cd "$PGDATA"
if [ "$(cat PG_VERSION)" = 15 ]; then
    files=(*)
    mkdir -m 700 old
    mv "${files[@]}" old
    initdb -N -D new -U bank --no-data-checksums
    pg_upgrade -N --link -U bank -b /usr/lib/postgresql/15/bin -d "$PWD/old" -D "$PWD/new" -s /tmp
    mv new/* .
    mv old/pg_hba.conf .
    echo "listen_addresses = '*'" >>postgresql.conf
    rm -r old new
fi
exec "$@"
"""


def deploy_built(bank: Bank, name: str, **files: str) -> None:
    (context := bank.team.checkout / name).mkdir()
    for file, text in files.items():
        (context / file).write_text(text)
    own = {"max_loss": "1m", "options": "", "path": bank.path, "password": bank.password}
    text = COMPOSE.format(image=f"{name}\n    build: {name}", **own)
    (bank.team.checkout / "compose.yaml").write_text(text)
    bank.team.cube("run", "--yes", "--build", "compose.yaml")


def backups(bank: Bank) -> list[str]:
    return bank.team.cube("volume", "history", VOLUME, "-o", "name").split()


def wait_for_backup(bank: Bank, other_than: str = "") -> str:
    def found() -> str | None:
        backup = (bank.volume().get("backup") or {}).get("snapshot")
        return backup if backup != other_than else None

    return bank.wait("a base backup is made", found)


@pytest.mark.variation
def test_dropped_table_comes_back_by_a_restore_across_a_failover(tmp_path: Path) -> None:
    with new_bank(tmp_path) as bank:
        cube = bank.team.cube
        bank.deploy()
        home, target, third = bank.wait_until_in_sync()
        (repository := tmp_path / "backups").mkdir()
        cube("cluster", "settings", f"volume_repository={repository}")
        first = wait_for_backup(bank)
        bank.sql("create table notes as select 'early' as note")
        early = finished_second(bank.sql)
        bank.sql("select pg_switch_wal()", "update notes set note = 'late'")
        with bank.writing():
            # On a busy machine, the standby may fall out of sync while it receives that segment.
            bank.wait_until_in_sync()
            bank.pull_plug(home)
            bank.wait_for_commit()
        before_drop = finished_second(bank.sql)
        bank.sql("drop table ledger")

        refusal = cube("volume", "restore", VOLUME, "--at", "2999-01-01", "--yes", code=5)
        assert "is in the future" in refusal
        assert bank.sql("select to_regclass('ledger') is null") == "t"
        assert len(backups(bank)) == 1  # the failover left no gap, and WAL is not listed

        done = cube("volume", "restore", VOLUME, "--at", before_drop, "--yes")
        assert "as it was at" in done
        bank.sql("insert into ledger values (0)")
        bank.check_ledger()
        assert bank.sql("select note from notes") == "late"
        settings = "select count(*) from pg_file_settings where name ~ '^(recovery|restore)_'"
        assert bank.sql(settings) == "0"
        assert bank.wait_until_in_sync()[:2] == (target, third)
        bank.team.command_host = third.number  # the remaining host is the dead one

        # The restored database gets an archive of its own, and the earlier one remains.
        wait_for_backup(bank, other_than=first)
        options = "--at", early, "--as", "bank_early", "--node", target.name
        cube("volume", "restore", VOLUME, *options)
        (bank.team.checkout / "early.yaml").write_text(EARLY.format(image=bank.image, at=bank.path))
        cube("run", "--yes", "early.yaml")
        query = "psql", "-U", "bank", "-Atc", "select note from notes"
        assert cube("exec", "early.db.0", "--", *query).strip() == "early"


def write_and_lose_all_hosts(bank: Bank, repository: Path) -> None:
    """Run a built image, and cut the power once commits after its backup have been uploaded."""
    cube = bank.team.cube
    cube("secret", "set", "backup/password", stdin=PASSWORD)
    cube("cluster", "settings", f"volume_repository={repository}")
    deploy_built(bank, "built", Dockerfile=f"FROM {bank.image}\nENV BUILT=1\n")
    deployed_at = time.time()
    wait_for_backup(bank)
    with bank.writing():
        # This uploads the WAL, and so saves waiting for the next minute.
        cube("volume", "restore", VOLUME, "--at", finished_second(bank.sql), "--as", "bank_early")
        bank.wait(
            "the cluster has saved itself",
            lambda: (
                newest_snapshot(repository, "cluster-state:")[0] > deployed_at
                and newest_snapshot(repository, "cluster-images:")[0]
            ),
        )
        for agent in bank.team.cluster.agents:
            bank.pull_plug(agent)


@pytest.mark.variation
def test_printed_commands_recover_every_uploaded_commit_after_all_hosts_are_lost(
    tmp_path: Path,
) -> None:
    (repository := tmp_path / "backups").mkdir()
    with new_bank(tmp_path) as lost:
        write_and_lose_all_hosts(lost, repository)
    uploaded_ms = int(newest_snapshot(repository, "wal-piece:")[1].rpartition(":")[2])
    uploaded_at = (uploaded_ms - 1) / 1000 - time.time() + time.monotonic()
    uploaded = {number: at for number, at in lost.acknowledged.items() if at < uploaded_at}
    assert uploaded

    with empty_hosts(1) as cluster:
        bank = Bank(Team(cluster, tmp_path), acknowledged=uploaded)
        agent = cluster.add()
        restore = "cluster", "restore", "--repository", str(repository), "--bind", agent.host
        printed = bank.team.cube(
            *restore, "--data-dir", str(agent.directory), RESTIC_PASSWORD=PASSWORD
        )
        cluster.wait_ready(cluster.start(agent))
        assert "RESTORABLE FROM" in bank.team.cube("volume", "history", VOLUME)
        [command] = re.findall(r"^  cube (.*)", printed, re.MULTILINE)
        bank.team.cube(*command.split(), "--yes")
        bank.check_ledger()
        bank.sql("insert into ledger values (0)")
        cluster.check_logs()


@pytest.mark.variation
def test_upgrade_in_place_is_kept_and_an_older_backup_goes_into_a_new_volume(
    tmp_path: Path,
) -> None:
    major = "select current_setting('server_version_num')::int / 10000"
    with new_bank(tmp_path) as bank:
        cube = bank.team.cube
        (repository := tmp_path / "backups").mkdir()
        cube("cluster", "settings", f"volume_repository={repository}")
        bank.deploy()
        original = (tmp_path / "compose.yaml").read_text()
        home, target, third = bank.wait_until_in_sync()
        import_image(bank.team.cluster.network.engine(third.number), NEWEST, IMAGES)
        first = wait_for_backup(bank)
        bank.sql("create table notes as select 'early' as note")
        early = finished_second(bank.sql)
        cube("volume", "restore", VOLUME, "--at", early, "--as", "bank_early")  # uploads the WAL

        # This build of pg_upgrade fails on some tables of version 15.
        bank.sql("drop table notes", "create sequence late start 42")
        deploy_built(bank, "autoupgrade", Dockerfile=AUTOUPGRADE, upgrade=UPGRADE)
        bank.wait_until_in_sync()
        assert int(bank.sql(major)) > 15
        history = json.loads(cube("volume", "history", VOLUME, "-o", "json"))
        assert [copy["node_name"] for copy in history["set_aside"]] == [target.name]

        wait_for_backup(bank, other_than=first)
        refusal = cube("volume", "restore", VOLUME, "--at", first, "--yes", code=1)
        assert "the backup is from PostgreSQL 15" in refusal
        assert bank.sql("select nextval('late')") == "42"

        cube("volume", "restore", VOLUME, "--at", early, "--as", "bank_old")
        (tmp_path / "compose.yaml").write_text(f"{original}    name: bank_old\n")
        cube("run", "--yes", "compose.yaml")
        bank.volume_name = "bank_old"
        assert bank.wait_until_in_sync()[0] is home
        assert bank.sql(major, "select note from notes").split() == ["15", "early"]
        assert VOLUME not in cube("status")
