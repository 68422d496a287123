"""Tests that a real agent backs up a volume to an S3 server, and restores it."""

import json
import re
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.harness import ROOT, TestCluster, wait_for
from tests.support.command_line import cube_alone
from tests.support.projects.docker_walkthroughs import docker_ready
from tests.support.projects.names_on_one_engine import form_cluster
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, s3_server

pytestmark = [pytest.mark.needs("rsync", "restic"), pytest.mark.e2e, pytest.mark.docker]

SCHEDULE_WAIT_S = 240.0  # restic runs about ten times, and may wait for its own locks
COMPOSE = """
name: notes
services:
  db:
    image: busybox
    command: [sh, -c, "trap exit TERM; sleep 600 & wait"]
    volumes: ["data:/data"]
volumes:
  data:
    x-cube: {before: [sh, -c, "echo dumped >/data/dump"], pause_max: 5m}
"""
# A sitecustomize.py that shortens the waits between scheduled backups and checks.
HURRIED = """
from cube.volumes import backup_schedule_loop as loop
from cube.volumes.core import backup_schedule as schedule

loop.POLL_S = loop.CHECK_DELAY_S = 0.2
schedule.NEW_VOLUME_MS = schedule.CHECK_INTERVAL_MS = 1_000
"""


def test_restore_brings_back_what_the_before_command_wrote(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    form_cluster(cluster, 1)
    (cluster.directory / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "login").write_text(CREDENTIALS)
    cluster.run("compose.yaml")
    with s3_server(tmp_path) as s3:
        cluster.cube("secret", "set", "backup/credentials", str(tmp_path / "login"))
        cluster.cube("cluster", "settings", f"volume_repository={s3.address()}")
        cluster.cube("volume", "backup", "notes_data")
        assert cluster.serving("notes", 1)[0]["attempt"] == 1

        cluster.cube("exec", "notes.db.0", "--", "mv", "/data/dump", "/data/newer")
        cluster.cube("volume", "restore", "notes_data", "--yes")
        cluster.serving("notes", 1)
        assert cluster.cube("exec", "notes.db.0", "--", "cat", "/data/dump").stdout == "dumped\n"

        cluster.cube("volume", "restore", "notes_data.cube-original", "--as", "notes_old")
        reader = COMPOSE.partition("volumes: [")[0].replace("notes", "reader")
        reader += "volumes: [notes_old:/data]\nvolumes: {notes_old: {external: true}}\n"
        (cluster.directory / "reader.yaml").write_text(reader)
        cluster.run("reader.yaml")
        assert cluster.cube("exec", "reader.db.0", "--", "cat", "/data/newer").stdout == "dumped\n"
        cluster.cube("rm", "reader", "--yes")

        cluster.cube("volume", "undo", "notes_data", "--yes")
        cluster.serving("notes", 1)
        assert cluster.cube("exec", "notes.db.0", "--", "ls", "/data").stdout == "newer\n"
        cluster.stop()


@pytest.mark.variation
def test_backup_trial_and_prune_run_by_themselves_and_report_a_damaged_repository(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    (cluster.directory / "sitecustomize.py").write_text(HURRIED)
    cluster.environment["PYTHONPATH"] = f"{cluster.directory}:{ROOT}"
    form_cluster(cluster, 1)
    # The tests share an engine, and a cluster refuses a volume that another cluster has created.
    (cluster.directory / "compose.yaml").write_text(COMPOSE.replace("notes", "trial"))
    cluster.run("compose.yaml")
    cluster.cube("exec", "trial.db.0", "--", "sh", "-c", "head -c 900000 /dev/urandom >/data/rows")
    [node] = cluster.nodes[0].get("/v1/nodes")["items"]
    with s3_server(tmp_path) as s3:
        s3.restic("init")
        tag = f"--tag=volume:trial_data@{node['id']}"
        s3.restic("backup", tag, "--time=2020-01-01 12:00:00", __file__)
        [expired] = json.loads(s3.restic("snapshots", "--json"))
        for year in 2020, 2021:  # each is the first of its day
            s3.restic("backup", tag, f"--time={year}-01-01 00:00:00", __file__)
        for name, value in (("password", PASSWORD), ("credentials", CREDENTIALS)):
            (tmp_path / name).write_text(value)
            cluster.cube("secret", "set", f"backup/{name}", str(tmp_path / name))
        cluster.cube("cluster", "settings", f"volume_repository={s3.address()}")

        def has_event(kind: str) -> bool:
            return kind in cluster.nodes[0].read("/v1/events?follow=false&tail=100").decode()

        wait_for("a check has passed", lambda: has_event("repository_check_done"), SCHEDULE_WAIT_S)
        kept = json.loads(s3.restic("snapshots", "--json", "--no-lock", tag))
        assert len(kept) == 3
        assert expired["id"] not in {snapshot["id"] for snapshot in kept}
        assert "weekly" not in cluster.cube("status").stdout

        for pack in (s3.root / "backups/data").glob("*/*"):
            if pack.stat().st_size > 500_000:
                with pack.open("r+b") as file:
                    file.seek(400_000)
                    file.write(bytes(64))
        wait_for(
            "a check has failed", lambda: has_event("repository_check_failed"), SCHEDULE_WAIT_S
        )
        # The damage may also come between a check's trial and its share of all data.
        stage = "trial restore of volume trial_data|check of the backup repository"
        assert re.search(f"the weekly ({stage}) failed", cluster.cube("status", code=None).stdout)
        cluster.stop()


@pytest.mark.variation
def test_scheduled_backup_does_not_wait_for_the_slow_backups_of_other_jobs(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    (cluster.directory / "sitecustomize.py").write_text(f"{HURRIED}schedule.TURN_MS = 0")
    cluster.environment["PYTHONPATH"] = f"{cluster.directory}:{ROOT}"
    form_cluster(cluster, 1)
    slow = COMPOSE.replace("notes", "slow").replace("echo dumped >/data/dump", "sleep 3500")
    sparse = COMPOSE.replace("notes", "sparse").replace("echo dumped >", f"truncate -s {1 << 40} ")
    for compose in (slow, sparse, COMPOSE.replace("notes", "quick")):  # older volumes are due first
        (cluster.directory / "compose.yaml").write_text(compose)
        cluster.run("compose.yaml")
    (tmp_path / "repository").mkdir()
    cluster.cube("cluster", "settings", f"volume_repository={tmp_path / 'repository'}")
    events = "/v1/events?follow=false&tail=100"
    wait_for(
        "a backup has finished",
        lambda: b"volume_backup_done" in cluster.nodes[0].read(events),
        SCHEDULE_WAIT_S,
    )
    cluster.stop()


@pytest.mark.variation
def test_restored_cluster_writes_nothing_to_the_repository_until_it_takes_over(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster, repository, password = docker_cluster, tmp_path / "repository", tmp_path / "password"
    form_cluster(cluster, 1)
    (tmp_path / "compose.yaml").write_text(COMPOSE.replace("notes", "drill"))
    cluster.run("compose.yaml")
    repository.mkdir()
    password.write_text(PASSWORD)
    cluster.cube("secret", "set", "backup/password", str(password))
    cluster.cube("cluster", "settings", f"volume_repository={repository}")
    cluster.cube("volume", "backup", "drill_data")
    status = partial(cluster.nodes[0].get, "/v1/status")
    cluster.wait_for("the state's backup is reported", lambda: status()["last_backup_at"])
    cluster.stop()
    wait_for("restic has ended", lambda: not list(repository.glob("locks/*")))

    def listing() -> dict[Path, int]:
        """Return the times of all files and directories. A lock would change its directory's."""
        return {path: path.stat().st_mtime_ns for path in repository.rglob("*")}

    before, drill = listing(), cluster.add("drill")
    (tmp_path / "sitecustomize.py").write_text(HURRIED)
    cluster.environment["PYTHONPATH"] = f"{tmp_path}:{ROOT}"
    done = cube_alone(
        *("cluster", "restore", "--repository", repository, "--password-file", password),
        *("--data-dir", drill.directory, "--raft", str(drill.raft), "--insecure"),
        DOCKER_HOST=cluster.environment["CUBE_DRIVERS_DOCKER_HOST"],
    )
    assert done.code == 0, done.err
    cluster.wait_ready(cluster.start(drill))
    cluster.wait_for("its engine answers", lambda: docker_ready(cluster))
    cluster.cube("volume", "restore", "drill_data", "--yes")
    assert cluster.cube("exec", "drill.db.0", "--", "cat", "/data/dump").stdout == "dumped\n"
    assert "volume_backups=on" in cluster.cube("volume", "backup", "drill_data", code=5).stderr
    assert "volume_backups=on" in cluster.cube("status", code=None).stdout
    assert listing() == before

    cluster.cube("cluster", "settings", "volume_backups=on")
    cluster.wait_for(
        "it saves its state", lambda: set(repository.glob("snapshots/*")) - set(before)
    )
    cluster.stop()


@pytest.mark.variation
def test_cluster_is_saved_after_a_theft_in_a_repository_made_with_a_new_password(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster, repository, password = docker_cluster, tmp_path / "repository", tmp_path / "password"
    cluster.is_secure = True
    form_cluster(cluster, 1)
    repository.mkdir()
    password.write_text("stolen")
    cluster.cube("secret", "set", "backup/password", str(password))
    cluster.cube("cluster", "rotate-ca", "--revoke-tokens", "--yes")
    refused = cluster.cube("cluster", "settings", f"volume_repository={repository}", code=5)
    assert "cube secret set backup/password" in refused.stderr
    assert list(repository.iterdir()) == []

    password.write_text("fresh")
    cluster.cube("secret", "set", "backup/password", str(password), "--yes")
    cluster.cube("cluster", "settings", f"volume_repository={repository}")
    assert "attacker" not in cluster.cube("status", code=None).stdout
    wait_for("the state is saved", lambda: list(repository.glob("snapshots/*")), SCHEDULE_WAIT_S)
    cluster.stop()
