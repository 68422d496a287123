"""Evaluate `depends_on`, which delays a group's new containers until its dependencies are ready.

Within a job, a condition is about the newest version, so a task that is yet to be replaced does not
meet it. As under Docker Compose, an unchanged dependency passes on the wait for a changed one.
"""

from collections.abc import Collection, Sequence

from cube.data.deploys.database_accounts import unset_password
from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId
from cube.model.job import GroupSpec, JobSpec, JobType
from cube.model.lifecycle import Health
from cube.model.network.service_names import NoAddress, split
from cube.model.parsing.tree_reader import NAME_HINTS_MAX, closest_name, join
from cube.model.reasons import StopReason
from cube.model.spelling import Spelling
from cube.model.task import Task
from cube.model.task_ids import JobTaskIds
from cube.scheduler import filters
from cube.scheduler.completions import completed_by_itself, has_run_once, up_to_date
from cube.scheduler.failures import FAILED_STATES, status_message
from cube.scheduler.ports import WARNINGS_MAX

CACHED_JOBS_MAX = 16  # number of jobs whose tasks are cached by group


def unmet(
    state: ClusterState, job: Job, group: GroupSpec, *, is_any_version: bool = False
) -> list[tuple[str, str]]:
    """Return (dependency, current status) for each unmet dependency, in job file order.

    A service's older tasks count too if `is_any_version`, or while the deployment is on hold.
    """
    is_any_version |= job.deployment is not None and job.deployment.holds
    problems = (
        (name, _problem(state, job, group, name, is_any_version=is_any_version))
        for name in group.depends_on
    )
    found = [(name, problem) for name, problem in problems if problem is not None]
    if group.one_shot and not found:
        found = _unmet_behind_one_shots(state, job, group)
    return found if found or is_any_version else unmet_changes(state, job, group)


def _unmet_behind_one_shots(
    state: ClusterState, job: Job, group: GroupSpec
) -> list[tuple[str, str]]:
    """Return the unmet conditions of the completed one-shot groups that the group depends on.

    A group that runs again without them, as after a restore, still needs their database.
    """
    groups = job.spec.groups
    names = list(group.depends_on)
    for name in names:  # the list grows meanwhile
        passed = groups.get(_local_group_name(job.spec, name))
        if passed is None or not passed.one_shot:
            continue
        for entry in passed.depends_on:
            if problem := _problem(state, job, passed, entry, is_any_version=True):
                return [(entry, problem)]
            if entry not in names:
                names.append(entry)
    return []


def unmet_changes(state: ClusterState, job: Job, group: GroupSpec) -> list[tuple[str, str]]:
    """Return the group's unmet conditions, direct or not, on groups that are being deployed."""
    deployment = job.deployment
    if deployment is None or not deployment.is_open:
        return []
    groups = job.spec.groups
    found: dict[str, str] = {}
    dependents = [group]
    seen: set[str] = set()
    for dependent in dependents:  # the list grows meanwhile
        for entry in dependent.depends_on:
            name = _local_group_name(job.spec, entry)
            if name not in groups:
                continue
            is_kept = any(
                task.live
                and task.created_at_ms < deployment.created_at_ms
                and up_to_date(job, task)
                for task in _tasks.of(state, job, name)
            )
            if not is_kept and (problem := _problem(state, job, dependent, entry)):
                found.setdefault(entry, problem)
            if name not in seen:
                seen.add(name)
                dependents.append(groups[name])
    return list(found.items())


def awaits_own_job(state: ClusterState, job: Job, group: GroupSpec) -> bool:
    """Return True if the group has an unmet dependency within its job."""
    return any(_local_group_name(job.spec, name) for name, _ in unmet(state, job, group))


def ready_at_ms(state: ClusterState, job: Job, group: GroupSpec) -> int | None:
    """Return when the last of the group's dependencies in other jobs became ready.

    Return None if any of them is not ready yet.
    """
    latest_ms = 0
    for name in group.depends_on:
        job_name, slash, group_name = name.rpartition("/")
        other = state.job_named(job_name) if slash and job_name != job.name else None
        if slash and job_name != job.name and _problem(state, job, group, name) is not None:
            return None
        for task in () if other is None else _tasks.of(state, other, group_name):
            if task.live and task.is_up:
                latest_ms = max(latest_ms, task.serving_since_ms)
            elif name in group.depends_on_started:
                latest_ms = max(latest_ms, task.created_at_ms)
            elif completed_by_itself(task):
                latest_ms = max(latest_ms, task.finished_at_ms)
    return latest_ms


