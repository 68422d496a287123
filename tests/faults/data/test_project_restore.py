"""A test of a whole project's backup and restore, with PostgreSQL and files that change together."""

import json
import re
import time
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.faults.data.postgres import Bank, new_bank
from tests.faults.networked import empty_hosts
from tests.support.volumes.postgres_restore import PASSWORD, newest_snapshot

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1800)]

COMPOSE = f"""
name: bank
x-cube: {{max_loss: 1h}}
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
MIGRATION = f"""\
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
  migrate:
    image: {POSTGRES}
    entrypoint: [sh, -c, "until psql -c 'create table if not exists migrated ()'; do sleep 0.2; done"]
    environment: {{PGHOST: db, PGUSER: bank, PGPASSWORD: secret, PGCONNECT_TIMEOUT: "2"}}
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
    [ -e /notes/idle ] && touch /tmp/idle && exec sleep infinity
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


def sql(bank: Bank, query: str) -> set[str]:
    script = f"until psql -qAtc '{query}' 2>/dev/null; do sleep 0.2; done"
    return set(bank.team.cube("exec", "bank.web.0", "--", "sh", "-c", script).split())


def running_web_tasks(bank: Bank) -> set[str]:
    tasks = json.loads(bank.team.cube("ps", "bank", "-o", "json"))["items"]
    return {task["id"] for task in tasks if (task["group"], task["state"]) == ("web", "running")}


def back_up(bank: Bank) -> str:
    """Back up the project, and return the id of a backup whose volumes are from one instant."""
    assert "warning" not in bank.team.cube("volume", "backup", "bank")
    backup = json.loads(bank.team.cube("volume", "history", "bank", "-o", "json"))["backups"][-1]
    assert not backup["spread"]
    return str(backup["snapshot"])


@pytest.mark.variation
def test_rows_and_files_agree_after_a_copy_a_restore_and_the_loss_of_all_hosts(
    tmp_path: Path,
) -> None:
    (repository := tmp_path / "backups").mkdir()
    (tmp_path / "uploads").mkdir()
    (tmp_path / "uploads/logo").write_text("\0old")  # a binary file makes the directory a bundle
    (tmp_path / "web").write_text(WEB)
    (tmp_path / "compose.yaml").write_text(COMPOSE + VOLUMES)
    with new_bank(tmp_path) as bank:
        cube = bank.team.cube
        cube("secret", "set", "backup/password", stdin=PASSWORD)
        cube("run", "--yes", "compose.yaml")
        bank.wait_until_in_sync()
        bank.wait(
            "the anonymous volume is kept", Bank(bank.team, volume_name="bank_web-notes").volume
        )
        cube("cluster", "settings", f"volume_repository={repository}")
        at = "--at", back_up(bank)
        cube("exec", "bank.web.0", "--", "touch", "/notes/idle")

        cube("volume", "restore", "bank", *at, "--as", "staging")
        (tmp_path / "uploads/logo").write_text("\0new")
        cube("run", "--yes", "compose.yaml", "--project", "staging")
        saved = found_at_start(bank, "staging")
        assert saved[1] == {"first"}
        assert cube("exec", "staging.web.0", "--", "cat", "/uploads/logo") == "\0new"
        cube("rm", "staging", "--purge", "--yes")

        assert "warning" not in cube("volume", "restore", "bank", *at, "--yes")
        assert found_at_start(bank) == saved
        cube("volume", "undo", "bank", "--yes")
        newest, notes = found_at_start(bank)
        assert notes == {"first", "idle"} and newest != saved[0]

        gained = COMPOSE.replace('"/notes"', '"/notes", "later:/later"')
        (tmp_path / "compose.yaml").write_text(gained + MIGRATION + VOLUMES)
        cube("run", "--yes", "compose.yaml")
        bank.wait_until_in_sync()
        changed_at = time.time()
        cube("volume", "failover", "bank_db", "--yes")
        back_up(bank)  # the promoted database has had no commit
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
        cluster.wait_ready(cluster.start(agent))
        printed = bank.team.cube("volume", "restore", "bank", *at, "--yes")
        assert found_at_start(bank) == saved
        assert sql(bank, "select to_regclass($$migrated$$)") == {"migrated"}

        script = "touch /notes/idle; until [ -e /tmp/idle ]; do sleep 0.1; done"
        bank.team.cube("exec", "bank.web.0", "--", "sh", "-c", script)
        (advice,) = re.findall(r"later commits.* afterwards: cube (.*)", printed)
        before = running_web_tasks(bank)
        assert "depend on it are stopped" in bank.team.cube(*advice.split(), "--yes")
        bank.wait("web restarts after the migration", lambda: running_web_tasks(bank) - before)
        assert sql(bank, "table uploads") == newest
        cluster.check_logs()
