"""Handlers for /v1/deployments, which show and control the rollout of job versions."""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from cube.api import query
from cube.api.bodies import read_empty_body, within
from cube.api.call import Answer, Call, Reply, named
from cube.api.errors import Problem, did_you_mean
from cube.api.going_back import rollback_advice, wait_for_readings
from cube.api.lookup import shown
from cube.api.render import rfc3339
from cube.api.slots import count_everywhere
from cube.model import commands, exposure
from cube.model.cluster import ClusterState, Job
from cube.model.deployment import Deployment, DeploymentAction, deployment_id, parse_deployment_id
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.task import Task
from cube.model.views.answers import Page
from cube.model.views.jobs import DeploymentGroupView, DeploymentView
from cube.scheduler.deployments import deadline_ms, progress_ms

_ACTION_DOCS = {
    DeploymentAction.PROMOTE: "Promote the canaries, and update the remaining tasks.",
    DeploymentAction.PAUSE: "Pause a deployment: no more tasks are replaced.",
    DeploymentAction.RESUME: "Resume a paused deployment.",
    DeploymentAction.FAIL: "Abandon a deployment, and roll it back if its update policy requires that.",
}
_VERSION_DIGITS = 9  # versions are zero-padded so that they sort numerically


class RollBackBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A rollback request. `version` defaults to the last healthy version before the current one."""

    version: Annotated[int | None, within(1)] = None


async def list_deployments(call: Call) -> Reply[Page[DeploymentView]]:
    """List deployments. With `latest=1`, list only each job's newest deployment."""
    state = call.state
    name = call.query.get("job", "")
    first = -1 if query.flag(call.query, "latest") else 0
    rows = [
        (f"{job.name}/{deployment.version:0{_VERSION_DIGITS}}", job, deployment)
        for job in call.api.slots.ordered(state)
        if job.listed and name in ("", job.name)
        for deployment in job.deployments[first:]
    ]
    page, following = query.page_by_name(rows, lambda item: item[0], call.query)

    def answer() -> Reply[Page[DeploymentView]]:
        tasks = {
            job.id: state.tasks_of_job(job.id) for _, job, _ in page
        }  # tasks are looked up once per job, not per version
        views = tuple(
            deployment_view(state, job, deployment, tasks[job.id]) for _, job, deployment in page
        )
        return call.json(Page(views, following, state.index))

    return await call.in_thread(answer)


async def show_deployment(call: Call) -> Reply[DeploymentView]:
    """Show a deployment."""
    job, deployment = find_deployment(call.state, call.path("deployment"))
    if job.deployment and job.deployment.rolls_back:
        await wait_for_readings(call, job.name)
        job, deployment = find_deployment(call.state, call.path("deployment"))
    return await call.in_thread(lambda: call.json(_view(call.state, job, deployment)))


def steer(action: DeploymentAction) -> Answer:
    """Return the handler for POST …/{action}, which responds with the updated deployment."""

    async def answer(call: Call) -> Reply[DeploymentView]:
        reference = call.path("deployment")
        job, deployment = await call.find(find_deployment, reference)
        data = await read_empty_body(call)
        await call.propose(commands.SteerDeployment(job.name, deployment.version, action), data)
        if action is DeploymentAction.FAIL:
            await wait_for_readings(call, job.name)
        job, deployment = find_deployment(call.state, deployment_id(job.name, deployment.version))
        return call.json(_view(call.state, job, deployment))

    return named(answer, f"{action.value}_deployment", _ACTION_DOCS[action])


def find_deployment(state: ClusterState, reference: str) -> tuple[Job, Deployment]:
    """Find a deployment by id (`shop.v7`), or a job's newest deployment by the job's name.

    Raise Problem if there is no such deployment.
    """
    parsed = parse_deployment_id(reference)
    name, version = parsed if parsed is not None else (reference, 0)
    job = state.job_named(name)
    if job is None:
        hint = did_you_mean(name, state.job_names) or "cube deployment ls"
        raise Problem("not_found", f"there is no deployment {shown(reference)}", hint=hint)
    for deployment in reversed(job.deployments):
        if version in (0, deployment.version):
            return job, deployment
    kept_ids = ", ".join(deployment_id(name, deployment.version) for deployment in job.deployments)
    kept_hint = (
        f"available: {kept_ids}" if kept_ids else f"{job.spec.type.value} jobs have no deployments"
    )
    raise Problem("not_found", f"there is no deployment {shown(reference)}", hint=kept_hint)


