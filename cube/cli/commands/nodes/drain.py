"""Commands for draining a node.

They show the progress of the drain and warn about tasks that cannot be placed on any other node.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence

import click
import msgspec

from cube.cli.commands.dns import wait_for_visitors
from cube.cli.commands.nodes.drain_volumes import DrainVolumes, print_staying
from cube.cli.confirm import confirm
from cube.cli.context import Settings, command
from cube.cli.exits import INTERRUPTED, TIMED_OUT, UNPLACED, CommandError, clean
from cube.cli.job_state import ENDED, is_everywhere, rollout_summary, serves, spec_of
from cube.cli.output import note, print_json_result
from cube.cli.waiting.progress import Display, Lines
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.diagnostics.explain import AWAITS_PEER
from cube.model.network.ingress import HEALTH_PATH
from cube.model.task import PULLING
from cube.model.units import listed, plural
from cube.model.views.dry_runs import NodePlanView
from cube.model.views.nodes import NodeChanged
from cube.model.views.tasks import TaskView

POLL_S = 0.2
# A slot usually gets a new task within a second after its old task has stopped.
PLACEMENT_WAIT_S = 5.0
NAMED_MAX = 5
# Extra time to wait after the drain deadline, because tasks may then take up to stop_timeout to
# exit.
DEADLINE_GRACE_S = 300.0
# If a task has not started moving after this long, it is possible that no other node has room for
# it.
EXPLAIN_AFTER_S = 10.0
EXPLAIN_EVERY_S = 5.0
BALANCER_WAIT_S = 30.0  # enough for three failed health checks, ten seconds apart


def displaced(found: NodePlanView) -> tuple[str, ...]:
    """Return the names of the tasks that would be stopped and would not fit on any other node."""
    names = set()
    for job in found.jobs:
        placeless = {
            (explanation.group, slot)
            for explanation in job.explanations
            for slot in explanation.slots
        }
        names |= {
            f"{job.job}.{move.group}.{move.slot}"
            for move in job.moves
            if job.displaced and move.came_from and not move.node
            if (move.group, move.slot) in placeless
        }
    return tuple(sorted(names))


def unplaced_message(names: Sequence[str]) -> str:
    """Return a message such as `2 tasks cannot be placed elsewhere: shop.web.0, shop.web.1`."""
    more = f", and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    shown = ", ".join(names[:NAMED_MAX])
    return f"{plural(len(names), 'task')} cannot be placed elsewhere: {shown}{more}"


class DrainOutcome(msgspec.Struct, frozen=True):
    """The names of the tasks that have left a drained node, grouped by outcome.

    Tasks in `moved` have a replacement on another node, tasks in `placeless` are waiting to be
    placed, and tasks in `over` need no replacement.
    """

    moved: tuple[str, ...]
    placeless: tuple[str, ...]
    over: tuple[str, ...]


class DrainWatch:
    """A watcher that follows a drain and shows the replacement tasks on other nodes.

    `staying` lists the tasks that remain on the node until the deadline. Some of them may be
    blocked by a rollout that is waiting for a user. `held` maps job names to such rollouts.
    """

    def __init__(
        self,
        client: Client,
        node_id: str,
        node: str,
        timeout_s: float | None,
        shown: Display | None = None,
        volumes: DrainVolumes | None = None,
    ) -> None:
        self._volumes = volumes
        self.staying: tuple[str, ...] = ()
        self.held: dict[str, str] = {}
        self._shown = shown or Lines()
        self._client = client
        self._node_id = node_id
        self._node = node
        self._timeout_s = timeout_s
        self._leaving: dict[str, TaskView] = {}  # tasks that must leave this node, by name
        self._must_serve: set[str] = set()  # the tasks whose replacements must become healthy
        # maps each job/group to whether its tasks stay on the node until the drain deadline
        self._stays: dict[str, bool] = {}
        self._explained: dict[str, set[str]] = {}  # the lines shown so far, by job
        self._stalled: set[str] = set()  # the jobs that have been explained in full
        self._explain_at = 0.0
        # maps each task name to the job versions that are currently serving under that name
        self._versions: dict[str, set[int]] = {}

    def until_empty(self, known_unplaced: Sequence[str] = ()) -> DrainOutcome:
        """Wait until all tasks have left the node, except those that stay until the deadline.

        Also wait for the volumes to move, and for the replacements of healthy tasks to become
        healthy. Copying may extend the timeout (see DrainVolumes).
        `known_unplaced` names the tasks that are known not to fit elsewhere. This method does not
        wait for their replacements. Raise CommandError on timeout.
        """
        try:
            return self._until_empty(set(known_unplaced))
        finally:
            self._shown.pause()

    def _until_empty(self, known_unplaced: set[str]) -> DrainOutcome:
        began_at = started_at = time.monotonic()
        emptied_at: float | None = None
        while True:
            at = time.monotonic()
            waiting: list[str] = []
            if self._volumes is not None:
                self._volumes.update(self._shown)
                waiting = self._volumes.waiting
                started_at = at if self._volumes.extends_timeout else started_at
            here = self._active_tasks()
            moving = {task.name: task for task in here if not self._stays_until_deadline(task)}
            self._leaving |= moving
            self._must_serve |= {name for name, task in moving.items() if serves(task)}
            successors = self._successors()
            for name in self._held(moving):
                del moving[name], self._leaving[name]
                successors.pop(name, None)
            self.staying = tuple(sorted({task.name for task in here if task.name not in moving}))
            self._show(moving, successors)
            if not moving and not waiting:
                # A stopped task counts as moved only after its replacement has been placed on
                # another node.
                emptied_at = emptied_at or at
                left = self._outcome(successors)
                waits = {*left.placeless, *self._must_serve.intersection(left.over)}
                waits -= known_unplaced
                is_placed = not waits or time.monotonic() - emptied_at > PLACEMENT_WAIT_S
                if self._all_serve(left.moved, successors, at - started_at) and is_placed:
                    if not (waits and self._volumes and self._volumes.finds_new_volumes()):
                        return left
                    emptied_at = None
            elif at - began_at > EXPLAIN_AFTER_S and at >= self._explain_at:
                self._explain_at = at + EXPLAIN_EVERY_S
                self._explain(moving.values(), is_stalled=at - started_at > EXPLAIN_AFTER_S)
            if moving and self._timeout_s is not None and at - started_at > self._timeout_s:
                names = ", ".join(sorted(moving)[:NAMED_MAX])
                raise CommandError(
                    TIMED_OUT,
                    f"timed out: {plural(len(moving), 'task')} still on {self._node}: {names}",
                    hint=f"cube node show {self._node}   cube plan drain {self._node}",
                )
            if waiting and self._timeout_s is not None and at - started_at > self._timeout_s:
                what = f"timed out: volume {waiting[0]} is still on {self._node}"
                raise CommandError(TIMED_OUT, what, hint=f"cube volume history {waiting[0]}")
            time.sleep(max(POLL_S, time.monotonic() - at))  # spend at most half of the time polling

    def _all_serve(
        self, moved: Sequence[str], successors: Mapping[str, TaskView], waited_s: float
    ) -> bool:
        """Return True if the moved tasks that were healthy are healthy again.

        Raise CommandError if they are not and the timeout has passed.
        """
        names = [name for name in moved if name in self._must_serve]
        starting = [successors[name] for name in names if not serves(successors[name])]
        if starting and self._timeout_s is not None and waited_s > self._timeout_s:
            what = f"timed out: {starting[0].name} has left {self._node}, but is not healthy yet"
            raise CommandError(TIMED_OUT, what, hint=f"cube why {starting[0].job}")
        return not starting

    def _successors(self) -> dict[str, TaskView]:
        """Return a mapping from the name of each departing task to its replacement.

        A replacement may already be placed or may still be pending.
        """
        successors: dict[str, TaskView] = {}
        self._versions = {}
        for job in sorted({task.job for task in self._leaving.values()}):
            try:
                tasks = self._client.tasks(job)
            except ApiProblem as problem:
                if problem.status != 404:
                    raise
                continue  # the job was removed in the meantime
            for task in tasks:
                is_wanted = task.desired == "run" and task.state not in ENDED
                if is_wanted and serves(task):
                    self._versions.setdefault(task.name, set()).add(task.version)
                is_elsewhere = is_wanted and task.node_id != self._node_id
                if is_elsewhere and (task.node_id or task.name not in successors):
                    successors[task.name] = task
        return {name: task for name, task in successors.items() if name in self._leaving}

    def _held(self, moving: Mapping[str, TaskView]) -> list[str]:
        """Return the names of the tasks that cannot move because a rollout awaits user action.

        Two versions of each such task are running, and both keep running until a user promotes or
        resumes the rollout.
        """
        in_two_versions = {
            name: task for name, task in moving.items() if len(self._versions.get(name, ())) > 1
        }
        self.held = {}
        for job in sorted({task.job for task in in_two_versions.values()}):
            try:
                found = self._client.deployment(job)
            except ApiProblem:
                continue  # the job was removed in the meantime
            if found.awaits_promotion or found.status == "paused":
                self.held[job] = rollout_summary(found)
        return [name for name, task in in_two_versions.items() if task.job in self.held]

    def _outcome(self, successors: Mapping[str, TaskView]) -> DrainOutcome:
        moved = {name for name, task in successors.items() if task.node_id is not None}
        over = set(self._leaving) - set(successors)
        return DrainOutcome(
            tuple(sorted(moved)), tuple(sorted(set(successors) - moved)), tuple(sorted(over))
        )

    def _show(self, moving: Mapping[str, TaskView], successors: Mapping[str, TaskView]) -> None:
        shown = {**successors, **moving}
        shown |= {name: task for name, task in successors.items() if task.node_id is not None}
        tasks = [shown[name] for name in sorted(shown)]
        self._shown.update(tasks, {task.id for task in moving.values()})

    def _active_tasks(self) -> list[TaskView]:
        tasks = self._client.tasks(node=self._node_id)
        return [task for task in tasks if task.state not in ENDED]

    def _stays_until_deadline(self, task: TaskView) -> bool:
        """Return True if the task stays on the node until the drain deadline.

        Batch tasks stay because they may finish on their own. A task also stays if it cannot move,
        because its volumes stay or because its group runs on every node.
        """
        if task.one_off:
            return task.desired == "run"
        if self._volumes is not None and self._volumes.takes_along(task.name):
            return False
        key = f"{task.job}/{task.group}"
        if key not in self._stays:
            try:
                job = self._client.job(task.job)
            except ApiProblem:
                return False  # the job was removed, so the task is stopping
            mounts = spec_of(job, task.group).get("mounts", ())
            has_volume = any(
                mount.get("type") == "volume" or mount.get("create") for mount in mounts
            )
            is_bound = job.type != "service" or is_everywhere(job, task.group)
            self._stays[key] = is_bound or has_volume
        return self._stays[key] and task.desired == "run"

    def _explain(self, moving: Iterable[TaskView], *, is_stalled: bool) -> None:
        """Explain once why each job's tasks have stalled. Otherwise, report only pulls and peers."""
        for job in sorted({task.job for task in moving}):
            is_first = is_stalled and job not in self._stalled
            self._stalled |= {job} if is_stalled else set()
            shown = self._explained.setdefault(job, set())
            try:
                explanations = self._client.why(job).explanations
            except ApiProblem:
                continue  # the job was removed in the meantime
            for item in explanations:
                line = f"  {job}.{item.group}: {clean(item.summary)}"
                codes = {reason.code for reason in item.reasons}
                if line not in shown and (is_first or codes & {PULLING, AWAITS_PEER}):
                    shown.add(line)
                    self._shown.pause()
                    note(line)
                    for hint in item.suggestions if AWAITS_PEER in codes else ():
                        note(f"    try: {clean(hint)}")


