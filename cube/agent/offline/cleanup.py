"""Stop a node's tasks while its agent is down.

This is used to tear down a temporary cluster and when a host leaves its cluster.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from cube.agent.drivers import TASKS_DIRECTORY, make_drivers
from cube.config import Config
from cube.drivers.docker.driver import DockerDriver
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.storage.volumes import created_by
from cube.drivers.process.driver import ProcessDriver
from cube.host.file_disk import FileDisk
from cube.host.system_clock import SystemClock
from cube.host.trees import remove_tree
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.ids import ClusterId, NodeId
from cube.model.launch import Observation, RunState
from cube.network.adapters.linux.egress import LinuxEgress
from cube.network.adapters.linux.identity import TaskIdentities
from cube.network.adapters.linux.network import RECORD_FILE, LinuxNetwork
from cube.ports.driver import Driver
from cube.trust.joining.record import read_record
from cube.volumes.adapters.toolbox import Toolbox


async def end_tasks(config: Config, grace_ms: int = 0, *, purge: bool = False) -> int:
    """Stop and remove the node's tasks and network, and return how many tasks were running.

    Tasks get `grace_ms` to exit after the stop signal; 0 kills them immediately. With `purge`,
    their anonymous volumes are deleted too. Raise Unavailable if the agent is still running.
    """
    disk = FileDisk(Path(config.node.data_dir))
    try:
        record = read_record(disk)
        if record is None or record.cluster_id is None:
            return 0
        drivers = make_drivers(
            config=config,
            cluster_id=ClusterId(record.cluster_id),
            node_id=record.node_id,
            clock=SystemClock(),
            is_adopted=lambda _: not purge,
        )
        counts = [await _stop_all(driver, grace_ms) for driver in drivers.values()]
        if "docker" in drivers:
            await _remove_tools(config, ClusterId(record.cluster_id), record.node_id)
        if disk.read(RECORD_FILE) is not None:
            network = config.network
            await LinuxNetwork(
                disk, interface=network.interface, port=network.port, address="", owner=""
            ).take_down()
        await LinuxEgress(disk, config.network.interface, TaskIdentities(disk)).take_down()
        return sum(counts)
    finally:
        disk.close()


async def _stop_all(driver: Driver, grace_ms: int) -> int:
    running_count = 0
    await driver.open(lambda _: None)
    try:
        # without an engine, there are no containers to stop
        with contextlib.suppress(DriverFailed):
            observations = await driver.recover()
            running_count = sum(
                observation.state is RunState.RUNNING for observation in observations
            )
            await asyncio.gather(
                *(_stop_and_remove(driver, observation, grace_ms) for observation in observations)
            )
            # Only Docker needs this cleanup, because the process driver keeps its data in the data
            # directory.
            if isinstance(driver, DockerDriver):
                await driver.remove_kept()
            if isinstance(driver, ProcessDriver):
                await driver.give_up()
    finally:
        await driver.close()
    return running_count


async def _remove_tools(config: Config, cluster_id: ClusterId, node_id: NodeId) -> None:
    """Remove leftover helper containers, which would prevent their volumes from being deleted."""
    engine = Engine(DockerSettings(host=config.drivers.docker.host or None))
    try:
        with contextlib.suppress(VolumeFailed):  # the engine is not running
            toolbox = Toolbox(engine, cluster_id, node_id)
            await toolbox.remove_leftovers()
            await toolbox.keep(())
    finally:
        await engine.close()


async def _stop_and_remove(driver: Driver, observation: Observation, grace_ms: int) -> None:
    with contextlib.suppress(DriverFailed):
        await driver.stop(
            observation.task_id, observation.attempt, "" if grace_ms else "SIGKILL", grace_ms
        )
        await driver.remove(observation.task_id, keep_logs=False)


def remove_tasks(data_dir: Path) -> None:
    """Delete all files of the node's process tasks. May raise OSError.

    The tasks must already have exited.
    """
    remove_tree(data_dir / TASKS_DIRECTORY)


def end_tasks_now(config: Config, grace_ms: int = 0) -> int:
    """Run end_tasks() from a program that has no event loop."""
    return asyncio.run(end_tasks(config, grace_ms))


def own_volumes(config: Config) -> set[str]:
    """Return the Docker volumes that the node's cluster created. Call this before end_tasks()."""
    with contextlib.closing(FileDisk(Path(config.node.data_dir))) as disk:
        record = read_record(disk)
    if record is not None and record.cluster_id is not None:
        with contextlib.suppress(DriverFailed):  # there is no engine
            return asyncio.run(_call(config, partial(created_by, cluster_id=record.cluster_id)))
    return set()


def delete_volumes(config: Config, names: Iterable[str]) -> list[str]:
    """Delete Docker volumes, and return the names of those that could not be deleted."""

    def delete(name: str, client: Client) -> None:
        client.remove_volume(name, force=True)  # `force` only ignores a missing volume

    left = []
    for name in sorted(names):
        try:
            asyncio.run(_call(config, partial(delete, name)))
        except DriverFailed:
            left.append(name)
    return left


async def _call[T](config: Config, function: Callable[[Client], T]) -> T:
    engine = Engine(DockerSettings(host=config.drivers.docker.host or None))
    try:
        return await engine.call(function)
    finally:
        await engine.close()
