"""Numbers of the network between tasks: of nodes, services and tasks; and who has a published port.

Each is unique, and rests before another gets it where that costs nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

import msgspec

from cube.model.cluster import Job, Node, in_mesh, port_key, published_keys
from cube.model.job import DriverName, GroupSpec, JobSpec, Protocol
from cube.model.network.addressing import (
    NODE_NUMBER_MAX,
    SERVICE_NUMBER_MAX,
    TASK_NUMBER_MAX,
    TASK_NUMBER_MIN,
    first_service_number,
)
from cube.model.outcome import Rejected, RejectReason
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.apps import shown_job


def node_number(draft: Draft) -> int:
    """For a node that is new. 0: there is no network, or all are taken and the node stays without."""
    if not draft.settings.network.enabled:
        return 0
    taken = {node.number for node in draft.every_node()}
    highest = max(taken, default=0)
    if highest < NODE_NUMBER_MAX:
        return highest + 1
    return next((n for n in range(1, NODE_NUMBER_MAX + 1) if n not in taken), 0)


def number_all(draft: Draft) -> None:
    """Every node and every group of every job has its number: the cluster has a network from now on."""
    for node in draft.every_node():
        if not node.number:
            draft.put_node(msgspec.structs.replace(node, number=node_number(draft)), "facts")
    for job in draft.jobs_in_order():
        numbered = with_addresses(draft, job, job.spec)
        if numbered is not job:
            draft.put_job(numbered, "")


def with_addresses(draft: Draft, job: Job, spec: JobSpec) -> Job:
    """The job, with a service address for each group of this spec. Groups that had one keep it."""
    if not draft.settings.network.enabled or job.parent:
        return job
    if all(group in job.addresses for group in spec.groups):
        return job
    numbers = dict(job.addresses)
    mine = set(numbers.values())
    for group in sorted(spec.groups):
        found = 0 if group in numbers else _free_service_number(draft, job.name, group, mine)
        if found:
            numbers[group] = found
            mine.add(found)
    return msgspec.structs.replace(job, addresses=numbers)


def _free_service_number(draft: Draft, job: str, group: str, mine: set[int]) -> int:
    """0: all are taken; the group is reached by its tasks' own addresses."""
    first = first_service_number(job, group)
    for number in chain(range(first, SERVICE_NUMBER_MAX + 1), range(1, first)):
        if number not in mine and draft.service_holder(number) is None:
            return number
    return 0


def task_number(draft: Draft, node: Node, group: GroupSpec, ordinal: int) -> int:
    """For a task that is placed there. 0: it has no address of its own, and is reached as a process is, by
    its host ports; so too when all are taken. An address rests for as long as there are others: the search
    begins elsewhere with each entry."""
    if not has_address(draft, node, group):
        return 0
    taken = draft.task_numbers(node.id)
    count = TASK_NUMBER_MAX - TASK_NUMBER_MIN + 1
    for step in range(count):
        number: int = TASK_NUMBER_MIN + (draft.index + ordinal + step) % count
        if not taken >> number & 1:
            return number
    return 0


def has_address(draft: Draft, node: Node, group: GroupSpec) -> bool:
    """Containers that name no network of their own, on nodes that are in the network."""
    return (
        in_mesh(draft.settings, node)
        and group.driver is not DriverName.PROCESS
        and not group.docker.network_mode
    )


def refusal(draft: Draft, spec: JobSpec) -> Rejected | None:
    """Why the job cannot have the ports of hosts that it asks for by number: another job has published
    them; or it would publish what is an agent's, or what another job has where its tasks run."""
    mine = draft.job_named(spec.name)
    wanted = tuple(_numbered(spec))
    for key, path, _ in wanted:
        holder = draft.publisher(key)
        if holder is not None and (mine is None or holder.id != mine.id):
            return _taken(key, path, f"is published by job {shown_job(draft, holder.name)}")
    had = frozenset() if mine is None else published_keys(mine)
    new = {key: path for key, path, is_published in wanted if is_published and key not in had}
    if not new:
        return None
    for node in draft.every_node():
        for key, path in new.items():
            if _is_agents(node, key // 2):
                return _taken(key, path, f"is used by the agent of node {node.name}")
    for job in draft.jobs_in_order():
        if mine is not None and job.id == mine.id:
            continue
        for key, _, is_published in _numbered(job.spec):
            if key in new and not is_published:
                return _taken(key, new[key], f"is a host port of job {shown_job(draft, job.name)}")
    return None


def _numbered(spec: JobSpec) -> Iterator[tuple[int, str, bool]]:
    """Each port of hosts that the job names: its port_key, its path, whether it is published."""
    for group_name, group in spec.groups.items():
        for name, port in group.ports.items():
            path = f"groups.{group_name}.ports.{name}"
            if port.publish:
                yield port_key(port.publish, port.protocol), f"{path}.publish", True
            if port.host:
                yield port_key(port.host, port.protocol), f"{path}.host", False


def _is_agents(node: Node, port: int) -> bool:
    facts = node.facts
    addresses = (facts.http_address, facts.raft_address, facts.gossip_address)
    return port == facts.mesh.port or any(one.endswith(f":{port}") for one in addresses)


def _taken(key: int, path: str, by: str) -> Rejected:
    protocol = Protocol.UDP if key % 2 else Protocol.TCP
    return Rejected(RejectReason.REFUSED, f"{path}: port {key // 2}/{protocol.value} {by}")
