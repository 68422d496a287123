"""Tests for setting the backup repository on a real agent, with restic and an S3 server."""

import re
from pathlib import Path

import pytest

from tests.e2e.harness import TestCluster, wait_for
from tests.support.projects.docker_walkthroughs import docker_ready
from tests.support.servers.s3 import CREDENTIALS, s3_server

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.docker,
    pytest.mark.needs("restic"),
]


def test_repository_is_set_only_if_it_opens_and_plain_restic_takes_its_password(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))
    login = tmp_path / "login"
    with s3_server(tmp_path) as s3:
        s3.restic("init", bucket="other")
        login.write_text(CREDENTIALS)
        cluster.cube("secret", "set", "backup/credentials", str(login))

        def set_repository(bucket: str, code: int | None = 0) -> str:
            setting = f"volume_repository={s3.address(bucket)}"
            return cluster.cube("cluster", "settings", setting, code=code).stderr

        missing = cluster.cube(
            "cluster", "settings", f"volume_repository={tmp_path}/gone", code=None
        )
        assert f"cannot be reached: {tmp_path}/gone does not exist" in missing.stderr
        assert "is not the repository's password" in set_repository("other", None)
        assert "backup/password" not in cluster.cube("secret", "ls").stdout
        assert "s3:" not in cluster.cube("cluster", "settings").stdout

        [password] = re.findall(r"\b[0-9a-f]{40}\b", set_repository("backups"))
        s3.restic("snapshots", "--no-lock", password=password)
        assert "volume_password_saved=on" in cluster.cube("status").stdout
        cluster.cube("cluster", "settings", "volume_password_saved=on")
        assert "password" not in cluster.cube("status").stdout
    cluster.stop()