def missing_services(state: ClusterState, job: Job, group: GroupSpec) -> list[tuple[str, str]]:
    """Return a (service, problem) pair for each referenced service that has no address.

    The services are those named in the group's environment.
    """
    missing = []
    for text in dict.fromkeys(group.env_services.values()):
        service = state.service_named(text, job.name)
        if isinstance(service, NoAddress):
            missing.append((text, service.text))
    return missing


class _TasksByGroup:
    """A cache of tasks by group for recently queried jobs.

    An entry is valid until one of the job's tasks changes. The cache matters because a job may wait
    for every group of another job that has ten thousand tasks.
    """

    def __init__(self) -> None:
        self._cache: dict[JobId, tuple[JobTaskIds, dict[str, list[Task]]]] = {}

    def of(self, state: ClusterState, job: Job, group: str) -> list[Task]:
        ids = state.ids_of_job(job.id)
        known = self._cache.get(job.id)
        if known is None or known[0] is not ids:
            found: dict[str, list[Task]] = {}
            for task in state.tasks_of_job(job.id):
                found.setdefault(task.group, []).append(task)
            if len(self._cache) >= CACHED_JOBS_MAX:
                self._cache.clear()
            known = self._cache[job.id] = (ids, found)
        return known[1].get(group, [])


_tasks = _TasksByGroup()


def _problem(
    state: ClusterState, job: Job, dependent: GroupSpec, name: str, *, is_any_version: bool = False
) -> str | None:
    job_name, slash, group_name = name.rpartition("/")
    other = state.job_named(job_name) if slash and job_name != job.name else job
    if other is None or other.deleted:
        return f"there is no job {job_name}"
    spec = other.spec.groups.get(group_name)
    if spec is None:
        return f"job {other.name} has no group {group_name}"
    if other.stopped:
        return f"job {other.name} is stopped"
    tasks = _tasks.of(state, other, group_name)
    counted = tasks
    if other is job and not is_any_version:
        counted = [task for task in tasks if up_to_date(job, task)]
    if not spec.one_shot:  # its earlier runs may make another unnecessary
        tasks = counted
    for task in tasks if other.id in state.volumes else ():
        if task.live and task.is_up and (why := unset_password(state, task)):
            return why
    if name in dependent.depends_on_started and other.spec.type is not JobType.CRON:
        is_done = spec.one_shot and bool(_completed(other, spec, tasks))
        if not spec.count or is_done or any(_has_started(task, spec) for task in counted):
            return None
        return "not started yet" + _last_failure(other, tasks, job)
    if other.spec.is_everywhere(spec):
        return _everywhere_problem(state, other, spec, tasks)
    match JobType.BATCH if spec.one_shot else other.spec.type:
        case JobType.CRON:
            return f"job {other.name} is a cron job and is never healthy"
        case JobType.BATCH:
            done = {task.slot for task in _completed(other, spec, tasks)}
            shortfall = _shortfall("completed", sum(slot < spec.count for slot in done), spec.count)
            return shortfall and shortfall + _last_failure(other, tasks, job)
        case JobType.SERVICE | JobType.SYSTEM:
            slots = {task.slot for task in tasks if task.live and task.is_up}
            # The tasks that an autoscaled group has added may be starting or have no room.
            needed = spec.autoscale.min if spec.autoscale else spec.count
            healthy = min(needed, sum(slot < spec.count for slot in slots))
            shortfall = _shortfall("healthy", healthy, needed)
            return shortfall and shortfall + _last_failure(other, tasks, job)


def _has_started(task: Task, group: GroupSpec) -> bool:
    # As in Docker Compose, the hooks are part of the start. The health is unknown until they end.
    if group.docker.post_start and not task.ended and task.health is Health.UNKNOWN:
        return False
    # A task that exits at once is never reported as running, so it has no start time.
    return bool(task.started_at_ms) or task.exit_code is not None or task.attempt > 1


def _completed(job: Job, group: GroupSpec, tasks: list[Task]) -> list[Task]:
    """Return the ended tasks of the slots that need not run again for the newest version."""
    if not group.one_shot:
        return [task for task in tasks if completed_by_itself(task) and up_to_date(job, task)]
    by_slot: dict[int, list[Task]] = {}
    for task in tasks:
        by_slot.setdefault(task.slot, []).append(task)
    done = (own for own in by_slot.values() if has_run_once(job, own))
    return [task for own in done for task in own if task.ended]


def _last_failure(job: Job, tasks: list[Task], dependent: Job) -> str:
    """Describe the newest task's failure, or return "" if it has not failed.

    Example: ` (shop.db.0 failed: exited with code 1)`. The cause is omitted within one job,
    because the failed group has an explanation of its own.
    """
    newest = max(tasks, key=lambda task: (task.created_at_ms, task.id), default=None)
    if newest is None or newest.state not in FAILED_STATES or not up_to_date(job, newest):
        return ""
    cause = "" if job.id == dependent.id else f": {status_message(newest)}"
    return f" ({newest.name} {newest.state}{cause})"


