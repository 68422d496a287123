"""Commands for draining a node.

The agent reports the progress (cube.api.handlers.drains). These commands show it, and warn about
tasks that cannot be placed on any other node.
"""

import math
import time
from collections.abc import Iterable, Sequence

import click

from cube.cli.commands.dns import wait_for_visitors
from cube.cli.commands.nodes.drain_volumes import DrainVolumes, print_staying
from cube.cli.confirm import confirm
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, INTERRUPTED, TIMED_OUT, UNPLACED, CommandError, clean
from cube.cli.job_state import rollout_summary, stop_s
from cube.cli.output import note, print_json_result
from cube.cli.waiting.progress import Display
from cube.cli.waiting.watching import display, retry_during_outages
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.diagnostics.explain import AWAITS_PEER
from cube.model.network.ingress import HEALTH_PATH
from cube.model.task import PULLING
from cube.model.units import listed, parse_duration_ms, plural
from cube.model.views.dry_runs import NodePlanView
from cube.model.views.nodes import DrainView, NodeChanged

POLL_S = 0.2
NAMED_MAX = 5
JOBS_NAMED_MAX = 3  # in hints
# Extra time to wait for replacements, once the drain's deadline and the tasks' stop_timeout are over.
DEADLINE_GRACE_S = 300.0
# If a task has not started moving after this long, it is possible that no other node has room for
# it.
EXPLAIN_AFTER_S = 10.0
EXPLAIN_EVERY_S = 5.0
BALANCER_WAIT_S = 30.0  # enough for three failed health checks, ten seconds apart


def displaced(plan: NodePlanView) -> tuple[str, ...]:
    """Return the names of the tasks that would be stopped and would not fit on any other node."""
    names = set()
    for job in plan.jobs:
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


def _jobs_of(task_names: Iterable[str]) -> list[str]:
    return sorted({name.partition(".")[0] for name in task_names})


class DrainWatch:
    """A watcher that shows a drain's progress. Create it before the drain starts."""

    def __init__(self, client: Client, node: str, shown: Display) -> None:
        self.progress = client.drain_progress(node, {})
        self.volumes = DrainVolumes(client, node)
        jobs = _jobs_of((*self.progress.moving, *self.progress.staying))
        stops_s = (stop_s(job) for job in client.jobs() if job.name in jobs)
        self.overtime_s = DEADLINE_GRACE_S + max(stops_s, default=0.0)  # after the deadline
        self._client = client
        self._node = node
        self._shown = shown
        self._printed_lines: set[str] = set()
        self._explained_jobs: set[str] = set()

    def until_done(self, drain: NodeChanged, deadline: str, timeout_s: float | None) -> None:
        """Show the progress until the drain is done. Raise CommandError if it fails or times out.

        Without `timeout_s`, the limit follows from the deadline, and restarts while volumes copy.
        """
        limit_s = timeout_s or parse_duration_ms(deadline) / 1000 + self.overtime_s
        waiting_since = time.monotonic()
        explain_at = waiting_since + EXPLAIN_AFTER_S
        try:
            while True:
                now = time.monotonic()
                self._update(drain)
                if self.progress.done:
                    return
                if self.volumes.is_copying and timeout_s is None:
                    waiting_since = now
                if now >= explain_at:
                    explain_at = now + EXPLAIN_EVERY_S
                    for job in _jobs_of(self.progress.moving):
                        self._explain(job, is_stalled=now - waiting_since >= EXPLAIN_AFTER_S)
                if now - waiting_since > limit_s:
                    self._raise_if_unfinished()
                time.sleep(max(POLL_S, time.monotonic() - now))  # poll at most half of the time
        finally:
            self._shown.pause()

    def _update(self, drain: NodeChanged) -> None:
        self.progress = self._client.drain_progress(drain.id, self.progress.seen, drain.index)
        if not self.progress.draining:
            what = f"the drain of {drain.name} was cancelled"
            raise CommandError(FAILED, what, hint=f"cube node show {drain.name}")
        self.volumes.update(self._shown)
        tasks = self.progress.tasks
        self._shown.update(tasks, {task.id for task in tasks if task.node_id == drain.id})

    def _raise_if_unfinished(self) -> None:
        """Raise the error for a timeout, unless only the agent's brief wait for a place remains."""
        node = self._node
        if moving := self.progress.moving:
            what = f"{plural(len(moving), 'task')} still on {node}: {listed(moving, NAMED_MAX)}"
            hint = f"cube node show {node}   cube plan drain {node}"
        elif volumes := self.progress.moving_volumes:
            what = f"volume {volumes[0]} is still on {node}"
            hint = f"cube volume history {volumes[0]}"
        elif starting := self.progress.starting:
            what = f"{starting[0]} has left {node}, but is not healthy yet"
            hint = f"cube why {_jobs_of(starting[:1])[0]}"
        else:
            return
        raise CommandError(TIMED_OUT, f"timed out: {what}", hint=hint)

    def _explain(self, job: str, *, is_stalled: bool) -> None:
        """Explain once why a job's tasks have stalled. Otherwise, report only pulls and peers."""
        try:
            explanations = self._client.why(job).explanations
        except ApiProblem:
            return  # the job was removed in the meantime
        explains_all = is_stalled and job not in self._explained_jobs
        if explains_all:
            self._explained_jobs.add(job)
        for explanation in explanations:
            line = f"  {job}.{explanation.group}: {clean(explanation.summary)}"
            codes = {reason.code for reason in explanation.reasons}
            if line in self._printed_lines or not (explains_all or codes & {PULLING, AWAITS_PEER}):
                continue
            self._printed_lines.add(line)
            self._shown.pause()
            note(line)
            if AWAITS_PEER in codes:
                for hint in explanation.suggestions:
                    note(f"    try: {clean(hint)}")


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
    action = f"drain {name}"
    lines = [clean(loss) for loss in plan.losses]
    if unplaced:
        action += " and stop that task" if len(unplaced) == 1 else " and stop those tasks"
        found = (one for job in plan.jobs for one in job.explanations if one.kind == "unplaced")
        lines.append(unplaced_message(unplaced))
        lines += [f"{one.job}/{one.group}: {clean(one.summary)}" for one in found][:NAMED_MAX]
    if lines:
        hint = f"cube plan drain {name}\ncube node drain --yes {name}"
        confirm(action, lines, yes=yes, hint=hint)
        if yes:
            note("\n".join(lines))
    node = plan.node
    if detach:
        _start(settings, node, deadline)
        print_staying(node, plan.volumes, note)
        _raise_if_unplaced(node, unplaced)
        settings.report.done(f"draining {node}", "detached")
        note(f"next: cube node show {node}")
        return
    result = _drain_and_wait(settings, node, deadline)
    unplaced_at_deadline = set(unplaced).intersection(result.staying)
    _raise_if_unplaced(node, sorted({*result.unplaced, *unplaced_at_deadline}))
    settings.report.done(f"{node} is drained")
    note(f"next: cube node undrain {node}   cube node rm {node} once it is down")


