"""Tests for a typical compose application on three hosts.

The application consists of Django, PostgreSQL, Redis, a background worker and nginx. These tests run
it on a current Docker Engine, and the others in this folder on the installed one.
"""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.application.team import (
    COMMAND_TIMEOUT_S,
    HOSTS,
    PRODUCTION_PORT,
    STAGING_PORT,
    Team,
    import_public_images,
    new_team,
)
from tests.e2e.harness import wait_for
from tests.faults.networked import empty_hosts
from tests.faults.networks import CLIENTS
from tests.support.programs import CURRENT_ENGINE
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, S3Server, s3_server

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]

FILES = ("-f", "compose.yaml", "-f", "compose.cube.yaml")
FAILING_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [migrations.RunSQL("SELECT no_such_function()")]
"""


@pytest.fixture
def team(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Team]:
    monkeypatch.setenv("PATH", str(CURRENT_ENGINE), prepend=":")  # for Debian 13's command line
    with new_team(tmp_path) as made:
        yield made


@pytest.mark.variation
def test_application_loses_no_writes_during_rollout_rollback_or_deployment_to_staging(
    team: Team,
) -> None:
    start_the_unchanged_file(team)
    output = team.cube("run", *FILES)
    assert "both tasks run on the node that has the shared volume media" in output
    with team.load() as report:
        roll_out_a_new_image(team)
        roll_back_a_failing_migration(team)
        run_staging_beside_production(team)
        keep_a_rotated_secret(team)
    assert (report["failed"], report["missing"]) == (0, 0)
    assert report["releases"].keys() == {"1", "2"}
    query = ("psql", "-U", "notes", "-Atc", "SELECT count(*) FROM notes_note")
    assert int(team.cube("exec", "notes.db.0", "--", *query)) == report["acknowledged"] + 1


@pytest.mark.variation
def test_application_keeps_its_data_through_a_drain_and_the_loss_of_all_hosts(
    team: Team, tmp_path: Path
) -> None:
    start_the_unchanged_file(team)
    with contextlib.ExitStack() as stack:
        with team.cluster.network.outside():
            s3 = stack.enter_context(s3_server(tmp_path, CLIENTS))
        team.cube("secret", "set", "backup/password", stdin=PASSWORD)
        team.cube("secret", "set", "backup/credentials", stdin=CREDENTIALS)
        team.cube("cluster", "settings", f"volume_repository={s3.address()}")
        drain_the_database_under_load(team)
        notes = team.get_json(PRODUCTION_PORT, "/notes")
        back_up_and_read_with_plain_restic(team, s3)
        team.cluster.check_logs()
        team.cluster.stop()
        for host in HOSTS:
            team.cluster.network.crash(host)
        s3.stop()

        new = Team(stack.enter_context(empty_hosts(len(HOSTS))), tmp_path)
        import_public_images(new.cluster)
        with new.cluster.network.outside():
            s3.start()
        restore_from_the_repository(new, s3)
        assert new.get_json(PRODUCTION_PORT, "/notes") == notes
        assert new.request(PRODUCTION_PORT, "GET", "/media/first.txt")[0] == 200
        assert new.request(PRODUCTION_PORT, "GET", "/static/notes.css")[0] == 200
        assert new.request(PRODUCTION_PORT, "POST", "/notes/restored")[0] == 200
        new.cluster.check_logs()


def drain_the_database_under_load(team: Team) -> None:
    [before] = team.cluster.tasks("db")
    with team.load() as report:
        wait_for("the load has begun", lambda: len(team.get_json(PRODUCTION_PORT, "/notes")) > 5)
        team.cube("node", "drain", before["node_name"], "--yes")
        wait_for("the application responds", team.responds, COMMAND_TIMEOUT_S)
    [after] = team.cluster.tasks("db")
    assert after["node_id"] != before["node_id"]
    assert report["missing"] == 0


def back_up_and_read_with_plain_restic(team: Team, s3: S3Server) -> None:
    def is_idle() -> bool:
        operations = team.cluster.agents[0].try_get("/v1/volume-operations", 30)
        return operations is not None and all(
            item["step"] in ("done", "failed") for item in operations["items"]
        )

    def restic(*arguments: str) -> str:
        with team.cluster.network.outside():
            return s3.restic("--no-lock", *arguments)

    wait_for("the scheduled backups have ended", is_idle, COMMAND_TIMEOUT_S)
    team.cube("volume", "backup", "notes")
    wait_for(
        "the cluster has saved itself",
        lambda: all(f"cluster-{part}:" in restic("snapshots") for part in ("state", "images")),
        COMMAND_TIMEOUT_S,
    )
    directory = "/volumes/notes_pgdata"
    assert restic("dump", "--path", directory, "latest", f"{directory}/PG_VERSION").strip() == "15"


def restore_from_the_repository(team: Team, s3: S3Server) -> None:
    """Restore the cluster on the first host, join the others, and run the printed command."""
    cluster = team.cluster
    first = cluster.add()
    restore = ["cluster", "restore", "--repository", s3.address(), "--bind", first.host]
    restore += ["--data-dir", str(first.directory)]
    credentials = dict(line.split("=") for line in CREDENTIALS.split())
    output = team.cube(*restore, code=1, stdin="", RESTIC_PASSWORD="wrong", **credentials)
    assert "wrong password for the repository" in output
    assert not first.directory.exists()
    output = team.cube(*restore, code=0, stdin="", RESTIC_PASSWORD=PASSWORD, **credentials)
    cluster.wait_ready(cluster.start(first))
    cluster.grow(len(HOSTS))
    assert not cluster.tasks("db")
    commands = [line.split() for line in output.splitlines() if "  cube volume restore " in line]
    assert commands == [["cube", "volume", "restore", "notes"]]
    team.cube("volume", "restore", "notes", "--yes")
    wait_for("the application responds", team.responds, COMMAND_TIMEOUT_S)


def start_the_unchanged_file(team: Team) -> None:
    output = team.cube("run", "--build", "compose.yaml")
    assert "cannot be placed" not in output
    assert team.request(PRODUCTION_PORT, "POST", "/notes/first")[0] == 200
    assert team.request(PRODUCTION_PORT, "GET", "/static/notes.css")[0] == 200
    assert team.request(PRODUCTION_PORT, "POST", "/export/first")[0] == 202
    wait_for(
        "nginx serves the worker's file",
        lambda: team.request(PRODUCTION_PORT, "GET", "/media/first.txt")[0] == 200,
    )


def roll_out_a_new_image(team: Team) -> None:
    team.cube("run", "--build", *FILES, RELEASE="2")
    assert team.get_json(PRODUCTION_PORT, "/")["release"] == "2"


def roll_back_a_failing_migration(team: Team) -> None:
    before = {task["id"] for task in team.tasks("migrate")}
    migration = team.checkout / "app" / "notes" / "migrations" / "0002_fails.py"
    migration.write_text(FAILING_MIGRATION)
    output = team.cube("run", "--build", *FILES, RELEASE="3", code=1)
    migration.unlink()
    assert "rolled back" in output
    assert "no_such_function" in output
    assert "notes/migrate has run since" in output
    new = [task for task in team.tasks("migrate") if task["id"] not in before]
    assert [(task["state"], task["attempt"]) for task in new] == [("failed", 1)]
    assert team.get_json(PRODUCTION_PORT, "/")["release"] == "2"


def run_staging_beside_production(team: Team) -> None:
    before = json.loads(team.cube("status", "notes", "-o", "json"))["version"]
    team.cube(
        "run", "--build", "compose.yaml", COMPOSE_PROJECT_NAME="staging", PORT=str(STAGING_PORT)
    )
    assert team.request(STAGING_PORT, "POST", "/notes/staged")[0] == 200
    assert team.get_json(STAGING_PORT, "/notes") == ["staged"]
    assert "staged" not in team.get_json(PRODUCTION_PORT, "/notes")
    assert json.loads(team.cube("status", "notes", "-o", "json"))["version"] == before


def keep_a_rotated_secret(team: Team) -> None:
    team.cube("stop", "staging")
    team.cube("secret", "set", "staging_django_key", stdin="rotated")
    staging = ("--project", "staging", "compose.yaml")
    expected = "secret staging_django_key v2 was set manually"
    assert expected in team.cube("plan", *staging, code=1, PORT=str(STAGING_PORT))
    assert expected in team.cube("run", *staging, code=2, PORT=str(STAGING_PORT))
    assert (
        json.loads(team.cube("secret", "show", "staging_django_key", "-o", "json"))["version"] == 2
    )
