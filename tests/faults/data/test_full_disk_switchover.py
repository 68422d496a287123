"""Tests that a protected project leaves a host that cannot write, on real engines and disks."""

import contextlib
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.nemeses import fill
from tests.faults.networked import TASK_LABEL, Networked, empty_hosts
from tests.support.protection import is_protected
from tests.support.volumes.project_rounds import directories, service, volumes, wait_for_round

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(600)]

WAIT_S = 200
DISK_MB = 400
# Overwriting a file needs no room, so this goes on until the task is stopped. The next one only waits.
COUNTER = (
    "[ -e /own/count ] && exec sleep 1d; while sleep 0.1; do cat /proc/uptime 1<>/own/count; done"
)


def fill_up(disk: Path) -> None:
    free = os.statvfs(disk)
    with (disk / "ballast").open("wb") as ballast, contextlib.suppress(OSError):
        os.posix_fallocate(ballast.fileno(), 0, free.f_bfree * free.f_frsize)
    fill(disk / "rest")


def make_read_only(disk: Path) -> None:
    """Do as ext4 does after an error."""
    device = os.stat(disk).st_dev
    name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
    assert name.startswith("loop")
    subprocess.run(["mount", "-o", "remount,errors=remount-ro", disk], check=True)
    Path("/sys/fs/ext4", name, "trigger_fs_error").write_text("a test")


def standby_of(agent: Agent) -> Json:
    return volumes(agent).get("game_ping", {}).get("standby") or {}


@contextlib.contextmanager
def protected_on_first_host(*, is_only_disk: bool) -> Iterator[tuple[Networked, Path, Agent]]:
    """Yield a cluster, the disk that has the project's volume, and the standby's agent."""
    with empty_hosts(3, has_disks=True) as cluster:
        hosts = cluster.network
        disk = hosts.root(1) if is_only_disk else hosts.add_volumes_disk(1, DISK_MB).path
        assert disk.is_mount()
        cluster.form(3)
        first, second, third = cluster.agents
        file = cluster.directory / "compose.yaml"
        project = {"name": "game", "services": {"web": service(COUNTER, "ping:/own")}}
        file.write_text(
            json.dumps(project | {"volumes": {"ping": None}, "x-cube": {"max_loss": "2m"}})
        )
        for node in "n2", "n3":
            cluster.cube("node", "cordon", node)
        cluster.cube("run", "--yes", str(file))
        for node in "n2", "n3":
            cluster.cube("node", "uncordon", node)
        standby = wait_for_round(first, 0)["copy_node"]
        wait_for("the project is protected", lambda: is_protected(first, "game"), WAIT_S)
        engine_pid = hosts.engine_pid(1)
        try:
            yield cluster, disk, second if standby == second.name else third
        finally:
            if psutil.pid_exists(engine_pid):
                hosts.crash(1)  # its engine cannot stop on a read-only disk


def wait_for_service(cluster: Networked, agent: Agent) -> str:
    """Wait until the service runs on the agent's host, and return its Docker volume."""
    with connect(cluster.network.engine(agent.number)) as client:
        [task] = wait_for(
            "the service has moved",
            lambda: client.containers(filters={"label": TASK_LABEL}),
            WAIT_S,
        )
    return next(str(mount["Name"]) for mount in task["Mounts"] if mount["Destination"] == "/own")


@pytest.mark.parametrize(
    ("fault", "is_only_disk"),
    [
        (fill_up, True),
        pytest.param(make_read_only, True, marks=pytest.mark.variation),
        pytest.param(make_read_only, False, marks=pytest.mark.variation),
    ],
)
def test_project_leaves_a_host_that_cannot_write_with_its_last_write(
    fault: Callable[[Path], None], is_only_disk: bool
) -> None:
    with protected_on_first_host(is_only_disk=is_only_disk) as (cluster, disk, target):
        old = directories(cluster, cluster.agents[0])["game_ping"] / "count"
        fault(disk)

        name = wait_for_service(cluster, target)
        assert (directories(cluster, target)[name] / "count").read_text() == old.read_text()


@pytest.mark.variation
def test_advice_works_if_the_helper_cannot_start_again() -> None:
    with protected_on_first_host(is_only_disk=False) as (cluster, disk, target):
        make_read_only(disk)
        target.kill()
        cluster.wait_ready(cluster.start(target))
        advice = "shut that host down, and run cube volume failover game_ping"
        assert advice in wait_for(
            "a round fails", lambda: standby_of(target).get("problem", ""), WAIT_S
        )
        cluster.agents[0].kill()
        cluster.network.crash(1)
        wait_for_service(cluster, target)  # a copy within max_loss does not even need the command
