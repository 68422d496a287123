"""Ending what a node runs without its agent: for throw-away clusters, and for a host that leaves."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from cube.agent.drivers import TASKS_DIRECTORY, make_drivers
from cube.config import Config
from cube.drivers.docker.driver import DockerDriver
from cube.drivers.process.driver import ProcessDriver
from cube.host.file_disk import FileDisk
from cube.host.system_clock import SystemClock
from cube.host.trees import remove_tree
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId
from cube.model.launch import Observation, RunState
from cube.network.adapters.linux.network import MADE, LinuxNetwork
from cube.ports.driver import Driver
from cube.trust.joining.record import read_record


async def end_tasks(config: Config, patience_ms: int = 0) -> int:
    """Everything that this data directory's node started is ended and removed, and so is its part of the
    network between tasks; how many ran. They have `patience_ms` after the stop signal; 0: they are killed.
    Raises Unavailable while its agent still runs."""
    disk = FileDisk(Path(config.node.data_dir))
    try:
        record = read_record(disk)
        if record is None or record.cluster_id is None:
            return 0
        drivers = make_drivers(config, ClusterId(record.cluster_id), record.node_id, SystemClock())
        counts = [await _end(driver, patience_ms) for driver in drivers.values()]
        if disk.read(MADE) is not None:
            network = config.network
            await LinuxNetwork(
                disk, interface=network.interface, port=network.port, address="", owner=""
            ).take_down()
        return sum(counts)
    finally:
        disk.close()


async def _end(driver: Driver, patience_ms: int) -> int:
    ended = 0
    await driver.open(lambda _: None)
    try:
        with contextlib.suppress(DriverFailed):  # no engine: nothing of ours runs there
            there = await driver.recover()
            ended = sum(found.state is RunState.RUNNING for found in there)
            await asyncio.gather(*(_end_one(driver, found, patience_ms) for found in there))
            if isinstance(driver, DockerDriver):  # the process driver's is in the data directory
                await driver.remove_kept()
            if isinstance(driver, ProcessDriver):
                await driver.give_up()
    finally:
        await driver.close()
    return ended


async def _end_one(driver: Driver, found: Observation, patience_ms: int) -> None:
    with contextlib.suppress(DriverFailed):
        await driver.stop(
            found.task_id, found.attempt, "" if patience_ms else "SIGKILL", patience_ms
        )
        await driver.remove(found.task_id, keep_logs=False)


def remove_tasks(data_dir: Path) -> None:
    """Nothing is left of what the node's plain processes had. They have ended. Raises OSError."""
    remove_tree(data_dir / TASKS_DIRECTORY)


def end_tasks_now(config: Config, patience_ms: int = 0) -> int:
    """end_tasks() for a program that has no event loop."""
    return asyncio.run(end_tasks(config, patience_ms))
