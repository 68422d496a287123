"""Ask a job's nodes which of its tasks the egress rules have refused, for `cube why`."""

import asyncio
import contextlib

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.forwarding import read_from
from cube.api.render import explanation_view
from cube.asyncutil.timeouts import within
from cube.model.cluster import Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.ids import NodeId
from cube.model.job import DriverName
from cube.model.network.egress import Refused
from cube.model.security.apps import NameKind, owner_of
from cube.model.task import Task
from cube.model.views.why import ExplanationView, WhyView

ASKS_MAX = 16  # nodes that are asked at the same time
ASK_TIMEOUT_S = 3.0  # for all nodes together

_DESTINATIONS = {
    Refused.METADATA: "the cloud's metadata or another link-local address",
    Refused.AGENTS: "a node's Raft or gossip port",
}


async def refusals(call: Call, job: Job) -> list[ExplanationView]:
    """Return the job's refusals on all nodes that answer in time."""
    found: dict[NodeId, list[ExplanationView]] = {}
    cluster = call.api.cluster
    turns = asyncio.Semaphore(ASKS_MAX)

    async def ask(node_id: NodeId) -> None:
        if node_id == cluster.node_id():
            found[node_id] = await refusals_here(call, job)
        elif node_id in alive and (node := call.state.nodes.get(node_id)):
            path = f"/v1/jobs/{job.name}/why"
            query = {"only_refusals": "1"}
            with contextlib.suppress(Problem):
                async with turns:
                    view = await read_from(call, node, path, WhyView, ASK_TIMEOUT_S, query)
                found[node_id] = list(view.explanations)

    alive = {member.node_id for member in cluster.members() if member.state == "alive"}
    nodes = {task.node_id for task in _containers(call, job)}
    await within(ASK_TIMEOUT_S, asyncio.gather(*map(ask, nodes)))
    return [view for node_id in sorted(found) for view in found[node_id]]


async def refusals_here(call: Call, job: Job) -> list[ExplanationView]:
    """Return the job's refusals on this node, one for each group and kind of destination."""
    node_id = call.api.cluster.node_id()
    tasks = {task.id: task for task in _containers(call, job) if task.node_id == node_id}
    slots: dict[tuple[str, Refused], set[int]] = {}
    for task_id, refused in (
        await call.api.cluster.local_tasks.refusals(list(tasks)) if tasks else ()
    ):
        task = tasks[task_id]
        group = job.spec.groups.get(task.group)
        if refused is Refused.METADATA and group is not None and group.docker.metadata:
            continue  # a newer version has solved the problem
        slots.setdefault((task.group, refused), set()).update(() if task.one_off else [task.slot])
    where = call.state.name_of_node(node_id)
    return [
        explanation_view(
            Explanation(
                job.name,
                group,
                tuple(sorted(numbers)),
                ExplanationKind.REFUSED,
                f"Cube refused a connection to {_DESTINATIONS[refused]} on {where} in the last hour",
                suggestions=_hints(call, job, group) if refused is Refused.METADATA else (),
            )
        )
        for (group, refused), numbers in sorted(slots.items())
    ]


def _hints(call: Call, job: Job, group: str) -> tuple[str, ...]:
    setting = job.spelling.setting("docker.metadata", "true", group)
    hint = f'if {group} needs it, set {setting}, and [drivers.docker] allow = ["metadata"] on its nodes'
    app = owner_of(call.state.apps, NameKind.JOB.of(job.name))
    return (hint, f"cube app grant {app} allow=metadata") if app else (hint,)


def _containers(call: Call, job: Job) -> list[Task]:
    """Return the containers of the job, including its cron runs and one-off tasks."""
    family = [one.id for one in call.state.jobs.values() if job.id in (one.id, one.parent)]
    tasks = [task for job_id in family for task in call.state.tasks_of_job(job_id)]
    return [task for task in tasks if task.driver == DriverName.DOCKER]
