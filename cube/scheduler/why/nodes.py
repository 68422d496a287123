"""Nodes whose tasks may be other than the state says: their agents restart as planned, or a driver does not
respond."""

from __future__ import annotations

from collections.abc import Iterator

from cube.model.cluster import ClusterState, Job, Node
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.launch import DISK_FACT, DISK_SHORT, DriverInfo
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.restarts import restarting
from cube.model.task import Task
from cube.model.units import plural
from cube.scheduler.why.group import GroupView, count_of

NAMED_MAX = 3  # nodes that `cube status` names


def _away(state: ClusterState) -> list[Node]:
    """By name."""
    found = [node for node in state.nodes.values() if node.restarting_until_ms]
    return sorted(found, key=lambda node: node.name)


def restarts(state: ClusterState, now_ms: int) -> list[str]:
    """A line for each such node."""
    return [
        f"{node.name} is {restarting(node.restarting_until_ms, now_ms)}" for node in _away(state)
    ]


def on_restarting_nodes(view: GroupView) -> Iterator[Explanation]:
    """Slots whose tasks nobody watches meanwhile."""
    for node in _away(view.state):
        tasks = [task for task in view.live() if task.node_id == node.id]
        if tasks:
            told = restarting(node.restarting_until_ms, view.now_ms)
            yield view.make(
                [task.slot for task in tasks],
                ExplanationKind.WAITING,
                f"{count_of(tasks)} on {node.name}, whose agent is {told}",
                since_ms=node.status_at_ms,
            )


def _silent(state: ClusterState) -> Iterator[tuple[Node, DriverInfo, list[Task]]]:
    """With the tasks that were last seen running there."""
    for node in state.nodes.values():
        if node.status is not NodeStatus.READY:
            continue  # that is told of the node
        for info in node.facts.drivers.values():
            if info.healthy or info.attributes.get(DISK_FACT) == DISK_SHORT:
                continue
            tasks = [
                task
                for task in state.tasks_of_node(node.id)
                if task.driver == info.name and task.state is TaskState.RUNNING
            ]
            if tasks:
                yield node, info, tasks


def silent_drivers(state: ClusterState) -> list[str]:
    """A warning for each such node."""
    found = sorted(_silent(state), key=lambda one: one[0].name)
    told = [
        f"{node.name}: {info.reason}; the state of its {plural(len(tasks), 'task')} may be out of date"
        for node, info, tasks in found[:NAMED_MAX]
    ]
    if len(found) > NAMED_MAX:
        told.append(f"likewise on {plural(len(found) - NAMED_MAX, 'more node')}: cube node ls")
    return told


def explain_silent(state: ClusterState, job: Job) -> list[Explanation]:
    """Of the job's tasks there, by node and group."""
    found = []
    for node, info, tasks in _silent(state):
        for group in sorted({task.group for task in tasks if task.job_id == job.id}):
            slots = sorted(t.slot for t in tasks if t.job_id == job.id and t.group == group)
            summary = (
                f"{plural(len(slots), 'task')} on {node.name} may not be running: {info.reason}"
            )
            reason = Reason("driver", info.reason)
            found.append(
                Explanation(
                    job.name, group, tuple(slots), ExplanationKind.WAITING, summary, (reason,)
                )
            )
    return found
