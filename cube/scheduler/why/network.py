"""Explain why running tasks are unreachable by port or by name, for the `cube why` command."""

import json
import re
from collections.abc import Iterator

from cube.model.cluster import ClusterState, Job, in_mesh, port_key
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.diagnostics.path_faults import PathFault, path_faults
from cube.model.job import DriverName, GroupSpec
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.scheduler.failures import failures_of

NAMES_MAX = 256  # maximum host names looked up per group
# Matches names such as `db.shop` and `db.shop.cube` wherever they could be host names.
_NAME = re.compile(r"(?<![\w.-])([a-z0-9_][a-z0-9_-]*)\.([a-z0-9][a-z0-9-]*)(?:\.cube)?(?![\w.-])")


def explain(state: ClusterState, job: Job) -> Iterator[Explanation]:
    """Yield the job's network problems, ordered by group."""
    known = state.tasks_of_job(job.id)
    tasks = [task for task in known if task.live]
    # A group that is only waiting for its first start is not a problem, because its port will open
    # soon.
    failing = {task.group for task in known if failures_of(task)}
    faults = path_faults(state)
    for name, group in sorted(job.spec.groups.items()):
        own = [task for task in tasks if task.group == name]
        yield from _ports(state, job, name, group, own, name in failing)
        yield from _unresolvable_names(state, job, name, group)
        yield from _path_faults(job, name, own, faults)
        yield from _older_than_network(state, job, name, own)
        if len(job.spec.groups) > 1:
            yield from _outside_network(state, job, name, group, own)


def _ports(
    state: ClusterState, job: Job, name: str, group: GroupSpec, tasks: list[Task], has_failed: bool
) -> Iterator[Explanation]:
    nodes = [node for node in state.nodes.values() if node.status is NodeStatus.READY]
    for _, port in sorted(group.ports.items()):
        if not port.publish:
            continue
        if has_failed and group.count and not any(task.serving for task in tasks):
            summary = f"port {port.publish} refuses connections: no task of {name} is healthy"
            yield _explanation(job, name, summary)
        key = port_key(port.publish, port.protocol)
        taken = sorted(
            (node.name, node.facts.mesh.user_of(key))
            for node in nodes
            if key in node.facts.mesh.ports_taken
        )
        if taken:
            node_names = ", ".join(node for node, _ in taken)
            users = "".join(dict.fromkeys(user for _, user in taken))
            summary = (
                f"port {port.publish} does not reach {name} on {node_names}: another program uses it "
                f"there{users}"
            )
            hint = f"stop that program on {node_names}, or publish a different port"
            yield _explanation(job, name, summary, hint)


def _unresolvable_names(
    state: ClusterState, job: Job, name: str, group: GroupSpec
) -> Iterator[Explanation]:
    """Explain why the group cannot resolve some of the host names that it uses.

    These names refer to groups of other jobs with which this group shares no network.
    """
    if not state.settings.network.enabled:
        return
    own_networks = set(group.networks or (job.name,))
    texts = [value for value in group.env.values() if isinstance(value, str)]
    named = [found.groups() for text in (*texts, *group.command) for found in _NAME.finditer(text)]
    for other_name, other_job in list(dict.fromkeys(named))[:NAMES_MAX]:
        other = state.job_named(other_job) if other_job != job.name else None
        if other is None:
            continue
        for at, spec in sorted(other.spec.groups.items()):
            other_networks = set(spec.networks or (other.name,))
            if other_name in (at, *spec.aliases) and own_networks.isdisjoint(other_networks):
                network = sorted(other_networks)[0]
                summary = (
                    f"{name} cannot resolve {other_name}.{other.name}: they do not share a network"
                )
                spelling = job.spelling
                value = (
                    f"add {network}, an external network"
                    if spelling.is_compose
                    else json.dumps([*sorted(own_networks), network])
                )
                hint = f"in {spelling.file}: {spelling.setting('networks', value, name)}"
                yield _explanation(job, name, summary, hint)


def _outside_network(
    state: ClusterState, job: Job, name: str, group: GroupSpec, tasks: list[Task]
) -> Iterator[Explanation]:
    """Report tasks whose nodes have not joined the task network, if other nodes have joined it."""
    if group.driver is not DriverName.DOCKER or group.docker.network_mode:
        return
    if not any(in_mesh(state.settings, node) for node in state.nodes.values()):
        return
    for node_id in sorted({task.node_id for task in tasks}):
        node = state.nodes.get(node_id)
        if node is not None and not in_mesh(state.settings, node):
            reason = f" ({node.facts.mesh.reason})" if node.facts.mesh.reason else ""
            summary = (
                f"{name} on {node.name} is not reachable by name: "
                f"the node is not in the network{reason}"
            )
            yield _explanation(job, name, summary, f"cube node show {node.name}")


def _path_faults(
    job: Job, name: str, tasks: list[Task], faults: list[PathFault]
) -> Iterator[Explanation]:
    nodes = {task.node_id for task in tasks}
    for fault in faults:
        if fault.node.id in nodes:
            yield _explanation(job, name, fault.summary, fault.remedy)


def _older_than_network(
    state: ClusterState, job: Job, name: str, tasks: list[Task]
) -> Iterator[Explanation]:
    for task in tasks:
        node = state.nodes.get(task.node_id)
        group = state.group_of(task)
        if task.number or node is None or group is None or not in_mesh(state.settings, node):
            continue
        if group.driver is DriverName.DOCKER and not group.docker.network_mode:
            summary = (
                f"{task.name} started before {node.name} joined the network, so it has no address"
            )
            yield _explanation(job, name, summary, f"cube restart {job.name}")
            return


def _explanation(job: Job, group: str, summary: str, *hints: str) -> Explanation:
    return Explanation(job.name, group, (), ExplanationKind.NETWORK, summary, suggestions=hints)
