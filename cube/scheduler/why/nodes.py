"""Report nodes whose task states may be stale after an agent restart or a driver failure."""

from collections.abc import Iterator, Mapping

from cube.model.cluster import ClusterState, Job, Node
from cube.model.derived import once_per_object
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.ids import NodeId
from cube.model.launch import DriverInfo
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.restarts import restarting
from cube.model.task import Task
from cube.model.units import plural
from cube.scheduler.why.group import GroupView, task_count

NAMED_MAX = 3  # maximum number of nodes that `cube status` lists by name


@once_per_object
def _restarting_nodes(nodes: Mapping[NodeId, Node]) -> list[Node]:
    """Return the nodes that are in a planned restart, sorted by name."""
    found = [node for node in nodes.values() if node.restarting_until_ms]
    return sorted(found, key=lambda node: node.name)


def restarts(state: ClusterState, now_ms: int) -> list[str]:
    """Return a status line for each node that is in a planned restart."""
    return [
        f"{node.name} is {restarting(node.restarting_until_ms, now_ms)}"
        for node in _restarting_nodes(state.nodes)
    ]


def on_restarting_nodes(view: GroupView) -> Iterator[Explanation]:
    """Report slots whose tasks are unmonitored while their node's agent restarts."""
    for node in _restarting_nodes(view.state.nodes):
        tasks = [task for task in view.live() if task.node_id == node.id]
        if tasks:
            description = restarting(node.restarting_until_ms, view.now_ms)
            cause = f"on {node.name}, whose agent is {description}"
            yield view.make(
                [task.slot for task in tasks],
                ExplanationKind.WAITING,
                f"{task_count(tasks)} {cause}",
                cause=cause,
                since_ms=node.status_at_ms,
            )


@once_per_object
def _unhealthy_drivers(nodes: Mapping[NodeId, Node]) -> list[tuple[Node, DriverInfo]]:
    return [
        (node, info)
        for node in nodes.values()
        if node.status is NodeStatus.READY  # other nodes are already reported elsewhere
        for info in node.facts.drivers.values()
        if not info.works
    ]


def _unresponsive_drivers(state: ClusterState) -> Iterator[tuple[Node, DriverInfo, list[Task]]]:
    """Yield each unresponsive driver with its node and the tasks that it last reported as running."""
    for node, info in _unhealthy_drivers(state.nodes):
        tasks = [
            task
            for task in state.tasks_of_node(node.id)
            if task.driver == info.name and task.state is TaskState.RUNNING
        ]
        if tasks:
            yield node, info, tasks


def silent_drivers(state: ClusterState) -> list[str]:
    """Return a warning for each node with an unresponsive driver."""
    unresponsive = sorted(_unresponsive_drivers(state), key=lambda pair: pair[0].name)
    warnings = [
        f"{node.name}: {info.reason}; the state of its {plural(len(tasks), 'task')} may be out of date"
        for node, info, tasks in unresponsive[:NAMED_MAX]
    ]
    if len(unresponsive) > NAMED_MAX:
        warnings.append(
            f"the same applies to {plural(len(unresponsive) - NAMED_MAX, 'more node')}; see cube node ls"
        )
    return warnings


def explain_silent(state: ClusterState, job: Job) -> list[Explanation]:
    """Report the job's tasks whose driver is unresponsive, grouped by node and task group."""
    explanations = []
    for node, info, tasks in _unresponsive_drivers(state):
        for group in sorted({task.group for task in tasks if task.job_id == job.id}):
            slots = sorted(t.slot for t in tasks if t.job_id == job.id and t.group == group)
            summary = (
                f"{plural(len(slots), 'task')} on {node.name} may not be running: {info.reason}"
            )
            reason = Reason("driver", info.reason)
            explanations.append(
                Explanation(
                    job.name,
                    group,
                    tuple(slots),
                    ExplanationKind.WAITING,
                    summary,
                    (reason,),
                    cause=f"may not be running on {node.name}: {info.reason}",
                )
            )
    return explanations
