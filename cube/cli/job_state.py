"""How far tasks are, in words and as a whole: what the commands that wait and those that list share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from cube.cli.exits import USAGE, CommandError, clean
from cube.model.diagnostics.explain import ExplanationKind
from cube.model.images.repository import short
from cube.model.units import plural, whole_number
from cube.model.views.jobs import DeploymentView, JobView
from cube.model.views.tasks import TaskView

ENDED = ("completed", "failed", "rejected", "lost")
_MAKING_PROGRESS = (ExplanationKind.FAILING, ExplanationKind.WAITING)


def serves(task: TaskView) -> bool:
    return task.state == "running" and task.health in (None, "healthy")


def word_of(task: TaskView) -> str:
    """One word for how far a task is. Only checks that pass make it healthy."""
    if task.state == "running" and task.health in ("healthy", "unhealthy"):
        return task.health
    return task.state


def summary(tasks: Sequence[TaskView]) -> str:
    """`3 tasks healthy`; `running` of those without checks."""
    counts: dict[str, int] = {}
    for task in tasks:
        if serves(task) or task.state == "completed":
            counts[word_of(task)] = counts.get(word_of(task), 0) + 1
    told = [f"{plural(count, 'task')} {word}" for word, count in sorted(counts.items())]
    return ", ".join(told) or "0 tasks"


def short_name(image: str) -> str:
    """With so much of the digest as docker shows."""
    name, at, digest = image.partition("@")
    return f"{name}{at}{short(digest)}"


def from_cluster(images: Sequence[str]) -> str:
    """`image shop/web:1 comes from this cluster`."""
    names = clean(", ".join(map(short_name, images)))
    what = f"images {names} come" if len(images) > 1 else f"image {names} comes"
    return f"{what} from this cluster"


def has_no_place(task: TaskView) -> bool:
    """Check whether the task stands for a slot that no node can take, and not one that waits its turn.

    The reason of a slot without a task is the kind of its explanation.
    """
    return task.node_id is None and task.reason not in _MAKING_PROGRESS


def is_done(job: JobView, tasks: Sequence[TaskView]) -> bool:
    """Every group is as it is wanted now. A system job is when all its tasks serve, one at least."""
    if job.type == "batch":
        return job.status == "completed"
    serving = {
        (task.group, task.slot) for task in tasks if serves(task) and task.version == job.version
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
    """The group has a task on each node, and slots as nodes came and went."""
    return job.type == "system" or spec_of(job, group).get("everywhere") is True


def is_surplus(job: JobView, task: TaskView) -> bool:
    """It runs yet and has no slot any more: the group was made smaller."""
    group = job.groups.get(task.group)
    wanted = group.count if group is not None else 0
    if job.type != "service" or task.state in ENDED or is_everywhere(job, task.group):
        return False
    return task.slot >= wanted


def stays_ended(job: JobView, group: str) -> bool:
    """Its tasks are not started again."""
    restart = spec_of(job, group).get("restart")
    return isinstance(restart, dict) and restart.get("policy") == "never"


def has_checks(job: JobView, group: str) -> bool:
    return bool(spec_of(job, group).get("checks"))


def update_s(job: JobView, key: str) -> float:
    """The longest of its groups' `update.KEY`, which is a time."""
    updates = [spec_of(job, group).get("update") for group in job.groups]
    return max((_time_s(one, key) for one in updates if isinstance(one, dict)), default=0.0)


def stop_s(job: JobView) -> float:
    """How long the last of its tasks may take to stop."""
    specs = [spec_of(job, group) for group in job.groups]
    times = (_time_s(spec, "shutdown_delay") + _time_s(spec, "stop_timeout") for spec in specs)
    return max(times, default=0.0)


def _time_s(spec: Mapping[str, Any], key: str) -> float:
    value = spec.get(key)
    return float(value) if isinstance(value, int | float) else 0.0


def rollout_of(found: DeploymentView) -> str:
    """`rolling out v2: 2 of 6`; empty: no task is being replaced."""
    if not found.replaces or found.status not in ("running", "paused"):
        return ""
    groups = found.groups.values()
    done = f"{sum(group.healthy for group in groups)} of {sum(group.desired for group in groups)}"
    if found.awaits_promotion:
        return f"canaries of v{found.version} are healthy and wait to be promoted: {done}"
    if found.status == "paused":
        return f"rollout of v{found.version} is paused: {done}"
    return f"rolling out v{found.version}: {done}"


def version_number(text: str, job: str) -> int:
    """Of `3` or `v3`. Raises CommandError."""
    number = whole_number(text.removeprefix("v"))
    if not number:
        raise CommandError(USAGE, f"{text!r} is not a version", hint=f"cube job versions {job}")
    return number


def spec_of(job: JobView, group: str) -> Mapping[str, Any]:
    """Of one group, as a job file has it; empty: the job has no such group."""
    groups = job.spec.get("groups")
    spec = groups.get(group) if isinstance(groups, dict) else None
    return spec if isinstance(spec, dict) else {}
