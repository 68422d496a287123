"""Helpers that describe the state of tasks and jobs for commands that list or wait for them."""

from collections.abc import Mapping, Sequence
from typing import Any

from cube.cli.exits import USAGE, CommandError, clean
from cube.model.diagnostics.explain import ExplanationKind
from cube.model.images.repository import short
from cube.model.reasons import TaskReason
from cube.model.spelling import Spelling
from cube.model.units import plural, whole_number
from cube.model.views.jobs import DeploymentView, JobView
from cube.model.views.tasks import TaskView

ENDED = ("completed", "failed", "rejected", "lost")
_RESTARTING = "restarting after each exit with code 0"
_MAKING_PROGRESS = (ExplanationKind.FAILING, ExplanationKind.WAITING)


def serves(task: TaskView) -> bool:
    return task.state == "running" and task.health in (None, "healthy")


def wants_task(job: JobView, name: str) -> bool:
    """Return True if the job should now be running the task with a name such as `shop.web.2`."""
    job_name, group, slot = name.split(".")
    if job.name != job_name or job.status in ("stopping", "stopped"):
        return False
    return group in job.groups and int(slot) < job.groups[group].count


def exits_cleanly(task: TaskView) -> bool:
    """Return True if the task was restarted because it had exited with code 0."""
    return task.reason == TaskReason.CLEAN_EXIT and task.state not in ENDED


def display_state(task: TaskView) -> str:
    """Return a task's state as one word.

    A task is `healthy` only if it has health checks and they pass.
    """
    if task.state == "running" and task.health in ("healthy", "unhealthy"):
        return task.health
    return task.state


def summary(tasks: Sequence[TaskView]) -> str:
    """Return a summary such as `3 tasks healthy`. Tasks without checks count as `running`."""
    counts: dict[str, int] = {}
    for task in tasks:
        if exits_cleanly(task):
            counts[_RESTARTING] = counts.get(_RESTARTING, 0) + 1
        elif serves(task) or task.state == "completed":
            counts[display_state(task)] = counts.get(display_state(task), 0) + 1
    parts = [f"{plural(count, 'task')} {word}" for word, count in sorted(counts.items())]
    return ", ".join(parts) or "0 tasks"


def short_name(image: str) -> str:
    """Return an image name with its digest shortened as Docker displays it."""
    name, at, digest = image.partition("@")
    return f"{name}{at}{short(digest)}"


def from_cluster(images: Sequence[str]) -> str:
    """Return a message such as `image shop/web:1 comes from this cluster`."""
    names = clean(", ".join(map(short_name, images)))
    what = f"images {names} come" if len(images) > 1 else f"image {names} comes"
    return f"{what} from this cluster"


def is_unplaceable(task: TaskView) -> bool:
    """Return True if no node can run the task, and False if it is merely awaiting placement.

    If a slot has no task yet, `reason` holds the type of explanation that the scheduler gave.
    """
    return task.node_id is None and task.reason not in _MAKING_PROGRESS


def is_done(job: JobView, tasks: Sequence[TaskView]) -> bool:
    """Return True if every group of the job has reached its desired state.

    A system job is done when it has at least one task and all of its tasks are serving.
    """
    if job.type == "batch":
        return job.status == "completed"
    serving = {
        (task.group, task.slot)
        for task in tasks
        if (serves(task) or exits_cleanly(task)) and task.version == job.version
    }
    if job.type == "system":
        return bool(tasks) and all((task.group, task.slot) in serving for task in tasks)
    if any(is_surplus(job, task) for task in tasks):
        return False
    for name, counts in job.groups.items():
        if sum(1 for group, _ in serving if group == name) + counts.completed < counts.count:
            return False
    return True


def is_everywhere(job: JobView, group: str) -> bool:
    """Return True if the group runs a task on every node.

    Such a group may have gaps in its slot numbers.
    """
    return job.type == "system" or spec_of(job, group).get("everywhere") is True


def is_surplus(job: JobView, task: TaskView) -> bool:
    """Return True if the task is still running although scaling down has removed its slot."""
    group = job.groups.get(task.group)
    wanted = group.count if group is not None else 0
    if job.type != "service" or task.state in ENDED or is_everywhere(job, task.group):
        return False
    return task.slot >= wanted


def never_restarts(job: JobView, group: str) -> bool:
    """Return True if the group's tasks are never restarted."""
    restart = spec_of(job, group).get("restart")
    return isinstance(restart, dict) and restart.get("policy") == "never"


def has_volumes(job: JobView) -> bool:
    mounts = (mount for name in job.groups for mount in spec_of(job, name).get("mounts", ()))
    return any(mount.get("type") == "volume" for mount in mounts)


def has_checks(job: JobView, group: str) -> bool:
    return bool(spec_of(job, group).get("checks"))


def min_healthy_s(job: JobView, group: str) -> float | None:
    """Return the group's `update.min_healthy` in seconds, or None if the job leaves it to Cube."""
    update = spec_of(job, group).get("update")
    value = update.get("min_healthy", 0) if isinstance(update, dict) else 0
    return None if value is None else float(value)


def update_s(job: JobView, key: str) -> float:
    """Return the maximum of the `update` setting `key` over all groups, in seconds."""
    updates = [spec_of(job, group).get("update") for group in job.groups]
    return max(
        (_time_s(update, key) for update in updates if isinstance(update, dict)), default=0.0
    )


def stop_s(job: JobView) -> float:
    """Return the longest time in seconds that any of the job's tasks may take to stop."""
    specs = [spec_of(job, group) for group in job.groups]
    times = (_time_s(spec, "shutdown_delay") + _time_s(spec, "stop_timeout") for spec in specs)
    return max(times, default=0.0)


def _time_s(spec: Mapping[str, Any], key: str) -> float:
    value = spec.get(key)
    return float(value) if isinstance(value, int | float) else 0.0


def rollout_summary(found: DeploymentView) -> str:
    """Return a message such as `rolling out v2: 2 of 6`, or "" if no tasks are being replaced."""
    if not found.replaces or found.status not in ("running", "paused"):
        return ""
    groups = found.groups.values()
    done = f"{sum(group.healthy for group in groups)} of {sum(group.desired for group in groups)}"
    if found.awaits_promotion:
        return f"canaries of v{found.version} are healthy and awaiting promotion: {done}"
    if found.status == "paused":
        return f"rollout of v{found.version} is paused: {done}"
    return f"rolling out v{found.version}: {done} tasks updated"


def version_number(text: str, job: str) -> int:
    """Parse a version such as `3` or `v3`, or raise CommandError."""
    number = whole_number(text.removeprefix("v"))
    if not number:
        raise CommandError(USAGE, f"{text!r} is not a version", hint=f"cube job versions {job}")
    return number


def spelling_of(job: JobView) -> Spelling:
    """Return the names that the job's keys have in its file."""
    return Spelling(job.format, job.name, job.services)


def spec_of(job: JobView, group: str) -> Mapping[str, Any]:
    """Return a group's spec in job file format, or an empty mapping if the group does not exist."""
    groups = job.spec.get("groups")
    spec = groups.get(group) if isinstance(groups, dict) else None
    return spec if isinstance(spec, dict) else {}
