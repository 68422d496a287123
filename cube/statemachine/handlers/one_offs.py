"""Start, stop and delete one-off commands. See cube.model.one_offs."""

from collections.abc import Callable

import msgspec

from cube.data.deploys.image_choice import pins
from cube.data.protection.project_leases import starts_with_project_lease
from cube.data.volumes.one_offs import blocking_operation, one_off_spec, tool_volumes, with_tool
from cube.model import commands as c
from cube.model.cluster import Job, JobVersion, Node, OneOff
from cube.model.ids import NodeId, TaskId
from cube.model.job import GroupSpec, JobSpec
from cube.model.lifecycle import Desired, NodeStatus, TaskState
from cube.model.network.ingress import INGRESS_JOB
from cube.model.one_offs import (
    APP_STOP_TIMEOUT_MS_MAX,
    ONE_OFFS_ACTIVE_MAX,
    ONE_OFFS_KEPT,
    one_off_id,
    one_offs_of,
)
from cube.model.outcome import Outcome, Rejected, RejectReason, RunStarted
from cube.model.reasons import StopReason
from cube.model.storage.volumes import Volume, volumes_of
from cube.model.task import HistoryEntry, Task
from cube.model.token_traces import one_offs_by_token
from cube.model.units import DURATION_MS_MAX
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import removals, stored
from cube.statemachine.handlers.apps import actor_app, check_spec
from cube.statemachine.handlers.task_addresses import task_number
from cube.statemachine.handlers.tasks import set_desired
from cube.statemachine.handlers.volumes import (
    assign_to_node,
    foreign_data,
    is_on_other_node,
    retire,
    sticky,
)


def start(draft: Draft, body: c.StartOneOff) -> Outcome:
    """Create a one-off from the job's newest version, and place its task."""
    job = draft.job_named(body.job)
    node = draft.node(body.node_id)
    if job is not None and body.tool is not None:
        if rejection := _check_tool(draft, job, body.tool, body.group):
            return rejection
        job = with_tool(job, body.tool)
    group = None if job is None else job.spec.groups.get(body.group)
    if job is None or group is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no group {body.job}/{body.group}")
    if node is None or node.status is not NodeStatus.READY:
        name = draft.base.name_of_node(body.node_id)
        return Rejected(RejectReason.REFUSED, f"node {name} is not ready")
    if body.slot < 0 or draft.task(body.task_id) is not None:
        return Rejected(RejectReason.INVALID, "the slot or the task id is invalid")
    if not 0 <= body.time_limit_ms <= DURATION_MS_MAX:
        return Rejected(RejectReason.INVALID, "the time limit is out of range")
    if job.name == INGRESS_JOB:  # its tasks receive the private keys of all sites
        return Rejected(RejectReason.REFUSED, "the site proxy cannot run one-off commands")
    stop_ms = APP_STOP_TIMEOUT_MS_MAX if actor_app(draft) else DURATION_MS_MAX
    spec = one_off_spec(
        job.spec, body.group, body.command, body.entrypoint, body.time_limit_ms, stop_ms
    )
    refusal = stored.refusal(draft, spec) or _take_volumes(draft, job, group, body)
    if refusal := refusal or _make_room(draft, job):
        return refusal
    newest = job.versions[-1]
    if body.tool is not None:
        pinned = pins(
            draft.repositories, c.SubmitJob(spec, job.id, same_images=tuple(newest.digests)), newest
        )
        newest = msgspec.structs.replace(
            newest, digests=newest.digests | pinned, pinned=tuple(pinned)
        )
    version = JobVersion(
        job.version,
        spec,
        draft.now_ms,
        draft.actor,
        uses=stored.uses_of(draft, spec),
        digests=newest.digests,
        pinned=newest.pinned,
        platforms=newest.platforms,
        format=newest.format,
        checkout=newest.checkout,
    )
    child = _add(draft, body, job, (version,), OneOff(body.is_attached))
    return RunStarted(child.id, child.name, child.run)


def _check_tool(draft: Draft, job: Job, tool: JobSpec, name: str) -> Rejected | None:
    """Reject a tool that the job could not be deployed with."""
    if tool.name != job.name or list(tool.groups) != [name] or name in job.spec.groups:
        return Rejected(RejectReason.CONFLICT, f"{job.name} has a group {name} by now; try again")
    spec = with_tool(job, tool).spec
    forbidden = check_spec(draft, spec) if draft.apps else None
    return forbidden or foreign_data(draft, spec, job.spelling)


def place_run(draft: Draft, job: Job, child: Job, node_id: NodeId, task_id: TaskId) -> bool:
    """Store the run of a group with a schedule, and place its task. Return False if it must wait."""
    name = child.scheduled_group
    body = c.StartOneOff(job=job.name, group=name, slot=0, node_id=node_id, task_id=task_id)
    node = draft.node(node_id)
    if node is None or node.status is not NodeStatus.READY or draft.task(task_id) is not None:
        return False
    if _take_volumes(draft, job, job.spec.groups[name], body, minds_backups=False):
        return False
    draft.put_job(child, "")
    _place(draft, child, node, body)
    return True