JOBS_NAMED_MAX = 3  # maximum number of jobs named in hints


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
    """Move a node's tasks to other nodes and stop placing new tasks on it.

    Tasks move according to their group's update policy. Volumes move with their tasks, one set at a
    time. The deadline does not stop a task whose volume is being copied or that is waiting for a
    peer. The command waits until the tasks that were healthy are healthy on their new nodes, and
    until the DNS records that Cube manages no longer send visitors to the node.

    The exit code is 3 if a task does not fit on any other node. To find such tasks in advance, run
    `cube plan drain`.
    """
    client = settings.client
    plan = client.plan_node(name, "drain", deadline)
    for warning in plan.warnings:
        note(f"warning: {clean(warning)}")
    unplaced = displaced(plan)
    if unplaced:
        those = "that task" if len(unplaced) == 1 else "those tasks"
        hint = f"cube plan drain {name}\ncube node drain --yes {name}"
        confirm(f"drain {name} and stop {those}", [unplaced_message(unplaced)], yes=yes, hint=hint)
        if yes:
            note(unplaced_message(unplaced))
    volumes = DrainVolumes(client, plan, has_hard_limit=settings.timeout_s is not None)
    changed = client.drain(name, deadline)
    settings.report.change(changed)
    note(f"draining {changed.name}; to cancel: cube node undrain {changed.name}")
    if not detach:
        unplaced = _watch_drain(settings, changed, deadline, unplaced, volumes)
    print_staying(volumes.plan, note)
    if unplaced:
        jobs = sorted({task.partition(".")[0] for task in unplaced})
        hints = [f"cube why {job}" for job in jobs[:JOBS_NAMED_MAX]]
        hints.append(f"cube node undrain {changed.name}")
        raise CommandError(UNPLACED, unplaced_message(unplaced), hint="\n".join(hints))
    if detach:
        settings.report.done(f"draining {changed.name}", "detached")
        note(f"next: cube node show {changed.name}")
        return
    settings.report.done(f"{changed.name} is drained")
    note(f"next: cube node undrain {changed.name}   cube node rm {changed.name} once it is down")


