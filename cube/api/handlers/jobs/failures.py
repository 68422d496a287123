"""The handler for /v1/jobs/{job}/failures, which collects a job's failed attempts from all nodes.

Each node keeps its own failed attempts, and the state does not record which nodes have any.
"""

from urllib.parse import quote

from cube.api.call import Call, Reply
from cube.api.fan_out import ask_every_node
from cube.api.lookup import find_job
from cube.api.render import rfc3339
from cube.api.security.auth import FORWARDED
from cube.model.cluster import Job
from cube.model.diagnostics.failures import Failure, least_useful_first
from cube.model.ids import NodeId
from cube.model.views.failures import FailuresView, FailureView

LISTED_MAX = 200
ANSWER_S = 10.0  # for each node


async def list_failures(call: Call) -> Reply[FailuresView]:
    """List a job's failed attempts that are still stored on the nodes, oldest first."""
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
    answers, missing = await ask_every_node(
        call,
        f"/v1/jobs/{quote(job.name, safe='')}/failures",
        FailuresView,
        lambda: _local(call, job),
        since_ms=max(since_ms, job.created_at_ms),
        timeout_s=ANSWER_S,
    )
    # Another job may have taken the name in the meantime.
    return {id_: one for id_, one in answers.items() if one.total and one.job_id == job.id}, missing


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
