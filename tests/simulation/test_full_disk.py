"""A node whose disk is full keeps its tasks, and is given no others: it would not hear of them.

Each story has a process of its own: what was killed cleans up after itself when its memory is given back,
and finds no event loop."""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from typing import Any, TypeVar

from cube.model.job import DriverName, OnPartition
from cube.model.lifecycle import NodeStatus
from cube.scheduler.liveness import HEARD_BY_GOSSIP_ONLY_MS
from tests.simulation.cluster import Cluster
from tests.simulation.host import Host
from tests.simulation.scenario import form
from tests.simulation.users import User
from tests.support.builders import group, job

T = TypeVar("T")
Story = Callable[[Cluster], Coroutine[Any, Any, T]]


def seen(story: Story[T]) -> T:
    """What it saw."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(played, story).result()


def played(story: Story[T]) -> T:
    cluster, found = Cluster(seed=3, size=3), []

    async def told() -> None:
        found.append(await story(cluster))

    cluster.run(told())
    return found[0]


async def submit(cluster: Cluster, name: str, **changes: Any) -> None:
    changes["driver"] = DriverName.PROCESS
    await User(cluster, name).submit(job(name, {"g": group(**changes)}))
    await asyncio.sleep(5)


async def fill(cluster: Cluster, host: Host) -> None:
    """And the cluster has noticed."""
    host.fill_disk(is_full=True)
    cluster.network.changed()
    await asyncio.sleep(5)
    assert cluster.watch.state.nodes[host.node_id].status is NodeStatus.SUSPECT


async def new_tasks_beside_a_full_disk(cluster: Cluster) -> tuple[bool, list[bool]]:
    """Whether the node runs what it ran before; and of each new task, whether it is there."""
    await form(cluster)
    leader = cluster.agents["n1"].status().leader
    follower = next(one for name, one in cluster.hosts.items() if f"{name}:7701" != leader)
    await submit(cluster, "old", count=3)
    before = follower.running().keys()
    await fill(cluster, follower)
    await submit(cluster, "new", count=6)
    new = cluster.watch.state.job_named("new")
    assert new is not None
    placed = [task.node_id for task in cluster.watch.state.tasks_of_job(new.id)]
    return follower.running().keys() == before, [one == follower.node_id for one in placed]


def test_a_node_with_a_full_disk_keeps_its_tasks_and_gets_no_others() -> None:
    assert seen(new_tasks_beside_a_full_disk) == (True, [False] * 6)


async def a_singleton_on_a_full_disk(cluster: Cluster) -> list[str]:
    """Where it runs when the cluster has given the node up."""
    await form(cluster)
    await submit(cluster, "one", at_most_one=True, on_partition=OnPartition.STOP)
    [host] = [host for host in cluster.hosts.values() if host.running()]
    await fill(cluster, host)
    await asyncio.sleep(HEARD_BY_GOSSIP_ONLY_MS / 1000 + 30)
    return [name for name, host in cluster.hosts.items() if host.running()]


def test_a_singleton_is_started_elsewhere_when_the_disk_stays_full() -> None:
    assert len(seen(a_singleton_on_a_full_disk)) == 1
