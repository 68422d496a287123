"""Tests for tasks that cannot start because of a Docker error or a port that is in use."""

from __future__ import annotations

import os
import socket

import pytest

from tests.e2e.harness import TestCluster, wait_for

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

ONCE = 'restart = { attempts = 0 }\nreschedule = { attempts = 1, delay = "1s" }\n'
REFUSED = f"""
name = "refused"
type = "batch"
[groups.work]
image = "busybox:latest"
command = ["true"]
working_dir = "/bin/sh"
{ONCE}"""
WAITING = """
name = "web"
type = "service"
[groups.web]
driver = "process"
command = ["sleep", "1000"]
ports.http.host = %d
"""


def test_task_fails_on_docker_error_but_waits_when_its_port_is_busy(
    docker_cluster: TestCluster,
) -> None:
    cluster = docker_cluster
    cluster.form(1)
    stderr = cluster.cube("run", "-", stdin=REFUSED.encode(), code=1).stderr
    assert "is not a directory" in stderr
    explanation = cluster.cube("why", "refused").stdout
    assert (
        "gave up on 1 task: Docker Engine: Cannot mkdir: /bin/sh is not a directory" in explanation
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        cluster.cube("run", "--detach", "-", stdin=(WAITING % port).encode())
        named = f"tcp port {port} on 127.0.0.1 is in use by"
        explanation = wait_for("the port's owner is named", lambda: _line(cluster, "web", named))
        assert f"(pid {os.getpid()})" in explanation
    wait_for("it runs", lambda: any(task["state"] == "running" for task in cluster.tasks("web")))


def _line(cluster: TestCluster, job: str, text: str) -> str:
    lines = cluster.cube("why", job).stdout.splitlines()
    return next((line for line in lines if text in line), "")
