"""Decide how to find out, from outside, whether the tasks of a node with a silent agent still work.

A container in the task network has a network stack of its own, which ends with the container. Even a
refused connection therefore proves that it runs, so its program need not be disturbed. A kernel also
answers for a program that hangs, so a database that could fail over must reply itself.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cube.data.protection.standby_tasks import database_task
from cube.model.cluster import ClusterState, Node, in_mesh
from cube.model.ids import NodeId, TaskId
from cube.model.job import JobType, Protocol
from cube.model.lifecycle import TaskState
from cube.model.network.addressing import Transport, gateway, task_address
from cube.model.task import Task, TaskPort

PROBES_MAX = 32  # for each node; its other tasks are not asked
DISCARD_PORT = 9  # RFC 863
SSL_REQUEST = struct.pack("!II", 8, 80877103)  # PostgreSQL replies with one byte, without a login


class Probe(NamedTuple):
    """A TCP connection that shows whether a task works, or its host if `task_id` is empty.

    If there is a `question`, only a reply to it counts.
    """

    node_id: NodeId
    task_id: TaskId
    address: str
    port: int
    may_refuse: bool = False
    question: bytes = b""
    may_end: bool = False  # the task ends by itself, so its silence is no fault


class SignOfLife(NamedTuple):
    """When a node's tasks last answered, in monotonic time, and whether all of them still do."""

    at_ms: int
    is_complete: bool


def probes_of(state: ClusterState, own: Node, node: Node) -> list[Probe]:
    """Return the probes that the node `own` sends to `node`, most important first.

    A node that is restarting or shutting down gets none, because it has said what to expect. One
    that has waived its leases does, because nothing could take over from its tasks.
    """
    if (node.restarting_until_ms and not node.has_waived_leases) or node.shutdown is not None:
        return []
    network = state.settings.network
    is_linked = _are_linked(state, own, node)
    databases = dict(_database_ports(state, node.id))
    live = [task for task in state.tasks_of_node(node.id) if task.live]
    probes = []
    for task in live:
        if task.state is not TaskState.RUNNING:
            continue
        if task.number and is_linked:
            address = task_address(network.range, node.number, task.number)
            probe = Probe(node.id, task.id, address, DISCARD_PORT, may_refuse=True)
            if task.id in databases:
                probe = Probe(node.id, task.id, address, databases[task.id], question=SSL_REQUEST)
        elif port := _open_tcp_port(task, own):
            address = gateway(network.range, node.number) if is_linked else task.address
            probe = Probe(node.id, task.id, port.address or address, port.host)
        else:
            continue
        probes.append(probe._replace(may_end=_may_end(state, task)))
    if not probes and is_linked and all(task.state is TaskState.RUNNING for task in live):
        # Only an agent creates the gateway, so an answer shows that the host has not restarted.
        address = gateway(network.range, node.number)
        return [Probe(node.id, TaskId(""), address, DISCARD_PORT, may_refuse=True)]
    probes.sort(key=lambda probe: (not probe.question, probe.may_end, probe.task_id))
    return probes[:PROBES_MAX]


def next_sign(
    before: SignOfLife | None, results: Sequence[tuple[Probe, bool]], sent_ms: int
) -> SignOfLife | None:
    """Return a node's sign of life after a round of probes, given whether each was answered.

    One answer is enough, because declaring the node down would cut off the task that gave it. But
    a silent database outweighs all answers, because it can fail over only once its node is down.
    """
    silent = [probe for probe, has_answered in results if not has_answered]
    if len(silent) == len(results) or any(probe.question for probe in silent):
        return before and before._replace(is_complete=False)
    return SignOfLife(sent_ms, is_complete=all(probe.may_end for probe in silent))


def _are_linked(state: ClusterState, own: Node, node: Node) -> bool:
    """Return True if the task network joins the nodes. If not, the sender's own rules refuse."""
    if not (in_mesh(state.settings, own) and in_mesh(state.settings, node)):
        return False
    if own.facts.advertise == node.facts.advertise:
        return True
    if state.settings.network.transport is Transport.PLAIN:
        return ":" not in node.facts.advertise
    return bool(own.facts.mesh.public_key and node.facts.mesh.public_key)


def _database_ports(state: ClusterState, node_id: NodeId) -> Iterator[tuple[TaskId, int]]:
    """Yield the task and port of each of the node's databases whose standby is in sync."""
    for standby in state.storage.standbys:
        database = standby.stream and standby.stream.database
        is_protected = standby.source == node_id and standby.in_sync
        if database and is_protected and (task := database_task(state, node_id, standby.volume)):
            yield task.id, database.port


def _open_tcp_port(task: Task, own: Node) -> TaskPort | None:
    """Return a host port of the task that the node `own` can reach."""
    is_near = task.address == own.facts.advertise
    ports = (port for port in task.ports if is_near or not port.address)
    return next((port for port in ports if port.protocol is Protocol.TCP), None)


def _may_end(state: ClusterState, task: Task) -> bool:
    group = state.group_of(task)
    is_batch = state.jobs[task.job_id].spec.type in (JobType.BATCH, JobType.CRON)
    return bool(task.one_off) or is_batch or group is None or group.one_shot
