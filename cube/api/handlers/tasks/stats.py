"""Handlers that report the resource usage of running tasks. Requests are forwarded to the task's node."""

import asyncio

import msgspec

from cube.api import forwarding
from cube.api.call import Call, Reply
from cube.api.lookup import find_node
from cube.api.render import rfc3339
from cube.api.slots import place_of
from cube.model.errors import DriverFailed
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.model.views.nodes import NodeStatsView
from cube.model.views.tasks import PastStatsView, TaskStatsView
from cube.ports.cluster import PastStats


async def show_task_stats(call: Call) -> Reply[TaskStatsView]:
    """Show how much CPU, memory, disk and network a running task uses."""
    task = forwarding.find_live_task(call, call.path("task"))
    node = forwarding.other_node(call, task)
    if node is not None:
        return await forwarding.ask(call, node, f"/v1/tasks/{task.id}/stats")
    earlier = tuple(map(_past_view, call.api.cluster.local_tasks.past_stats(task)))
    view = _view(task, await call.api.cluster.local_tasks.stats(task))
    return call.json(msgspec.structs.replace(view, earlier=earlier))


async def show_node_stats(call: Call) -> Reply[NodeStatsView]:
    """Show the resource usage of a node's running tasks."""
    node = find_node(call.state, call.path("node"))
    if node.id != call.api.cluster.node_id():
        forwarding.check_not_forwarded(call, f"this is not node {node.id}")
        return await forwarding.ask(call, node, f"/v1/nodes/{node.id}/stats")
    running = [t for t in call.state.tasks_of_node(node.id) if t.state is TaskState.RUNNING]
    failed: dict[str, str] = {}

    async def measure(task: Task) -> TaskStatsView | None:
        try:
            return _view(task, await call.api.cluster.local_tasks.stats(task))
        except DriverFailed as failure:
            # ignore not_running, which only means that the task has just exited
            if failure.code != "not_running":
                failed[task.id] = failure.message
            return None

    found = await asyncio.gather(*(measure(task) for task in sorted(running, key=place_of)))
    tasks = tuple(view for view in found if view is not None)
    return call.json(NodeStatsView(id=node.id, name=node.name, tasks=tasks, failed=failed))


def _past_view(past: PastStats) -> PastStatsView:
    stats = past.stats
    return PastStatsView(
        attempt=past.attempt,
        at_ms=stats.at_ms,
        cpu_seconds=None if stats.cpu_ms is None else stats.cpu_ms / 1000,
        memory_bytes=stats.memory_bytes,
        received_bytes=stats.received_bytes,
        sent_bytes=stats.sent_bytes,
    )


def _view(task: Task, stats: TaskStats) -> TaskStatsView:
    return TaskStatsView(
        id=task.id,
        name=task.name,
        node_id=task.node_id,
        attempt=task.attempt,
        at=rfc3339(stats.at_ms),
        at_ms=stats.at_ms,
        cpu_seconds=None if stats.cpu_ms is None else stats.cpu_ms / 1000,
        memory_bytes=stats.memory_bytes,
        memory_limit_bytes=stats.memory_limit_bytes,
        pids=stats.pids,
        read_bytes=stats.read_bytes,
        written_bytes=stats.written_bytes,
        received_bytes=stats.received_bytes,
        sent_bytes=stats.sent_bytes,
    )
