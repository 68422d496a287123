"""A test of a whole project's backup and restore, with PostgreSQL and files that change together."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.faults.data.postgres import Bank, new_bank
from tests.faults.data.test_postgres_restore import PASSWORD, newest_snapshot
from tests.faults.networked import empty_hosts

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

COMPOSE = f"""
name: bank
x-cube: {{max_loss: 1m}}
services:
  db:
    image: {POSTGRES}
    environment: {{POSTGRES_USER: bank, POSTGRES_PASSWORD: secret}}
    volumes: ["db:/var/lib/postgresql/data"]
    x-cube: {{update: {{min_healthy: 1s}}}}
  web:
    image: {POSTGRES}
    entrypoint: [bash, /web]
    environment: {{PGHOST: db, PGUSER: bank, PGPASSWORD: secret, PGCONNECT_TIMEOUT: "2"}}
    volumes: ["./web:/web:ro", "./uploads:/uploads", "/notes"]
    stop_grace_period: 1s
    x-cube: {{update: {{min_healthy: 1s}}}}
"""
VOLUMES = "volumes: {db: {}, later: {}}\n"
# Note the data at the start. Then keep adding and deleting uploads, so that a database which is
# either older or newer than the files has rows without a file.
WEB = """
sql() { until psql -qAtc "$1"; do sleep 0.2; done; }
sql 'create table if not exists uploads (n int)'
touch /notes/first
echo $(sql 'table uploads') / $(ls /uploads) / $(ls /notes) >/tmp/found
for ((n = $(sql 'select coalesce(max(n), 0) + 1 from uploads'); ; n++)); do
    echo text >/uploads/$n
    sleep 0.1
    sql "insert into uploads values ($n); delete from uploads where n <= $n - 3"
    sleep 0.1
    rm -f /uploads/$((n - 3))
done
"""


def found_at_start(bank: Bank, project: str = "bank") -> tuple[set[str], set[str]]:
    """Return the rows and the notes that the application began with, and check its files."""
    script = "until [ -s /tmp/found ]; do sleep 0.1; done; cat /tmp/found"
    printed = bank.team.cube("exec", f"{project}.web.0", "--", "sh", "-c", script)
    rows, files, notes = (set(part.split()) for part in printed.split("/"))
    assert rows and rows <= files
    return rows, notes


def test_rows_and_files_agree_after_a_copy_a_restore_and_the_loss_of_all_hosts(
    tmp_path: Path,
) -> None:
    (repository := tmp_path / "backups").mkdir()
    (tmp_path / "web").write_text(WEB)
    (tmp_path / "compose.yaml").write_text(COMPOSE + VOLUMES)
    with new_bank(tmp_path) as bank:
        cube = bank.team.cube
        cube("secret", "set", "backup/password", stdin=PASSWORD)
        cube("run", "--yes", "compose.yaml")
        bank.wait_until_in_sync()
        bank.wait("the anonymous volume is kept", lambda: "web-notes" in cube("volume", "ls"))
        cube("cluster", "settings", f"volume_repository={repository}")
        assert "warning" not in cube("volume", "backup", "bank")
        backup = json.loads(cube("volume", "history", "bank", "-o", "json"))["backups"][-1]
        at = "--at", backup["snapshot"]  # a scheduled backup may follow
        cube("exec", "bank.web.0", "--", "touch", "/notes/second")

        cube("volume", "restore", "bank", *at, "--as", "staging")
        cube("run", "compose.yaml", "--project", "staging")
        saved = found_at_start(bank, "staging")
        assert saved[1] == {"first"}
        cube("rm", "staging", "--purge", "--yes")

        assert "warning" not in cube("volume", "restore", "bank", *at, "--yes")
        assert found_at_start(bank) == saved
        cube("volume", "undo", "bank", "--yes")
        assert found_at_start(bank)[1] == {"first", "second"}

        changed_at = time.time()
        gained = COMPOSE.replace('"/notes"', '"/notes", "later:/later"')
        (tmp_path / "compose.yaml").write_text(gained + VOLUMES)
        cube("run", "--yes", "compose.yaml")
        bank.wait(
            "the cluster has saved itself",
            lambda: newest_snapshot(repository, "cluster-state:")[0] > changed_at,
        )

    with empty_hosts(1) as cluster:
        bank = Bank(Team(cluster, tmp_path))
        agent = cluster.add()
        import_image(cluster.network.engine(agent.number), POSTGRES)
        restore = "cluster", "restore", "--repository", str(repository), "--bind", agent.host
        printed = bank.team.cube(
            *restore, "--data-dir", str(agent.directory), RESTIC_PASSWORD=PASSWORD
        )
        assert re.findall(r"^  cube (.*)", printed, re.MULTILINE) == ["volume restore bank"]
        assert "loses the commits since then" in printed
        cluster.wait_ready(cluster.start(agent))
        bank.team.cube("volume", "restore", "bank", *at, "--yes")
        assert found_at_start(bank) == saved
        cluster.check_logs()
