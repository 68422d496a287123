"""Assign overlay network addresses to nodes and services, and check published ports.

Each address is stored as a unique number. Where it is cheap to do so, a freed number is not reused
right away.
"""

from collections.abc import Iterator

import msgspec

from cube.model.cluster import Job, Node, port_key, published_keys
from cube.model.exposure import Way, openings
from cube.model.job import JobSpec, Protocol
from cube.model.network.addressing import NODE_NUMBER_MAX, first_service_number
from cube.model.network.ingress import INGRESS_JOB
from cube.model.outcome import Rejected, RejectReason
from cube.model.previews import is_preview
from cube.model.spelling import Spelling
from cube.model.task import Task
from cube.model.units import whole_number
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.apps import shown_job


def node_number(draft: Draft) -> int:
    """Return the number that determines a new node's overlay network addresses.

    Return 0 if the network is off or no number is free.
    """
    if not draft.settings.network.enabled:
        return 0
    taken = {node.number for node in draft.unordered_nodes()}
    highest = max(taken, default=0)
    if highest < NODE_NUMBER_MAX:
        return highest + 1
    return next((n for n in range(1, NODE_NUMBER_MAX + 1) if n not in taken), 0)


def number_all(draft: Draft) -> None:
    """Assign overlay addresses to every node and job group when the network is enabled."""
    for node in draft.every_node():
        if not node.number:
            draft.put_node(msgspec.structs.replace(node, number=node_number(draft)), "facts")
    for job in draft.jobs_in_order():
        numbered = with_addresses(draft, job, job.spec)
        if numbered is not job:
            draft.put_job(numbered, "")


def with_addresses(draft: Draft, job: Job, spec: JobSpec) -> Job:
    """Return the job with a service address for each group. Existing addresses are kept."""
    if not draft.settings.network.enabled or job.parent:
        return job
    if all(group in job.addresses for group in spec.groups):
        return job
    numbers = dict(job.addresses)
    taken = draft.taken_service_numbers()
    for number in numbers.values():
        taken[number] = 1
    for group in sorted(spec.groups):
        found = 0 if group in numbers else _free_service_number(taken, job.name, group)
        if found:
            numbers[group] = found
            taken[found] = 1
    return msgspec.structs.replace(job, addresses=numbers)


def _free_service_number(taken: bytearray, job: str, group: str) -> int:
    """Return a free number for the group's service address, or 0 if all are taken.

    A group without a number is reached through the addresses of its tasks. The numbers are searched
    as bytes, because a loop over a full range would block the Raft thread for seconds per job.
    """
    found = taken.find(0, first_service_number(job, group))
    return found if found > 0 else max(0, taken.find(0, 1))


def previews_in_the_way(draft: Draft, spec: JobSpec) -> list[str]:
    """Return the previews whose ports would make `refusal` reject a spec of production."""
    wanted = {key: is_published for key, _, is_published in _fixed_ports(spec)}
    if not wanted or is_preview(draft.apps, spec.name):
        return []

    def conflicts(job: Job) -> bool:
        ports = [(key, is_published) for key, _, is_published in _fixed_ports(job.spec)]
        tasks = (task for task in draft.base.tasks_under(job) if task.live)
        taken = (
            (task, port_key(port.host, port.protocol)) for task in tasks for port in task.ports
        )
        ports += [(key, False) for task, key in taken if _is_open_at(draft, task, key)]
        return any(key in wanted and (is_published or wanted[key]) for key, is_published in ports)

    previews = (job for job in draft.jobs_in_order() if is_preview(draft.apps, job.name))
    return [job.name for job in previews if conflicts(job)]


