"""Tests that a node with a full disk keeps its tasks but is given no new ones.

Such a node cannot follow the log, so it would never learn of new tasks.

Each scenario runs in its own process. The coroutines of killed agents run their cleanup code when
they are garbage collected, and that code would fail without an event loop.
"""

import asyncio
from typing import Any

from cube.model.job import DriverName, OnPartition
from cube.model.lifecycle import NodeStatus
from cube.scheduler.liveness import HEARD_BY_GOSSIP_ONLY_MS
from tests.simulation.cluster import Cluster
from tests.simulation.host import Host
from tests.simulation.scenario import form
from tests.simulation.users import User
from tests.support.builders import group, job
from tests.support.simulation.full_disk import run_in_subprocess


async def submit(cluster: Cluster, name: str, **changes: Any) -> None:
    changes["driver"] = DriverName.PROCESS
    await User(cluster, name).submit(job(name, {"g": group(**changes)}))
    await asyncio.sleep(5)


async def fill(cluster: Cluster, host: Host) -> None:
    """Fill the host's disk and wait until the cluster marks the node as suspect."""
    host.fill_disk(is_full=True)
    cluster.network.changed()
    await asyncio.sleep(5)
    assert cluster.watch.state.nodes[host.node_id].status is NodeStatus.SUSPECT


async def new_tasks_with_full_disk(cluster: Cluster) -> tuple[bool, list[bool]]:
    """Fill one node's disk, then submit a new job.

    Return (kept, placed). `kept` is True if the node still runs its old tasks. `placed` says, for
    each new task, whether it was placed on that node.
    """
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


def test_node_with_a_full_disk_keeps_its_tasks_and_is_assigned_no_new_tasks() -> None:
    assert run_in_subprocess(new_tasks_with_full_disk) == (True, [False] * 6)


async def singleton_on_full_disk(cluster: Cluster) -> list[str]:
    """Return the hosts that run the singleton once the node with the full disk is marked down."""
    await form(cluster)
    await submit(cluster, "one", at_most_one=True, on_partition=OnPartition.STOP)
    [host] = [host for host in cluster.hosts.values() if host.running()]
    await fill(cluster, host)
    await asyncio.sleep(HEARD_BY_GOSSIP_ONLY_MS / 1000 + 30)
    return [name for name, host in cluster.hosts.items() if host.running()]


def test_singleton_is_rescheduled_when_its_node_runs_out_of_disk_space() -> None:
    assert len(run_in_subprocess(singleton_on_full_disk)) == 1
