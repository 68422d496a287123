"""`cube why` for what runs and is not reached: ports that a node lacks, names that lead nowhere."""

from __future__ import annotations

import re
from collections.abc import Iterator

from cube.model.cluster import ClusterState, Job, in_mesh, port_key
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.diagnostics.path_faults import PathFault, path_faults
from cube.model.job import DriverName, GroupSpec
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.scheduler.failures import failures_of

NAMES_MAX = 256  # looked up for each group
# `db.shop` and `db.shop.cube`, where a program would have a host name.
_NAME = re.compile(r"(?<![\w.-])([a-z0-9_][a-z0-9_-]*)\.([a-z0-9][a-z0-9-]*)(?:\.cube)?(?![\w.-])")


def explain(state: ClusterState, job: Job) -> Iterator[Explanation]:
    """By group."""
    known = state.tasks_of_job(job.id)
    tasks = [task for task in known if task.live]
    # A group that only waits for its first start is no trouble: its port answers soon.
    failing = {task.group for task in known if failures_of(task)}
    faults = path_faults(state)
    for name, group in sorted(job.spec.groups.items()):
        own = [task for task in tasks if task.group == name]
        yield from _ports(state, job, name, group, own, name in failing)
        yield from _strangers(state, job, name, group)
        yield from _cut_off(job, name, own, faults)
        yield from _older_than_network(state, job, name, own)
        if len(job.spec.groups) > 1:
            yield from _apart(state, job, name, group, own)


def _ports(
    state: ClusterState, job: Job, name: str, group: GroupSpec, tasks: list[Task], has_failed: bool
) -> Iterator[Explanation]:
    nodes = [node for node in state.nodes.values() if node.status is NodeStatus.READY]
    for _, port in sorted(group.ports.items()):
        if not port.publish:
            continue
        if has_failed and group.count and not any(task.serving for task in tasks):
            told = f"port {port.publish} refuses connections: no task of {name} is healthy"
            yield _made(job, name, told)
        key = port_key(port.publish, port.protocol)
        taken = sorted(
            (node.name, node.facts.mesh.user_of(key))
            for node in nodes
            if key in node.facts.mesh.ports_taken
        )
        if taken:
            where = ", ".join(node for node, _ in taken)
            users = "".join(dict.fromkeys(user for _, user in taken))
            told = (
                f"port {port.publish} does not lead to {name} on {where}: another program uses it "
                f"there{users}"
            )
            hint = f"stop that program on {where}, or publish another port"
            yield _made(job, name, told, hint)


def _strangers(state: ClusterState, job: Job, name: str, group: GroupSpec) -> Iterator[Explanation]:
    """Groups of other jobs that this one names and does not find."""
    if not state.settings.network.enabled:
        return
    mine = set(group.networks or (job.name,))
    texts = [value for value in group.env.values() if isinstance(value, str)]
    named = [found.groups() for text in (*texts, *group.command) for found in _NAME.finditer(text)]
    for other_name, other_job in list(dict.fromkeys(named))[:NAMES_MAX]:
        other = state.job_named(other_job) if other_job != job.name else None
        if other is None:
            continue
        for at, spec in sorted(other.spec.groups.items()):
            theirs = set(spec.networks or (other.name,))
            if other_name in (at, *spec.aliases) and mine.isdisjoint(theirs):
                word = sorted(theirs)[0]
                told = (
                    f"{name} does not find {other_name}.{other.name}: they have no common network"
                )
                words = ", ".join(f'"{one}"' for one in (*sorted(mine), word))
                hint = f"in the job file: groups.{name}.networks = [{words}]"
                yield _made(job, name, told, hint)


def _apart(
    state: ClusterState, job: Job, name: str, group: GroupSpec, tasks: list[Task]
) -> Iterator[Explanation]:
    """Tasks on nodes without the network that other nodes have."""
    if group.driver is not DriverName.DOCKER or group.docker.network_mode:
        return
    if not any(in_mesh(state.settings, node) for node in state.nodes.values()):
        return
    for node_id in sorted({task.node_id for task in tasks}):
        node = state.nodes.get(node_id)
        if node is not None and not in_mesh(state.settings, node):
            reason = f" ({node.facts.mesh.reason})" if node.facts.mesh.reason else ""
            told = f"{name} on {node.name} is not reached by name: the node is not in the network{reason}"
            yield _made(job, name, told, f"cube node show {node.name}")


def _cut_off(
    job: Job, name: str, tasks: list[Task], faults: list[PathFault]
) -> Iterator[Explanation]:
    nodes = {task.node_id for task in tasks}
    for fault in faults:
        if fault.node.id in nodes:
            yield _made(job, name, fault.summary, fault.remedy)


def _older_than_network(
    state: ClusterState, job: Job, name: str, tasks: list[Task]
) -> Iterator[Explanation]:
    for task in tasks:
        node, group = state.nodes.get(task.node_id), state.group_of(task)
        if task.number or node is None or group is None or not in_mesh(state.settings, node):
            continue
        if group.driver is DriverName.DOCKER and not group.docker.network_mode:
            summary = (
                f"{task.name} started before {node.name} had its network, and has no address in it"
            )
            yield _made(job, name, summary, f"cube restart {job.name}")
            return


def _made(job: Job, group: str, told: str, *hints: str) -> Explanation:
    return Explanation(job.name, group, (), ExplanationKind.NETWORK, told, suggestions=hints)
