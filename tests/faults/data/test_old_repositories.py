"""A test that rebuilds a cluster from the repository that an earlier release has written."""

import json
import time
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.e2e.upgrades import released
from tests.faults.data.postgres import VOLUME, Bank, finished_second
from tests.faults.networked import empty_hosts
from tests.releases.supported import RELEASES, Release, name_of
from tests.support.volumes.postgres_restore import PASSWORD, newest_snapshot

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.variation,
    pytest.mark.timeout(900),
]

PROJECT = {
    "name": "bank",
    "services": {
        "db": {
            "image": POSTGRES,
            "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "secret"},
            "ports": ["5432:5432"],
            "volumes": ["db:/var/lib/postgresql/data"],
        },
        "web": {"image": "busybox", "command": "sleep 1000000", "volumes": ["files:/files"]},
    },
    "volumes": {"db": {"x-cube": {"max_loss": "1m"}}, "files": None},
}


def fill_repository(bank: Bank, repository: Path) -> str:
    """Back up a file and a database. Return a time between two commits that only the WAL has."""
    cube = bank.team.cube
    cube("secret", "set", "backup/password", stdin=PASSWORD)
    cube("cluster", "settings", f"volume_repository={repository}")
    (bank.team.checkout / "compose.yaml").write_text(json.dumps(PROJECT))
    cube("run", "--yes", "compose.yaml")
    bank.sql("create table notes as select 'backed up' as note")
    bank.wait_until_in_sync()
    cube("exec", "bank.web.0", "--", "sh", "-c", "echo upload >/files/upload")
    cube("volume", "backup", "bank_files")
    bank.wait("the database is backed up", lambda: bank.volume().get("backup"))
    bank.sql("insert into notes values ('archived')")
    between = finished_second(bank.sql)
    bank.sql("insert into notes values ('later')")
    began_at = time.time()
    cube("secret", "set", "change", stdin="1")  # the cluster's state is saved only when it changes
    for tag in "cluster-state:", "wal-piece:":
        bank.wait(tag, lambda: newest_snapshot(repository, tag)[0] > began_at)  # noqa: B023
    return between


@pytest.mark.parametrize("release", RELEASES, ids=name_of)
def test_state_files_and_wal_of_an_earlier_release_restore(
    release: Release, tmp_path: Path
) -> None:
    (repository := tmp_path / "backups").mkdir()
    with empty_hosts(3) as cluster:  # 0.6.0 archives WAL only for a database with a standby
        cluster.program = released(release, tmp_path / "old")
        cluster.form(3)
        for number in 1, 2, 3:
            import_image(cluster.network.engine(number), POSTGRES)
        between = fill_repository(Bank(Team(cluster, tmp_path)), repository)

    with empty_hosts(1) as cluster:
        import_image(cluster.network.engine(1), POSTGRES)
        bank, first = Bank(Team(cluster, tmp_path)), cluster.add()
        cube = bank.team.cube
        restore = "cluster", "restore", "--repository", str(repository), "--bind", first.host
        cube(*restore, "--data-dir", str(first.directory), RESTIC_PASSWORD=PASSWORD)
        cluster.wait_ready(cluster.start(first))
        cube("volume", "restore", "bank_files", "--yes")
        cube("volume", "restore", VOLUME, "--at", between, "--yes")
        assert bank.sql("table notes").splitlines() == ["backed up", "archived"]
        assert cube("exec", "bank.web.0", "--", "cat", "/files/upload") == "upload\n"
