"""The handler for /v1/jobs/{job}/failures, which collects a job's failed attempts from all nodes.

Each node keeps its own failed attempts, and the state does not record which nodes have any.
"""

from __future__ import annotations

import asyncio
from urllib.parse import quote

import aiohttp
import msgspec

from cube.api import forwarding
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.lookup import find_job, nodes_in_order
from cube.api.render import rfc3339
from cube.api.security.auth import FORWARDED
from cube.asyncutil.timeouts import within
from cube.model.cluster import Job, Node
from cube.model.diagnostics.failures import Failure, least_useful_first
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.views.failures import FailuresView, FailureView

LISTED_MAX = 200
ASKED_AT_ONCE_MAX = 16
ANSWER_S = 10.0  # for each node
ALL_ANSWERS_S = 15.0
SILENT = "the node is not responding"


async def list_failures(call: Call) -> Reply[FailuresView]:
    """List the failed attempts of a job that the nodes keep, oldest first."""
    job = find_job(call.state, call.path("job"))
    call.job = job.name
    if FORWARDED in call.request.headers:
        return call.json(await _local(call, job))
    answers, missing = await ask_nodes(call, job)
    items = [item for answer in answers.values() for item in answer.items]
    items.sort(key=lambda item: (item.at or "", item.attempt))
    useful = sorted(items[:-1], key=lambda item: not item.repeat) + items[-1:]
    listed = {item.id for item in useful[-LISTED_MAX:]}
    return call.json(
        FailuresView(
            job_id=job.id,
            items=tuple(item for item in items if item.id in listed),
            total=sum(answer.total for answer in answers.values()),
            missing={call.state.name_of_node(node_id): why for node_id, why in missing.items()},
        )
    )


async def ask_nodes(
    call: Call, job: Job, since_ms: int = 0
) -> tuple[dict[NodeId, FailuresView], dict[NodeId, str]]:
    """Return the answers of the nodes that have failures, and why other nodes could not be asked.

    Nodes that went down before `since_ms` or before the job was created are ignored.
    """
    answers: dict[NodeId, FailuresView] = {}
    missing: dict[NodeId, str] = {}
    waiting: list[Node] = []
    for node in nodes_in_order(call.state.nodes):
        is_here = node.id == call.api.cluster.node_id()
        if node.status in (NodeStatus.DOWN, NodeStatus.LEFT) and not is_here:
            if node.status_at_ms >= max(since_ms, job.created_at_ms):
                missing[node.id] = "the node is down"
        else:
            missing[node.id] = SILENT
            waiting.append(node)

    async def ask_next() -> None:
        while waiting:
            node = waiting.pop()
            try:
                answer = await _ask(call, job, node)
            except Unavailable as error:
                missing[node.id] = str(error)
                continue
            del missing[node.id]
            # Another job may have taken the name in the meantime.
            if answer.total and answer.job_id == job.id:
                answers[node.id] = answer

    await within(ALL_ANSWERS_S, asyncio.gather(*(ask_next() for _ in range(ASKED_AT_ONCE_MAX))))
    return answers, missing


async def _ask(call: Call, job: Job, node: Node) -> FailuresView:
    """Return one node's failures. May raise Unavailable."""
    if node.id == call.api.cluster.node_id():
        return await _local(call, job)
    path = f"/v1/jobs/{quote(job.name, safe='')}/failures"
    try:
        async with asyncio.timeout(ANSWER_S), forwarding.opened(call, node, path) as upstream:
            if upstream.status == 404:
                return FailuresView(job_id=job.id)
            if upstream.status != 200:
                raise Unavailable(f"the node answered with HTTP status {upstream.status}")
            return msgspec.json.decode(await forwarding.read_short(upstream), type=FailuresView)
    except (TimeoutError, Problem, aiohttp.ClientError, msgspec.DecodeError):
        raise Unavailable(SILENT) from None


async def _local(call: Call, job: Job) -> FailuresView:
    cluster = call.api.cluster
    failures = await cluster.failures.of_job(job.id)
    node = call.state.name_of_node(cluster.node_id())
    items = tuple(_view(one, node) for one in least_useful_first(failures)[-LISTED_MAX:])
    return FailuresView(job_id=job.id, items=items, total=len(failures))


def _view(failure: Failure, node: str) -> FailureView:
    return FailureView(
        id=failure.id,
        task=failure.name,
        task_id=failure.task_id,
        attempt=failure.attempt,
        version=failure.version,
        node=node,
        at=rfc3339(failure.at_ms),
        exit_code=failure.exit_code,
        reason=failure.reason,
        message=failure.message,
        repeat=failure.is_repeat,
    )
