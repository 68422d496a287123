"""Tests for reaping, in which a node stops the leftover tasks of removed nodes on its host.

No other tasks may be stopped.
"""

import asyncio
import contextlib
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import psutil
import pytest

from cube.drivers.docker.driver import DockerDriver
from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.reaping import ORDER_BYTES_MAX
from cube.drivers.process.wire import pack
from cube.host.system_clock import SystemClock
from cube.model.ids import ClusterId, NodeId
from cube.model.launch import Launch, RunState
from cube.ports.reaper import Reaper
from tests.contract.docker_rig import DockerRig, engine_for_tests
from tests.contract.driver_cases import new_task_id, until
from tests.contract.process_rig import (
    CLUSTER,
    ProcessRig,
    open_directory,
    pids_of,
    process_rig,
    settings_for,
)

OTHER_CLUSTER = ClusterId("cluster-of-others")


@pytest.fixture(params=["groups", "no groups"])
async def rig(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks", settings_for(request.param, tmp_path)) as rig:
        yield rig


@contextlib.asynccontextmanager
async def neighbour(
    rig: ProcessRig, cluster: ClusterId = CLUSTER
) -> AsyncIterator[tuple[ProcessDriver, Launch]]:
    """Yield a driver and a task launch spec for another node on this host.

    That node has its own data directory.
    """
    node = NodeId(f"node-{secrets.token_hex(4)}")
    driver = rig._new(cluster, node)
    await driver.open(lambda _: None)
    launch = msgspec.structs.replace(rig.launch(new_task_id()), cluster_id=cluster, node_id=node)
    try:
        yield driver, launch
    finally:
        for observation in await driver.recover():
            if observation.state is RunState.RUNNING:
                await driver.stop(observation.task_id, observation.attempt, "SIGKILL", 0)
            await driver.remove(observation.task_id, keep_logs=False)
        await driver.close()


def test_process_and_docker_drivers_can_stop_tasks_of_removed_nodes() -> None:
    for kind in (ProcessDriver, DockerDriver):
        assert issubclass(kind, Reaper), kind


async def test_cleanup_after_node_removal_kills_only_processes_of_removed_node(
    rig: ProcessRig,
) -> None:
    async with (
        neighbour(rig) as (removed, gone),
        neighbour(rig) as (member, lives),
        neighbour(rig, OTHER_CLUSTER) as (others, foreign),
    ):
        gone = rig.forks(gone)
        await removed.start(gone)
        await member.start(lives)
        await others.start(foreign)
        own = rig.launch(new_task_id())
        await rig.driver.start(own)

        async def has_forked() -> bool:
            return len(pids_of(gone.task_id)) >= 3

        await until(has_forked, rig.patience_s)
        await removed.close()
        assert await rig.process_driver.reap(set()) == 0
        # Invalid ids, such as this node's own id or one from another cluster, must not cause any
        # process to be killed.
        node_ids = {gone.node_id, rig.node_id, NodeId("../evil")}
        if rig.process_driver.cgroup_version == "none":
            node_ids.add(foreign.node_id)
        assert await rig.process_driver.reap(node_ids) == 1
        assert pids_of(gone.task_id) == set()
        assert all(len(pids_of(candidate.task_id)) == 1 for candidate in (own, lives, foreign))
        assert await rig.process_driver.reap(node_ids) == 0
        for home in rig.process_driver._attempts.cgroups.homes_of(gone.node_id):
            assert not home.exists()


async def test_tasks_of_removed_node_are_killed_even_if_their_supervisor_is_suspended_or_dead(
    rig: ProcessRig,
) -> None:
    async with neighbour(rig) as (removed, launch):
        handles = []
        for task_id in (launch.task_id, new_task_id()):
            candidate = msgspec.structs.replace(
                launch, task_id=task_id, env={"CUBE_TASK_ID": task_id}
            )
            observation = await removed.start(candidate)
            handles.append(
                (task_id, int(Path(f"/proc/{observation.handle}/stat").read_text().split()[3]))
            )
        await removed.close()
        (stopped, supervisor), (killed, other) = handles
        os.kill(supervisor, signal.SIGSTOP)
        wanted = 1
        if rig.process_driver.cgroup_version != "none":
            # Without cgroups, there would be no way to tell which node an orphaned process belongs
            # to.
            os.kill(other, signal.SIGKILL)
            wanted = 2
        assert await rig.process_driver.reap({launch.node_id}) >= wanted
        assert pids_of(stopped) == pids_of(killed) == set()


async def test_two_agents_can_stop_tasks_of_same_removed_node_concurrently(rig: ProcessRig) -> None:
    async with neighbour(rig) as (removed, launch), neighbour(rig) as (other, _):
        await removed.start(launch)
        await removed.close()
        await asyncio.gather(
            *(driver.reap({launch.node_id}) for driver in (rig.process_driver, other))
        )
        assert pids_of(launch.task_id) == set()


@contextlib.contextmanager
def forged_order(victim: Launch, node: NodeId, size: int = 0) -> Iterator[int]:
    """Yield a file descriptor that holds forged launch instructions for a supervisor.

    The instructions claim that a live node's task belongs to a removed node.
    """
    order = pack(
        [
            ("mode", b"supervise"),
            ("cluster_id", CLUSTER.encode()),
            ("node_id", node.encode()),
            ("task_id", victim.task_id.encode()),
            ("attempt", b"1"),
        ]
    )
    fd = os.memfd_create("cube-order")
    try:
        os.write(fd, order)
        os.truncate(fd, max(size, len(order)))
        yield fd
    finally:
        os.close(fd)


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(
    "who",
    ["another user", "whom a program makes root", "root of a container", "more than an order"],
)
async def test_task_is_not_killed_when_forged_data_attributes_it_to_removed_node(
    rig: ProcessRig, who: str
) -> None:
    victim = rig.launch(new_task_id())
    await rig.driver.start(victim)
    node = NodeId("node-removed")
    size = ORDER_BYTES_MAX + 1 if who.startswith("more") else 0
    with forged_order(victim, node, size) as fd, open_directory() as directory:
        if who == "root of a container":
            argv = ["unshare", "--pid", "--fork", "--kill-child", "sh", "-c",
                     f"exec sleep 1000 < /proc/self/fd/{fd}"]  # fmt: skip
            forger = subprocess.Popen(argv, stdin=subprocess.DEVNULL, pass_fds=[fd])
        else:
            program = shutil.copy("/bin/sleep", directory)
            os.chmod(program, 0o4755 if who.startswith("whom") else 0o755)
            user = None if who.startswith("more") else 65534
            forger = subprocess.Popen([program, "1000"], stdin=fd, user=user)
        try:

            async def is_there() -> bool:
                return any(
                    link.startswith("/memfd:cube-order") for link in stdins_below(forger.pid)
                )

            await until(is_there, rig.patience_s)
            assert await rig.process_driver.reap({node}) == 0
            assert forger.poll() is None
            assert pids_of(victim.task_id)
        finally:
            forger.kill()
            forger.wait()


def stdins_below(pid: int) -> list[str]:
    """Return the paths that stdin points to for the process and each of its children."""
    found = []
    for candidate in (pid, *(child.pid for child in psutil.Process(pid).children())):
        with contextlib.suppress(OSError):
            found.append(os.readlink(f"/proc/{candidate}/fd/0"))
    return found


# -- containers -------------------------------------------------------------------------------------


@pytest.mark.docker
async def test_cleanup_after_node_removal_deletes_only_containers_of_removed_node() -> None:
    rig = DockerRig(engine_for_tests())
    await rig.open()
    drivers: list[DockerDriver] = []
    foreign = ClusterId(f"others-{secrets.token_hex(4)}")
    try:
        launches = []
        for cluster, node in (
            (rig.cluster_id, NodeId("removed")),
            (rig.cluster_id, NodeId("removed")),
            (rig.cluster_id, NodeId("member")),
            (foreign, NodeId("removed")),
            (rig.cluster_id, rig.node_id),
        ):
            driver = DockerDriver(cluster, node, rig.settings, SystemClock())
            await driver.open(lambda _: None)
            drivers.append(driver)
            launch = msgspec.structs.replace(
                rig.prints_forever(rig.launch(new_task_id()), "x"),
                cluster_id=cluster,
                node_id=node,
            )
            await driver.prepare(launch)
            await driver.start(launch)
            launches.append(launch)
        ended = launches[1]
        await drivers[1].stop(ended.task_id, 1, "SIGKILL", 0)
        await drivers[1].remove(ended.task_id, keep_logs=True)
        assert isinstance(rig.driver, DockerDriver)
        renamed = rig.client.create_container(
            "busybox:latest",
            ["true"],
            name=f"mine-{secrets.token_hex(4)}",
            labels=rig.inspected(launches[0].task_id)["Config"]["Labels"],
        )
        assert await rig.driver.reap({NodeId("nobody")}) == 0
        node_ids = {NodeId("removed"), rig.node_id}
        assert await rig.driver.reap(node_ids) == 2
        assert await rig.driver.reap(node_ids) == 0
        left = rig.client.containers(all=True, filters={"label": "cube.task"})
        ids = {item["Labels"]["cube.task"] for item in left if item["Id"] != renamed["Id"]}
        assert {launch.task_id for launch in launches[2:]} <= ids
        assert ids.isdisjoint({launches[0].task_id, launches[1].task_id})
        assert rig.client.inspect_container(renamed["Id"])
    finally:
        for opened in drivers:
            await opened.close()
        for item in rig.client.containers(all=True, filters={"label": f"cube.cluster={foreign}"}):
            rig.client.remove_container(item["Id"], force=True)
        await rig.close()
