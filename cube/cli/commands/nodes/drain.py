"""Draining a node: which tasks have no other place, known before it begins, and how the others move."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence

import click
import msgspec

from cube.cli.confirm import confirm
from cube.cli.context import Settings, command
from cube.cli.exits import INTERRUPTED, TIMED_OUT, UNPLACED, CommandError, clean
from cube.cli.job_state import ENDED, is_everywhere, rollout_of, serves, spec_of
from cube.cli.output import answer, note
from cube.cli.waiting.progress import Display, Lines
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.units import plural
from cube.model.views.dry_runs import NodePlanView
from cube.model.views.nodes import NodeChanged
from cube.model.views.tasks import TaskView

POLL_S = 0.2
PLACE_AFTER_S = 5.0  # after its old task has ended, a slot usually has a new one within a second
NAMED_MAX = 5
LATE_S = 300.0  # after the deadline, tasks take their stop_timeout to end; no drain takes longer
WHY_AFTER_S = 10.0  # a task that has not begun to move by then may have no place to go


def displaced(found: NodePlanView) -> tuple[str, ...]:
    """Names of the tasks that would end and get no other place."""
    names = set()
    for job in found.jobs:
        placeless = {(one.group, slot) for one in job.explanations for slot in one.slots}
        names |= {
            f"{job.job}.{move.group}.{move.slot}"
            for move in job.moves
            if job.displaced and move.came_from and not move.node
            if (move.group, move.slot) in placeless
        }
    return tuple(sorted(names))


def no_place(names: Sequence[str]) -> str:
    """`2 tasks have no other place: shop.web.0, shop.web.1`"""
    more = f", and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    verb = "has" if len(names) == 1 else "have"
    return (
        f"{plural(len(names), 'task')} {verb} no other place: {', '.join(names[:NAMED_MAX])}{more}"
    )


class Left(msgspec.Struct, frozen=True):
    """Names of tasks that were on the node. `moved`: another node has their slot's task. `placeless`:
    none has. `over`: nobody wants one any more."""

    moved: tuple[str, ...]
    placeless: tuple[str, ...]
    over: tuple[str, ...]


class DrainWatch:
    """One drain, shown as the new tasks of its slots on other nodes. `staying`: what stays until the
    deadline. `held`: by job, the rollout that keeps some of that there until a person decides."""

    def __init__(
        self,
        client: Client,
        node_id: str,
        node: str,
        timeout_s: float | None,
        shown: Display | None = None,
    ) -> None:
        self.staying: tuple[str, ...] = ()
        self.held: dict[str, str] = {}
        self._shown = shown or Lines()
        self._client = client
        self._node_id = node_id
        self._node = node
        self._timeout_s = timeout_s
        self._leaving: dict[str, TaskView] = {}  # by name: what was here, and does not stay
        self._stays: dict[str, bool] = {}  # by job/group
        self._explained: set[str] = set()
        self._versions: dict[str, set[int]] = {}  # that serve, by name

    def until_empty(self, foreseen: Sequence[str] = ()) -> Left:
        """Nothing is left on the node but what stays until the deadline. `foreseen`: tasks without
        another place, which are not waited for. Raises CommandError when that takes longer than the
        timeout."""
        try:
            return self._until_empty(set(foreseen))
        finally:
            self._shown.pause()

    def _until_empty(self, foreseen: set[str]) -> Left:
        began = time.monotonic()
        emptied_at: float | None = None
        while True:
            at = time.monotonic()
            here = self._here()
            moving = {task.name: task for task in here if not self._does_stay(task)}
            self._leaving |= moving
            successors = self._successors()
            for name in self._held(moving):
                del moving[name], self._leaving[name]
                successors.pop(name, None)
            self.staying = tuple(sorted({task.name for task in here if task.name not in moving}))
            self._show(moving, successors)
            if not moving:
                # What has ended here is moved only once another node has it.
                emptied_at = emptied_at or at
                left = self._left(successors)
                waits = set(left.placeless) - foreseen
                if not waits or time.monotonic() - emptied_at > PLACE_AFTER_S:
                    return left
            elif at - began > WHY_AFTER_S:
                self._explain(moving.values())
            if moving and self._timeout_s is not None and at - began > self._timeout_s:
                names = ", ".join(sorted(moving)[:NAMED_MAX])
                raise CommandError(
                    TIMED_OUT,
                    f"timed out: {plural(len(moving), 'task')} still on {self._node}: {names}",
                    hint=f"cube node show {self._node}   cube plan drain {self._node}",
                )
            time.sleep(max(POLL_S, time.monotonic() - at))  # looking takes half of the time

    def _successors(self) -> dict[str, TaskView]:
        """By name: the task that another node has of the same slot, or the slot that waits for a node."""
        found: dict[str, TaskView] = {}
        self._versions = {}
        for job in sorted({task.job for task in self._leaving.values()}):
            try:
                tasks = self._client.tasks(job)
            except ApiProblem as problem:
                if problem.status != 404:
                    raise
                continue  # removed meanwhile
            for task in tasks:
                is_wanted = task.desired == "run" and task.state not in ENDED
                if is_wanted and serves(task):
                    self._versions.setdefault(task.name, set()).add(task.version)
                is_elsewhere = is_wanted and task.node_id != self._node_id
                if is_elsewhere and (task.node_id or task.name not in found):
                    found[task.name] = task
        return {name: task for name, task in found.items() if name in self._leaving}

    def _held(self, moving: Mapping[str, TaskView]) -> list[str]:
        """Names of those that run in two versions, and one of them stops once a person has promoted or
        resumed the rollout."""
        twice = {
            name: task for name, task in moving.items() if len(self._versions.get(name, ())) > 1
        }
        self.held = {}
        for job in sorted({task.job for task in twice.values()}):
            try:
                found = self._client.deployment(job)
            except ApiProblem:
                continue  # removed meanwhile
            if found.awaits_promotion or found.status == "paused":
                self.held[job] = rollout_of(found)
        return [name for name, task in twice.items() if task.job in self.held]

    def _left(self, successors: Mapping[str, TaskView]) -> Left:
        moved = {name for name, task in successors.items() if task.node_id is not None}
        over = set(self._leaving) - set(successors)
        return Left(
            tuple(sorted(moved)), tuple(sorted(set(successors) - moved)), tuple(sorted(over))
        )

    def _show(self, moving: Mapping[str, TaskView], successors: Mapping[str, TaskView]) -> None:
        shown = {**successors, **moving}
        shown |= {name: task for name, task in successors.items() if task.node_id is not None}
        tasks = [shown[name] for name in sorted(shown)]
        self._shown.update(tasks, {task.id for task in moving.values()})

    def _here(self) -> list[TaskView]:
        tasks = self._client.tasks(node=self._node_id)
        return [task for task in tasks if task.state not in ENDED]

    def _does_stay(self, task: TaskView) -> bool:
        """Batch tasks may end by themselves; those of groups that run everywhere, and those with volumes,
        have no other node."""
        key = f"{task.job}/{task.group}"
        if key not in self._stays:
            try:
                job = self._client.job(task.job)
            except ApiProblem:
                return False  # removed meanwhile: on its way out
            mounts = spec_of(job, task.group).get("mounts", ())
            has_volume = any(
                mount.get("type") == "volume" or mount.get("create") for mount in mounts
            )
            is_bound = job.type != "service" or is_everywhere(job, task.group)
            self._stays[key] = is_bound or has_volume
        return self._stays[key] and task.desired == "run"

    def _explain(self, moving: Iterable[TaskView]) -> None:
        for job in sorted({task.job for task in moving} - self._explained):
            self._explained.add(job)
            self._shown.pause()
            for item in self._client.why(job).explanations:
                note(f"  {job}.{item.group}: {clean(item.summary)}")


JOBS_NAMED_MAX = 3  # in advice


@command("drain", waits=True)
@click.argument("name", metavar="NODE")
@click.option(
    "--deadline",
    metavar="TIME",
    default="5m",
    show_default=True,
    help="Stop the remaining tasks after this time.",
)
@click.option(
    "-y",
    "--yes",
    is_flag=True,
    help="Do not ask for confirmation, even if tasks cannot be placed elsewhere.",
)
@click.option("--detach", is_flag=True, help="Return immediately.")
def node_drain(settings: Settings, name: str, deadline: str, yes: bool, detach: bool) -> None:
    """Move a node's tasks to other nodes, following each group's update policy, and place no new ones
    on it.

    Exit: 3 if a task has no other place; cube plan drain shows which and why, and changes nothing.
    """
    client = settings.client
    lacking = displaced(client.plan_node(name, "drain", deadline))
    if lacking:
        those = "that task" if len(lacking) == 1 else "those tasks"
        hint = f"cube plan drain {name}\ncube node drain --yes {name}"
        confirm(f"drain {name} and stop {those}", [no_place(lacking)], yes=yes, hint=hint)
        if yes:
            note(no_place(lacking))
    changed = client.drain(name, deadline)
    settings.report.change(changed)
    note(f"draining {changed.name}; cube node undrain {changed.name} cancels it")
    if not detach:
        lacking = _watch_drain(settings, changed, deadline, lacking)
    if lacking:
        jobs = sorted({task.partition(".")[0] for task in lacking})
        hints = [f"cube why {job}" for job in jobs[:JOBS_NAMED_MAX]]
        hints.append(f"cube node undrain {changed.name}")
        raise CommandError(UNPLACED, no_place(lacking), hint="\n".join(hints))
    if detach:
        settings.report.done(f"draining {changed.name}", "detached")
        note(f"next: cube node show {changed.name}")
        return
    settings.report.done(f"{changed.name} is drained")
    note(f"next: cube node undrain {changed.name}   cube node rm {changed.name} once it is down")


def _watch_drain(
    settings: Settings, node: NodeChanged, deadline: str, foreseen: tuple[str, ...]
) -> tuple[str, ...]:
    """Until nothing but what stays is there. Returns the tasks that have no other place."""
    from cube.cli.waiting.watching import display, keep_watching
    from cube.model.units import parse_duration_ms

    shown = display(settings)
    keep_watching(settings, settings.client, shown.pause)
    limit_s = settings.timeout_s or parse_duration_ms(deadline) / 1000 + LATE_S
    watch = DrainWatch(settings.client, node.id, node.name, limit_s, shown)
    try:
        left = watch.until_empty(foreseen)
    except KeyboardInterrupt:
        shown.interrupted()
        note(f"stopped watching; {node.name} keeps draining. next: cube node show {node.name}")
        raise click.exceptions.Exit(INTERRUPTED) from None
    if left.moved:
        note(f"{plural(len(left.moved), 'task')} moved from {node.name} to other nodes")
    if left.over:
        note(f"{plural(len(left.over), 'task')} finished")
    if watch.staying:
        verb = "stays" if len(watch.staying) == 1 else "stay"
        names = ", ".join(watch.staying)
        note(
            f"{names} {verb} on {node.name} until the deadline ({deadline}), unless finished before"
        )
    for job, rollout in watch.held.items():
        note(f"{job}: {rollout}. next: cube deployment show {job}")
    if not (left.moved or left.over or left.placeless or watch.staying):
        note(f"{node.name} has no tasks")
    return tuple(sorted({*left.placeless, *(set(watch.staying) & set(foreseen))}))


@command("undrain")
@click.argument("name", metavar="NODE")
def node_undrain(settings: Settings, name: str) -> None:
    """Cancel a drain: the node accepts tasks again."""
    changed = settings.client.end_drain(name)
    answer(settings, changed)
    note(
        f"{changed.name} accepts tasks again"
        if changed.changed
        else f"{changed.name} was not draining"
    )
