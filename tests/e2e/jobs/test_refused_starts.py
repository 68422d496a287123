"""Tests for tasks that cannot start because of a Docker error or a port that is in use."""

import os
import socket

import pytest

from tests.e2e.harness import TestCluster, task_identity, wait_for
from tests.e2e.registry import registry

pytestmark = [pytest.mark.e2e, pytest.mark.docker, pytest.mark.variation]

ONCE = 'restart = { attempts = 0 }\nreschedule = { attempts = 1, delay = "1s" }\n'
REFUSED = f"""
name = "refused"
type = "batch"
[groups.work]
image = "busybox:latest"
command = ["true"]
working_dir = "/bin/sh"
{ONCE}"""
SERVING = """
name = "web"
type = "service"
[groups.web]
image = "%s"
command = ["sleep", "1000"]
stop_timeout = "1s"
update.min_healthy = "1s"
%s
"""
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


def test_deploy_on_a_low_disk_replaces_a_task_only_if_its_successor_can_start(
    docker_cluster: TestCluster,
) -> None:
    def deploy(image: str, more: str = "", code: int = 0) -> str:
        return cluster.cube("run", "-", stdin=(SERVING % (image, more)).encode(), code=code).stderr

    def serving() -> tuple[str, str, int]:
        [task] = cluster.serving("web", 1)
        return task_identity(task)

    cluster = docker_cluster
    cluster.configure("")
    cluster.form(1)
    deploy("busybox:latest")
    first = serving()
    cluster.configure('[gc]\ndisk_free_min = "900TiB"\n')
    wait_for("the disk is low", lambda: "low disk" in cluster.cube("node", "ls").stdout)
    with registry() as store:
        store.push("app", "2", "two")
        assert "onto a nearly full disk" in deploy(f"{store.address}/app:2", code=1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = f"ports.http = {{ host = {listener.getsockname()[1]}, target = 80 }}"
        assert f"(pid {os.getpid()})" in deploy("busybox:latest", port, code=1)
    assert serving() == first
    cluster.cube("restart", "web")
    assert serving() != first


def _line(cluster: TestCluster, job: str, text: str) -> str:
    lines = cluster.cube("why", job).stdout.splitlines()
    return next((line for line in lines if text in line), "")