def _start(settings: Settings, node: str, deadline: str) -> NodeChanged:
    drain = settings.client.drain(node, deadline)
    settings.report.change(drain)
    note(f"draining {node}; to cancel: cube node undrain {node}")
    return drain


def _raise_if_unplaced(node: str, unplaced: Sequence[str]) -> None:
    if unplaced:
        hints = [f"cube why {job}" for job in _jobs_of(unplaced)[:JOBS_NAMED_MAX]]
        hints.append(f"cube node undrain {node}")
        raise CommandError(UNPLACED, unplaced_message(unplaced), hint="\n".join(hints))


def wait_for_balancers(client: Client, drained_at: float, timeout_s: float | None) -> None:
    """Give trusted load balancers time to see the health check fail. `drained_at` is monotonic."""
    left_s = drained_at + min(BALANCER_WAIT_S, timeout_s or BALANCER_WAIT_S) - time.monotonic()
    if left_s > 0 and client.settings().ingress_trusted_proxies and len(client.nodes()) > 1:
        note(
            f"  waiting {math.ceil(left_s)}s for load balancers to notice that {HEALTH_PATH} fails, "
            "because ingress_trusted_proxies is set"
        )
        time.sleep(left_s)


def _drain_and_wait(settings: Settings, node: str, deadline: str) -> DrainView:
    """Drain the node, wait until its tasks and visitors have left, and print the result."""
    client = settings.client
    shown = display(settings)
    watch = DrainWatch(client, node, shown)
    drain = _start(settings, node, deadline)
    drained_at = time.monotonic()
    retry_during_outages(settings, client, shown.pause)
    try:
        watch.until_done(drain, deadline, settings.timeout_s)
        wait_for_visitors(client, drain.id, settings.timeout_s)
        wait_for_balancers(client, drained_at, settings.timeout_s)
    except KeyboardInterrupt:
        shown.interrupted()
        note(f"stopped watching; {node} keeps draining. next: cube node show {node}")
        raise click.exceptions.Exit(INTERRUPTED) from None
    _print_result(node, deadline, watch.progress, watch.volumes.moved)
    return watch.progress


def _print_result(node: str, deadline: str, result: DrainView, volumes: Sequence[str]) -> None:
    if result.moved:
        note(f"{plural(len(result.moved), 'task')} moved from {node} to other nodes")
    if volumes:
        note(f"{plural(len(volumes), 'volume')} moved: {listed(volumes, NAMED_MAX)}")
    if result.finished:
        note(f"{plural(len(result.finished), 'task')} finished")
    if result.staying:
        verb = "stays" if len(result.staying) == 1 else "stay"
        names = ", ".join(result.staying)
        note(f"{names} {verb} on {node} until the deadline ({deadline}), unless finished earlier")
    for rollout in result.held_by:
        note(f"{rollout.job}: {rollout_summary(rollout)}. next: cube deployment show {rollout.job}")
    if not (result.seen or result.staying):
        note(f"{node} has no tasks")
    print_staying(node, result.staying_volumes, note)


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