def _everywhere_problem(
    state: ClusterState, job: Job, spec: GroupSpec, tasks: list[Task]
) -> str | None:
    """Return why a group that runs on every node is not ready, or None if it is ready.

    To be ready, all of the group's live tasks must be healthy. A one-shot group must have completed
    on every suitable node that accepts tasks.
    """
    live = [task for task in tasks if task.live]
    if not spec.one_shot:
        if not live:
            return "none of its tasks is running yet"
        return _shortfall("healthy", sum(task.is_up for task in live), len(live))
    suitable = filters.nodes_of_everywhere(state, job, spec, tasks)
    wanted = {node.id for node in suitable if node.accepts_tasks}
    done = {task.node_id for task in _completed(job, spec, tasks)}
    if not wanted:
        return "no node can run it yet"
    return _shortfall("completed", len(wanted & done), len(wanted))


def blocked_groups(spec: JobSpec, given_up: Collection[str]) -> set[str]:
    """Return a batch job's groups that depend, directly or indirectly, on a group in `given_up`.

    If such a dependent group has not started yet, it never will.
    """
    blocked: set[str] = set()
    while True:
        stuck = blocked.union(given_up)
        more = {
            name
            for name, group in spec.groups.items()
            if name not in stuck
            and any(
                _local_group_name(spec, dependency)
                # A group that gave up may have started, but one that is blocked never will.
                in (blocked if dependency in group.depends_on_started else stuck)
                for dependency in group.depends_on
            )
        }
        if not more:
            return blocked
        blocked |= more


def _local_group_name(spec: JobSpec, dependency: str) -> str:
    """Return the name of the group that a dependency refers to, or "" if it is in another job."""
    job_name, slash, group_name = dependency.rpartition("/")
    return group_name if not slash or job_name == spec.name else ""


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return a `path: message` warning for each dependency on another job that cannot be met now.

    This is not an error, because the dependency may be deployed later. `cube why` shows which
    groups are waiting.
    """
    messages: list[str] = []
    for name, group in spec.groups.items():
        for dependency in group.depends_on:
            job_name, slash, group_name = dependency.rpartition("/")
            if slash and job_name != spec.name:
                problem = _missing(
                    state, job_name, group_name, names_near=len(messages) < NAME_HINTS_MAX
                )
                if problem:
                    messages.append(f"{spelling.group(name, 'depends_on')}: {problem}")
            if len(messages) == WARNINGS_MAX:
                return messages
        for variable, text in group.env_services.items():
            if split(text, spec.name)[0] == spec.name:
                continue
            service = state.service_named(text, spec.name)
            if isinstance(service, NoAddress):
                path = join(spelling.group(name, "env"), variable)
                messages.append(f"{path}: {service.text} yet; the tasks wait until it is available")
            if len(messages) == WARNINGS_MAX:
                return messages
    return messages


def _missing(state: ClusterState, job_name: str, group_name: str, *, names_near: bool) -> str:
    other = state.job_named(job_name)
    if other is None:
        return f"there is no job {job_name} yet; the tasks wait for it to be created"
    if group_name not in other.spec.groups:
        near = closest_name(group_name, other.spec.groups) if names_near else ""
        suggestion = f" (did you mean `{job_name}/{near}`?)" if near else ""
        return f"job {job_name} has no group {group_name}{suggestion}; the tasks wait for it to be added"
    if other.spec.type is JobType.CRON:
        return f"job {job_name} is a cron job and is never healthy, so the tasks will never start"
    if other.stopped:
        return f"job {job_name} is stopped; the tasks wait until it is started"
    return ""


def _shortfall(label: str, actual: int, want: int) -> str | None:
    return None if actual >= want else f"{actual} of {want} {label}"


def has_passed(job: Job, tasks: Sequence[Task], *, has_base: bool) -> bool:
    """Return True if a group's empty slots only replace tasks, so that `depends_on` does not apply.

    `has_base` is True if the slots get the stable version for as long as the newest must wait.
    """
    stopped = (task.fence for task in tasks if task.stop_reason is StopReason.JOB_STOPPED)
    since = max(stopped, default=-1)
    started = (task for task in tasks if task.fence > since and (task.live or task.started_at_ms))
    newest = max(started, key=lambda task: task.fence, default=None)
    if newest is None:
        return False
    return has_base or up_to_date(job, newest) or newest.stop_reason is StopReason.UPDATE
