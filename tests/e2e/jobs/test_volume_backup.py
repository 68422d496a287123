"""Tests that a real agent backs up a volume to an S3 server, and restores it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.harness import TestCluster
from tests.e2e.jobs.test_names_on_one_engine import form_cluster
from tests.support.s3 import CREDENTIALS, s3_server

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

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

        cluster.cube("exec", "notes.db.0", "--", "rm", "/data/dump")
        cluster.cube("volume", "restore", "notes_data", "--yes")
        cluster.serving("notes", 1)
        assert cluster.cube("exec", "notes.db.0", "--", "cat", "/data/dump").stdout == "dumped\n"
        cluster.stop()