def refusal(draft: Draft, spec: JobSpec, spelling: Spelling) -> Rejected | None:
    """Return a rejection if a fixed host port of the job is unavailable, or None otherwise.

    A port is unavailable if another job publishes it. In addition, a job cannot publish an agent's
    port, another job's host port, or a single port that was assigned to another job's task.
    """
    own_job = draft.job_named(spec.name)
    wanted = tuple(_fixed_ports(spec))
    for key, path, _ in wanted:
        holder = draft.publisher(key)
        if holder is not None and (own_job is None or holder.id != own_job.id):
            by = f"is published by job {shown_job(draft, holder.name)}"
            if holder.name == INGRESS_JOB:
                by = "belongs to Cube's proxy; choose another, or serve a domain with `ingress`"
            return _port_conflict(key, path, by, spelling)
    already_published = frozenset() if own_job is None else published_keys(own_job)
    new = {
        key: path
        for key, path, is_published in wanted
        if is_published and key not in already_published
    }
    if not new:
        return None
    for node in draft.every_node():
        # A range has thousands of ports, so look up the agent's few ports in it.
        for key in sorted(port_key(n, kind) for n in _agent_ports(node) for kind in Protocol):
            if key in new:
                return _port_conflict(
                    key, new[key], f"is used by the agent of node {node.name}", spelling
                )
    for job in draft.jobs_in_order():
        if own_job is not None and job.id == own_job.id:
            continue
        for key, _, is_published in _fixed_ports(job.spec):
            if key in new and not is_published:
                return _port_conflict(
                    key, new[key], f"is a host port of job {shown_job(draft, job.name)}", spelling
                )
    return _assigned_port_conflict(draft, spec, new, spelling)


def _assigned_port_conflict(
    draft: Draft, spec: JobSpec, new: dict[int, str], spelling: Spelling
) -> Rejected | None:
    """Reject a newly published port at which another job's task already has its clients.

    One of the two jobs would get the other's clients on that node. Ranges are accepted, because a
    wide range would rarely be free on all nodes.
    """
    singles = new.keys() & {
        port_key(port.publish, port.protocol)
        for group in spec.groups.values()
        for port in group.ports.values()
        if port.count == 1
    }
    holders = sorted(
        (key, task_id)
        for used in (draft.base.ports.values() if singles else ())
        for key, task_id in used.items()
        if key in singles
    )
    for key, task_id in holders:
        task = draft.task(task_id)
        if task and task.job != spec.name and task.live and _is_open_at(draft, task, key):
            by = (
                f"was assigned to a task of job {shown_job(draft, task.job)}; publish another "
                "port, or replace that task first"
            )
            return _port_conflict(key, new[key], by, spelling)
    return None


def _is_open_at(draft: Draft, task: Task, key: int) -> bool:
    """Return True if the scheduler chose this port for the task, and other hosts can reach it."""
    group = draft.base.group_of(task)
    for port in task.ports:
        if group is not None and port_key(port.host, port.protocol) == key:
            wanted = group.ports.get(port.name)
            is_chosen = wanted is not None and port.host not in (wanted.host, wanted.publish)
            public = {one.name for one in openings(group) if one.way is Way.HOST}
            is_private = port.address or (task.number and port.name not in public)
            return is_chosen and not is_private
    return False


def _fixed_ports(spec: JobSpec) -> Iterator[tuple[int, str, bool]]:
    """Yield a (port key, spec path, is_published) tuple for each of the job's fixed host ports."""
    for group_name, group in spec.groups.items():
        for name, port in group.ports.items():
            path = f"groups.{group_name}.ports.{name}"
            for number in port.numbers(port.publish):
                yield port_key(number, port.protocol), f"{path}.publish", True
            for number in port.numbers(port.host):
                yield port_key(number, port.protocol), f"{path}.host", port.count > 1


def _agent_ports(node: Node) -> set[int]:
    facts = node.facts
    addresses = (facts.http_address, facts.raft_address, facts.gossip_address)
    ports = (address.rpartition(":")[2] for address in addresses if ":" in address)
    return {facts.mesh.port, *(whole_number(port, 5) or 0 for port in ports)}


def _port_conflict(key: int, path: str, by: str, spelling: Spelling) -> Rejected:
    protocol = Protocol.UDP if key % 2 else Protocol.TCP
    return Rejected(
        RejectReason.REFUSED, f"{spelling.path(path)}: port {key // 2}/{protocol.value} {by}"
    )
