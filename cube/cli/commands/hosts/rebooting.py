"""Drain, reboot and undrain each node, for `cube host reboot`."""

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence

from cube.cli.commands.dns import wait_for_visitors
from cube.cli.commands.hosts import health, remote, rolling
from cube.cli.commands.hosts.rolling import Step
from cube.cli.commands.hosts.survey import Host, survey
from cube.cli.commands.nodes.drain import (
    DrainWatch,
    displaced,
    wait_for_balancers,
)
from cube.cli.confirm import announce_and_confirm
from cube.cli.context import Settings
from cube.cli.exits import TIMED_OUT, CommandError
from cube.cli.forecasts import print_verdict
from cube.cli.job_state import ENDED, is_everywhere, serves, spec_of
from cube.cli.output import note
from cube.cli.waiting.watching import display, retry_during_outages
from cube.client.errors import ClientError
from cube.client.ssh import EXIT_SSH
from cube.model.network.ingress import INGRESS_JOB
from cube.model.units import format_duration, listed, plural
from cube.model.views.dry_runs import NodePlanView
from cube.model.views.jobs import JobView
from cube.model.views.tasks import TaskView

DEADLINE_S = 300  # of each drain
BOOT_TIMEOUT_S = 900.0
SURVEY_TIMEOUT_S = 60.0
POLL_S = 2.0
NAMED_MAX = 10
SPARE_VOTERS_MIN = 3  # with fewer voters, none can be spared


def reboot(settings: Settings, names: Sequence[str], *, yes: bool) -> None:
    """Reboot the hosts one at a time. Raise CommandError at the first failure."""
    steps = rolling.find_steps(settings, names)
    client = settings.client
    jobs = {job.name: job for job in client.jobs()}
    tasks = client.tasks(one_offs=True)
    voters = [voter.id for voter in client.status().voters]
    lines = []
    for node, host in steps:
        plan = client.plan_node(node.id, "drain", f"{DEADLINE_S}s")
        effects = list(interruptions(plan, jobs, tasks))
        if node.id in voters and len(voters) < SPARE_VOTERS_MIN:
            effects.append("the cluster will have no quorum until the host is back")
        if node.draining:
            effects.append(
                f"the node is draining, and accepts no tasks until you run cube node undrain {node.name}"
            )
        lines.append(f"  {node.name} ({host}){':' if effects else ': no jobs will be interrupted'}")
        lines += [f"    {effect}" for effect in effects]
    if len(steps) > 1:
        lines.append("tasks may be interrupted again when the host they moved to reboots")
    if any(node.in_dns for node, _ in steps):
        lines.append(
            "each host is first removed from the sites' DNS records, if another host can take its place"
        )
    lines.append("clients that use a host's own address cannot connect while it reboots")
    lines += rolling.known_problems(settings)
    action = f"reboot {plural(len(steps), 'host')}{settings.at_cluster}, one at a time"
    announce_and_confirm(action, lines, yes=yes)
    retry_during_outages(settings, client)
    rolling.one_by_one(settings, steps, lambda step: _cycle(settings, step), "cube host reboot")
    note(f"rebooted {plural(len(steps), 'host')}")
    print_verdict(client)
    note("next: cube rebalance    tasks do not move back automatically")


def interruptions(
    plan: NodePlanView, jobs: Mapping[str, JobView], tasks: Sequence[TaskView]
) -> Iterator[str]:
    """Yield a line for each way in which a drain and a reboot interrupt the node's tasks.

    A task without a volume is left out if another task of its group keeps serving.
    """
    live = [task for task in tasks if task.state not in ENDED]
    elsewhere = {(one.job, one.group) for one in live if one.node_name != plan.node and serves(one)}
    moves = {name: bool(one.target) for one in plan.volumes for name in one.tasks}
    placeless = displaced(plan)
    fates: dict[str, list[str]] = {}
    for task in live:
        job = jobs.get(task.job)
        if task.node_name != plan.node or task.job == INGRESS_JOB:
            continue
        if task.standby:
            fate = "stopped, leaving its database temporarily unprotected"
        elif job is None or task.one_off or job.type not in ("service", "system"):
            fate = f"stopped unless finished within {format_duration(DEADLINE_S * 1000)}"
        elif moves.get(task.name):
            fate = "down while its volumes move"
        elif task.name not in moves and (task.job, task.group) in elsewhere:
            continue
        elif task.name in moves or task.name in placeless or is_everywhere(job, task.group):
            fate = "down until the host is back"
        elif spec_of(job, task.group).get("update", {}).get("order") != "start-first":
            fate = "down while it restarts on another host"
        else:
            continue
        fates.setdefault(fate, []).append(task.name)
    for fate, names in fates.items():
        yield f"{fate}: {listed(sorted(set(names)), NAMED_MAX)}"


def _cycle(settings: Settings, step: Step) -> None:
    client = settings.client
    node = step.node
    was_draining = client.node(node.id).draining  # then it is the user's to undrain
    as_before = health.as_now(client, node.id)
    try:
        _drain(settings, step)
        note(f"{node.name}: rebooting")
        _restart(step.host, settings.timeout_s or BOOT_TIMEOUT_S)
        health.wait(client, as_before, settings.timeout_s)
    finally:
        # Undrain after a failure too, because the next run would take the drain for the user's.
        is_draining = True
        with contextlib.suppress(ClientError):
            if not was_draining:
                client.end_drain(node.id)
                is_draining = False
        if is_draining:
            note(
                f"warning: {node.name} accepts no tasks until you run cube node undrain {node.name}"
            )


def _drain(settings: Settings, step: Step) -> None:
    """Move the node's tasks away, and let those that end by themselves do so."""
    client = settings.client
    node = step.node
    deadline = f"{DEADLINE_S}s"
    plan = client.plan_node(node.id, "drain", deadline)
    watch = DrainWatch(client, node.name, display(settings))
    note(f"{node.name}: draining")
    drain = client.drain(node.id, deadline)
    drained_at = time.monotonic()
    # If nothing can move, waiting for the deadline would only prolong the outage.
    if watch.progress.moving_volumes or any(move.node for job in plan.jobs for move in job.moves):
        watch.until_done(drain, deadline, settings.timeout_s)
    give_up_at = time.monotonic() + (settings.timeout_s or DEADLINE_S + watch.overtime_s)
    shown: tuple[str, ...] = ()
    while (names := client.drain_progress(node.id, {}).finishing) and time.monotonic() < give_up_at:
        if names != shown:
            shown = names
            note(f"  waiting for {listed(names, NAMED_MAX)} to finish")
        time.sleep(POLL_S)
    wait_for_visitors(client, node.id, settings.timeout_s)
    wait_for_balancers(client, drained_at, settings.timeout_s)


def _restart(host: Host, timeout_s: float) -> None:
    """Reboot the host, and wait until it has booted again and its agent is running."""
    boot = survey(host.destination).boot
    result = remote.attempt(host.destination, "systemctl reboot")
    if result.code not in (0, EXIT_SSH):  # the connection may close first
        raise remote.failure(host.destination, "reboot", result)
    give_up_at = time.monotonic() + timeout_s
    why = ""
    while time.monotonic() < give_up_at:
        time.sleep(POLL_S)
        try:
            now = survey(host.destination, SURVEY_TIMEOUT_S)
        except CommandError as error:
            why = error.why or error.what
            continue
        if now.boot != boot and now.service == "active":
            return
        why = "the host has not shut down" if now.boot == boot else f"its agent is {now.service}"
    what = f"{host} did not come back within {format_duration(round(timeout_s * 1000))}"
    raise CommandError(TIMED_OUT, what, why, "check the host's console at your provider")
