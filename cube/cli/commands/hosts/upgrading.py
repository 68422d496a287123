"""Replace the executable of each node and restart its agent, for `cube host upgrade`."""

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from cube.cli.commands.hosts import health, planning, remote, rolling, software
from cube.cli.commands.hosts.rolling import Step
from cube.cli.commands.hosts.software import Program
from cube.cli.confirm import announce_and_confirm
from cube.cli.context import Settings
from cube.cli.exits import FAILED, TIMED_OUT, USAGE, CommandError
from cube.cli.job_state import spec_of
from cube.cli.output import note
from cube.model.units import listed, plural
from cube.model.views.jobs import JobView
from cube.model.views.nodes import NodeView

START_TIMEOUT_S = 300
NAMED_MAX = 10
RESTORED = 90  # the script's exit code if the old executable is running again
# `agent install` brings a unit that it wrote up to date, and restarts the agent only if that changed.
_SWITCH = f"""\
invocation() {{ systemctl show --value --property InvocationID cube; }}
restart() {{
  before=$(invocation)
  if head -n 1 /etc/systemd/system/cube.service | grep -q 'cube agent install'; then
    "$program" agent install || [ $? = {TIMED_OUT} ] || return
  fi
  [ "$(invocation)" = "$before" ] && verb=restart || verb=start
  timeout {START_TIMEOUT_S} systemctl $verb cube || {{ journalctl -u cube -o cat -n 10; return 1; }}
}}
trap 'rm -f "$program.old"' EXIT
if [ -e "$program.new" ]; then ln -f "$program" "$program.old"; mv "$program.new" "$program" || exit; fi
said=$(restart 2>&1) && exit
echo "$said"
mv "$program.old" "$program" 2>/dev/null && restart >/dev/null 2>&1 && exit {RESTORED}
exit 1
"""


def upgrade(settings: Settings, names: Sequence[str], path: Path | None, *, yes: bool) -> None:
    """Give the nodes the executable at `path`, or that of this Cube. Raise CommandError on failure."""
    planning.check_release(settings.client.nodes())
    steps = rolling.find_steps(settings, names)
    hosts = [step.host for step in steps]
    remote.for_each(steps, _check_installation, at_once=1)
    software.check_program(path, hosts)
    programs = {one: software.program_for(one, path) for one in {h.architecture for h in hosts}}
    steps = [
        step
        for step in steps
        if step.host.sha256 != programs[step.host.architecture].sha256
        or programs[step.host.architecture].version not in ("", step.node.version)
        or "stale-agent" in step.host.has
    ]
    if not steps:
        note("nothing to upgrade: the nodes already run this executable")
        return
    lines = [f"  {step.node.name} ({step.host}) runs {step.node.version}" for step in steps]
    lines += [*interruptions(settings.client.jobs()), *rolling.known_problems(settings)]
    action = f"upgrade {plural(len(steps), 'node')}{settings.at_cluster}, one at a time"
    announce_and_confirm(action, lines, yes=yes)
    again = "cube host upgrade" + (f" --program {shlex.quote(str(path))}" if path else "")

    def change(step: Step) -> None:
        program = programs[step.host.architecture]
        _switch(step, program)
        health.wait_until_clear(
            lambda: _other_version(settings.client.node(step.node.id), program.version),
            settings.timeout_s,
        )

    rolling.one_by_one(settings, steps, change, again)
    note(f"upgraded {plural(len(steps), 'node')}")
    note("next: cube status")


def _other_version(node: NodeView, version: str) -> list[str]:
    """Return a fault unless the cluster itself sees the node run the new version."""
    if version in ("", node.version):
        return []
    return [f"{node.name} runs {node.version} instead of {version}"]


def _check_installation(step: Step) -> None:
    if "python-program" in step.host.has or not step.host.sha256:
        raise CommandError(
            USAGE,
            f"cannot upgrade {step.node.name}",
            "its agent is not a service that runs Cube's single executable",
            "upgrade that node the way you installed it, and pass only the other nodes to this command",
        )


def interruptions(jobs: Sequence[JobView]) -> Iterator[str]:
    """Yield the lines that say what the restart of an agent does to the jobs."""
    yield "no jobs will be interrupted: tasks keep running while their agent restarts"
    leased = [
        f"{job.name}/{group}"
        for job in jobs
        for group in job.groups
        if spec_of(job, group).get("on_partition") == "stop"
    ]
    if leased:
        yield (
            "  these groups will be stopped if a restart takes longer than their lost_after: "
            f"{listed(leased, NAMED_MAX)}"
        )


def _switch(step: Step, program: Program) -> None:
    host = step.host
    if host.sha256 != program.sha256:
        software.upload(host, program, f"{host.program}.new")
    note(f"{host}: restarting the agent")
    script = f"{remote.EXCLUSIVELY}program={shlex.quote(host.program)}\n{_SWITCH}"
    result = remote.attempt(host.destination, script, timeout_s=4 * START_TIMEOUT_S)
    if result.code:
        outcome = "; rolled back to the previous release" if result.code == RESTORED else ""
        raise CommandError(
            FAILED,
            f"the new agent failed to start on {step.node.name}{outcome}",
            remote.last_lines(result.output + result.errors),
            f"journalctl -u cube    on {host}",
        )
