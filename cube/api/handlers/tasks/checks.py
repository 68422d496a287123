"""Render a task's health checks with their latest results. Only the task's node has these results."""

import asyncio

import aiohttp
import msgspec

from cube.api import forwarding
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.render import rfc3339
from cube.api.security.auth import FORWARDED
from cube.api.slots import Unplaced
from cube.model.cluster import Node
from cube.model.diagnostics.checks import describe_check, target_of
from cube.model.job import CheckSpec, GroupSpec
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.listening import awaited_ports
from cube.model.reasons import IMAGE_CHECK
from cube.model.task import Task
from cube.model.views.tasks import CheckView

# Wait only briefly for check results, because the task's node may have just died.
REMOTE_TIMEOUT_S = 1.0


class _RemoteChecks(msgspec.Struct, frozen=True):
    """The fields that are needed from another node's task response."""

    checks: tuple[CheckView, ...] = ()


async def check_views(call: Call, row: Task | Unplaced) -> tuple[CheckView, ...]:
    """Return a view of every health check that is defined for the task's group."""
    if isinstance(row, Unplaced):
        group = row.job.spec.groups[row.group]
        return tuple(_view(check, _planned_port(group, check)) for check in group.checks)
    found = call.state.group_of(row)
    if found is None:
        return ()
    views = tuple(_view(check, _port(row, check)) for check in found.checks)
    if row.state is not TaskState.RUNNING:
        return views
    if not views:
        may_wait = found.docker.post_start or awaited_ports(call.state, row)
        return () if may_wait and row.health is Health.UNKNOWN else _image_check_views(row)
    if row.node_id == call.api.cluster.node_id():
        return tuple(_with_last_result(call, row, view) for view in views)
    # The request was forwarded here, but the task has since moved. Do not forward the request a
    # second time.
    if FORWARDED in call.request.headers:
        return views
    node = call.state.nodes.get(row.node_id)
    if node is None:
        return views
    remote_views = await _fetch_checks(call, row, node)
    if remote_views is None:
        silence = f"node {node.name} is not responding"
        return tuple(msgspec.structs.replace(view, answer=silence) for view in views)
    # The other node answered this node, not the caller, who may not be allowed to see the targets.
    targets = {view.name: view.target for view in views}
    known = (view for view in remote_views if view.name in targets)
    return (
        tuple(msgspec.structs.replace(view, target=targets[view.name]) for view in known) or views
    )


def _view(check: CheckSpec, target: int) -> CheckView:
    return CheckView(
        name=check.name,
        type=check.type.value,
        target=describe_check(check, target),
        every=check.interval_ms / 1000,
    )


def _port(task: Task, check: CheckSpec) -> int:
    return next((target_of(port, task.driver) for port in task.ports if port.name == check.port), 0)


def _planned_port(group: GroupSpec, check: CheckSpec) -> int:
    port = group.ports.get(check.port)
    return 0 if port is None else port.target


def _with_last_result(call: Call, task: Task, view: CheckView) -> CheckView:
    answer = call.api.cluster.local_tasks.last_answer(task, view.name)
    if answer is None:
        return view
    return msgspec.structs.replace(
        view, passing=answer.is_healthy, answer=answer.message, at=rfc3339(answer.at_ms)
    )


def _image_check_views(task: Task) -> tuple[CheckView, ...]:
    """Return views for the image's HEALTHCHECK. The engine runs that check, and the state holds its
    result.
    """
    if task.health is Health.NONE:
        return ()
    passing = None if task.health is Health.UNKNOWN else task.health is Health.HEALTHY
    answer = task.message if passing is False else ""
    view = CheckView(
        name=IMAGE_CHECK,
        type="image",
        target="the image's HEALTHCHECK",
        passing=passing,
        answer=answer,
    )
    return (view,)


async def _fetch_checks(call: Call, task: Task, node: Node) -> tuple[CheckView, ...] | None:
    """Fetch the check results from the task's node, or return None if it does not respond."""
    if node.status is not NodeStatus.READY:
        return None
    try:
        async with (
            asyncio.timeout(REMOTE_TIMEOUT_S),
            forwarding.opened(call, node, f"/v1/tasks/{task.id}") as upstream,
        ):
            if upstream.status != 200:
                return None
            body = await forwarding.read_short(upstream)
        return msgspec.json.decode(body, type=_RemoteChecks).checks
    except Problem, aiohttp.ClientError, TimeoutError, msgspec.MsgspecError:
        return None