def start_standby(
    draft: Draft,
    body: c.StartOneOff,
    job: Job,
    entry: JobVersion,
    spec: JobSpec,
    volume: str,
    waiting: JobVersion | None = None,
) -> None:
    """Place the task of a streaming standby. It mounts the Docker volume `volume`.

    The tasks of a major upgrade are placed in the same way, with the version that is `waiting`.
    """
    uses = {key: entry.uses[key] for key in stored.uses_of(draft, spec) if key in entry.uses}
    version = msgspec.structs.replace(entry, spec=spec, actor=draft.actor, uses=uses)
    versions = (version,) if waiting is None else (waiting, version)
    _add(draft, body, job, versions, OneOff(is_attached=False, standby_volume=volume))


def _add(
    draft: Draft, body: c.StartOneOff, job: Job, versions: tuple[JobVersion, ...], mark: OneOff
) -> Job:
    child = Job(
        id=one_off_id(job.id, draft.index),
        name=job.name,
        versions=versions,
        created_at_ms=draft.now_ms,
        parent=job.id,
        run=draft.index,  # never reused, so a name cannot come to mean a later command
        one_off=mark,
    )
    draft.put_job(child, "")
    _place(draft, child, draft.base.nodes[body.node_id], body)
    return child


def _take_volumes(
    draft: Draft, job: Job, group: GroupSpec, body: c.StartOneOff, *, minds_backups: bool = True
) -> Rejected | None:
    """Record the slot's new volumes on the node, or return why the volumes cannot be used there."""
    records = () if body.tool else sticky(job, body.group, group, body.slot)
    existing = tool_volumes(draft.base, job, body.group) if body.tool else ()
    is_apart = any(volume.node_id != body.node_id for volume in existing)
    if is_apart or is_on_other_node(draft, job, records, body.node_id):
        return Rejected(RejectReason.REFUSED, "the group's volumes are on another node")
    if why := blocking_operation(
        draft.base, job, body.group, body.slot, body.node_id, minds_backups=minds_backups
    ):
        return Rejected(RejectReason.REFUSED, f"{why}; try again when it has finished")
    assign_to_node(draft, job, records, body.node_id)
    new = set(volumes_of(group) if body.tool else ()) - {volume.name for volume in existing}
    for name in sorted(new):
        record = Volume(
            name=name,
            node_id=body.node_id,
            job_id=job.id,
            job=job.name,
            group=body.group,
            slot=0,
            created_at_ms=draft.now_ms,
        )
        retire(draft, [record])
    return None


def _make_room(draft: Draft, job: Job) -> Rejected | None:
    """Delete the oldest finished one-offs, or return a rejection if too many are running."""
    children = one_offs_of(draft.base.jobs.values(), job.id)
    known = [one for one in children if not (one.one_off and one.one_off.standby_volume)]
    finished = [one for one in known if all(task.ended for task in draft.tasks_of_job(one.id))]
    if len(known) - len(finished) >= ONE_OFFS_ACTIVE_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"{job.name} has reached the limit of {ONE_OFFS_ACTIVE_MAX} running one-off commands; "
            f"see `cube ps {job.name}`",
        )
    for one in finished[:-ONE_OFFS_KEPT]:
        removals.forget_run(draft, one.id)
    return None


def _place(draft: Draft, child: Job, node: Node, body: c.StartOneOff) -> None:
    """Add the one-off's task.

    It reserves no resources, because it must be able to run next to a database that fills its node.
    """
    group = child.spec.groups[body.group]
    task = Task(
        id=body.task_id,
        job_id=child.id,
        job=child.name,
        group=body.group,
        slot=body.slot,
        version=child.version,
        node_id=node.id,
        address=node.facts.advertise,
        driver=group.driver,
        number=task_number(draft, node, group, 0),
        created_at_ms=draft.now_ms,
        fence=draft.index,
        state_at_ms=draft.now_ms,
        history=(HistoryEntry(TaskState.SCHEDULED, draft.now_ms, 1),),
        one_off=child.run,
        is_standby=bool(child.one_off and child.one_off.standby_volume),
        is_upgrade=len(child.versions) > 1,
    )
    parent = draft.job(child.parent)
    if (
        parent
        and not task.is_standby
        and starts_with_project_lease(draft.base, parent, body.group, group)
    ):
        task = msgspec.structs.replace(task, has_project_lease=True, lease_index=draft.index)
    draft.hold(task, draft.reserved(node.id))
    draft.add_tasks(child.id, [task])


def stop_all(draft: Draft, job: Job) -> bool:
    """Stop the job's one-offs, and return True if any was running."""
    children = one_offs_of(draft.base.jobs.values(), job.id)
    tasks = [task for child in children for task in draft.tasks_of_job(child.id)]
    return any([set_desired(draft, task, Desired.STOP, StopReason.JOB_STOPPED) for task in tasks])


def stop_for_tokens(draft: Draft, is_removed: Callable[[str], bool]) -> bool:
    """Stop the one-offs that the removed tokens started, and return True if any was running."""
    ids = [task.id for token_id, task in one_offs_by_token(draft.base) if is_removed(token_id)]
    # An earlier step of the same entry may have changed or dropped a task. Sort, because all nodes
    # must emit the events in the same order.
    tasks = filter(None, map(draft.task, sorted(ids)))
    return any([set_desired(draft, task, Desired.STOP, StopReason.TASK_STOPPED) for task in tasks])


def forget_all(draft: Draft, job: Job) -> None:
    """Delete the one-offs of a deleted job."""
    for child in one_offs_of(draft.base.jobs.values(), job.id):
        removals.forget_run(draft, child.id)