def _view(state: ClusterState, job: Job, deployment: Deployment) -> DeploymentView:
    return deployment_view(state, job, deployment, state.tasks_of_job(job.id))


def deployment_view(
    state: ClusterState, job: Job, deployment: Deployment, tasks: Sequence[Task]
) -> DeploymentView:
    """Return the deployment's current progress, computed from all of the job's `tasks`."""
    spec = job.spec_of(deployment.version)
    is_newest = deployment.version == job.version
    by_group: dict[str, list[Task]] = {}
    for task in tasks:
        if job.same_container(task.group, task.version, deployment.version):
            by_group.setdefault(task.group, []).append(task)
    groups: dict[str, DeploymentGroupView] = {}
    awaits = False
    for name, group in sorted(({} if spec is None else spec.groups).items()):
        is_gated = is_newest and deployment.is_open and job.is_gated(name)
        count = group.count
        canaries = group.canaries
        if spec is not None and spec.is_everywhere(group):
            count = count_everywhere(
                state, job, group, [task for task in tasks if task.group == name]
            )
            canaries = min(count, canaries)
        view = _group_view(by_group.get(name, ()), count, canaries, is_gated)
        groups[name] = view
        awaits = awaits or (is_gated and view.healthy >= canaries)
    due_ms = None
    if is_newest and not awaits:
        due_ms = deadline_ms(job, progress_ms(state, job, tasks), tasks)
    message = ": ".join(part for part in (deployment.cause, deployment.message) if part)
    return DeploymentView(
        id=deployment_id(job.name, deployment.version),
        job=job.name,
        from_version=deployment.from_version or None,
        version=deployment.version,
        status=deployment.status.value,
        groups=groups,
        deadline_at=rfc3339(due_ms),
        message="; ".join((message, *_reopened(state, job, deployment))),
        created_at=rfc3339(deployment.created_at_ms),
        replaces=deployment.replaces,
        rolls_back=deployment.rolls_back or None,
        resumes=deployment.resumes,
        awaits_promotion=awaits,
        data_advice=_data_advice(state, job, deployment),
        falls_back_to=_falls_back_to(job, deployment),
    )


def _falls_back_to(job: Job, deployment: Deployment) -> int | None:
    base = job.entry_of(deployment.from_version) if deployment.may_go_back else None
    return base.version if base and base.stable else None


def _data_advice(state: ClusterState, job: Job, deployment: Deployment) -> str:
    """Offer to take the data back, if the deployment is or has caused the current rollback."""
    newest = job.deployment
    if newest is None or not newest.rolls_back:
        return ""
    if deployment.version not in (newest.version, newest.rolls_back):
        return ""
    return rollback_advice(state, job, newest.from_version)


def _reopened(state: ClusterState, job: Job, failed: Deployment) -> list[str]:
    """Describe what the automatic rollback of a deployment has made public again."""
    if not any(other.rolls_back == failed.version for other in job.deployments):
        return []
    old, new = job.spec_of(failed.version), job.spec_of(failed.from_version)
    found = exposure.notices(old, new, job.spelling) if old and new else []
    return [f"the rollback changes {notice}" for notice in found]


def _group_view(
    tasks: Sequence[Task], count: int, canaries: int, is_gated: bool
) -> DeploymentGroupView:
    """Summarise a group's progress from the `tasks` that belong to the deployed version."""
    live = [task for task in tasks if task.live]
    healthy = {task.slot for task in live if task.serving}
    unhealthy = {task.slot for task in live if task.shown_health is Health.UNHEALTHY}
    unhealthy |= {
        task.slot
        for task in tasks
        if task.state is TaskState.FAILED and task.desired is Desired.RUN
    }
    return DeploymentGroupView(
        desired=count,
        placed=len({task.slot for task in live}),
        healthy=len(healthy),
        unhealthy=len(unhealthy - healthy),
        canaries=canaries,
        promoted=not is_gated,
    )