def wait_for_balancers(client: Client, drained_at: float, timeout_s: float | None) -> None:
    """Give trusted load balancers time to see the health check fail. `drained_at` is monotonic."""
    left_s = drained_at + min(BALANCER_WAIT_S, timeout_s or BALANCER_WAIT_S) - time.monotonic()
    if left_s > 0 and client.settings().ingress_trusted_proxies and len(client.nodes()) > 1:
        note(
            f"  waiting {math.ceil(left_s)}s for load balancers to notice that {HEALTH_PATH} fails, "
            "because ingress_trusted_proxies is set"
        )
        time.sleep(left_s)


def _watch_drain(
    settings: Settings,
    node: NodeChanged,
    deadline: str,
    known_unplaced: tuple[str, ...],
    volumes: DrainVolumes,
) -> tuple[str, ...]:
    """Wait for the drain to finish, and return the tasks that cannot be placed elsewhere."""
    from cube.cli.waiting.watching import display, retry_during_outages
    from cube.model.units import parse_duration_ms

    shown, drained_at = display(settings), time.monotonic()
    retry_during_outages(settings, settings.client, shown.pause)
    limit_s = settings.timeout_s or parse_duration_ms(deadline) / 1000 + DEADLINE_GRACE_S
    watch = DrainWatch(settings.client, node.id, node.name, limit_s, shown, volumes)
    try:
        left = watch.until_empty(known_unplaced)
        wait_for_visitors(settings.client, node.id, settings.timeout_s)
        wait_for_balancers(settings.client, drained_at, settings.timeout_s)
    except KeyboardInterrupt:
        shown.interrupted()
        note(f"stopped watching; {node.name} keeps draining. next: cube node show {node.name}")
        raise click.exceptions.Exit(INTERRUPTED) from None
    if left.moved:
        note(f"{plural(len(left.moved), 'task')} moved from {node.name} to other nodes")
    if volumes.moved:
        note(f"{plural(len(volumes.moved), 'volume')} moved: {listed(volumes.moved, NAMED_MAX)}")
    if left.over:
        note(f"{plural(len(left.over), 'task')} finished")
    if watch.staying:
        verb = "stays" if len(watch.staying) == 1 else "stay"
        names = ", ".join(watch.staying)
        note(
            f"{names} {verb} on {node.name} until the deadline ({deadline}), unless finished earlier"
        )
    for job, rollout in watch.held.items():
        note(f"{job}: {rollout}. next: cube deployment show {job}")
    if not (left.moved or left.over or left.placeless or watch.staying):
        note(f"{node.name} has no tasks")
    return tuple(sorted({*left.placeless, *(set(watch.staying) & set(known_unplaced))}))


@command("undrain")
@click.argument("name", metavar="NODE")
def node_undrain(settings: Settings, name: str) -> None:
    """Cancel a drain so that the node accepts tasks again."""
    changed = settings.client.end_drain(name)
    print_json_result(settings, changed)
    note(
        f"{changed.name} is accepting tasks again"
        if changed.changed
        else f"{changed.name} was not draining"
    )
