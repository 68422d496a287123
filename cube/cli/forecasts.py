"""Print the forecast of hosts' losses, for `cube plan`, `cube status` and `cube run`."""

import contextlib
from collections.abc import Collection, Sequence

from cube.cli.context import Settings
from cube.cli.exits import FAILED, OK, clean
from cube.cli.output import Style, note, out, print_json_result
from cube.client.client import Client
from cube.client.errors import ClientError
from cube.model.units import format_duration, listed
from cube.model.views.forecast import (
    COMES_BACK,
    STAYS_DOWN,
    STAYS_UP,
    GroupForecastView,
    HostForecastView,
    JobForecastView,
    ProjectView,
)

NAMES_SHOWN_MAX = 20
RISKS_SHOWN_MAX = 3
PROJECTS_SHOWN_MAX = 5
_COLORS = {STAYS_UP: "green", COMES_BACK: "yellow", STAYS_DOWN: "red"}


def plan_any_loss(settings: Settings) -> int:
    """Print what the loss of each host would do, and return the exit code."""
    found = settings.client.forecast()
    print_json_result(settings, found)
    if settings.output != "json":
        for host in found.hosts:
            print_host(Style(settings), host, found.projects)
            out()
        for project in found.projects:
            out(describe_project(project))
        out(clean(found.verdict))
        if found.unchecked:
            note(f"next: cube plan lose {found.unchecked[0]}")
    return OK if found.survives else FAILED


def print_host(style: Style, host: HostForecastView, projects: Sequence[ProjectView]) -> None:
    """Print the fate of each job after the loss of the host, worst first.

    Omit fixes that already appear in the verdicts in `projects`.
    """
    given = {(one.job, one.fix) for one in projects}

    def line(outcome: str, text: str) -> None:
        label = f"{outcome.replace('_', ' '):<10}"
        out(f"  {style.paint(label, _COLORS[outcome])}  {clean(text)}")

    out(f"if {host.node} dies:")
    if not host.keeps_quorum:
        out(
            f"  {style.paint('no quorum ', 'red')}  too few voters are left, so nothing is replaced"
        )
        out(f"{'':14}fix: {host.quorum_fix}")
    for one in host.jobs:
        for shared in one.peers:
            label = style.paint("peers     ", "red" if shared.is_majority else "yellow")
            out(f"  {label}  {clean(f'{one.job}: {shared.reason}')}")
            out(f"{'':14}fix: {clean(shared.fix)}")
    sites = {site.name: site for one in host.jobs for site in one.sites}
    for site in sites.values():
        label = (
            style.paint("site down ", "red")
            if site.is_down
            else style.paint("site      ", "yellow")
        )
        out(f"  {label}  {clean(f'{site.name}: {site.reason}')}")
    for fix in dict.fromkeys(site.fix for site in sites.values() if site.fix):
        out(f"{'':14}fix: {clean(fix)}")
    groups = [(job, group) for job in host.jobs for group in job.groups]
    for outcome in (STAYS_DOWN, COMES_BACK, STAYS_UP):
        for job, group in groups:
            if group.outcome == outcome and (outcome != STAYS_UP or group.reason):
                line(outcome, describe_group(job, group))
                if group.fix not in ("", host.quorum_fix) and (job.job, group.fix) not in given:
                    out(f"{'':14}fix: {clean(group.fix)}")
    plain = [_name(job, one) for job, one in groups if one.outcome == STAYS_UP and not one.reason]
    if plain:
        line(STAYS_UP, listed(plain, NAMES_SHOWN_MAX))
    elif not groups and host.keeps_quorum:
        out("  nothing is affected")


def _name(job: JobForecastView, group: GroupForecastView) -> str:
    return f"{job.job}/{job.services.get(group.group, group.group)}"


def describe_group(job: JobForecastView, group: GroupForecastView) -> str:
    text = _name(job, group)
    if group.outcome == COMES_BACK:
        text += f" after about {format_duration(max(1000, group.back_after_ms))}"
    if group.loses_ms is not None:
        text += f", losing the last {format_duration(max(1000, group.loses_ms))} of writes"
    return f"{text}: {group.reason}" if group.reason else text


def describe_project(project: ProjectView) -> str:
    return clean(project.verdict_with_fix)


def _with_fix(text: str, fix: str) -> str:
    return clean(f"{text}; fix: {fix}" if fix else text)


def project_lines(projects: Sequence[ProjectView]) -> list[str]:
    """Return the first few verdicts, beginning with the projects that are not protected."""
    ordered = sorted(projects, key=lambda project: project.is_protected)
    lines = [clean(project.brief) or describe_project(project) for project in ordered]
    more = ["run cube plan lose to see the rest"] if len(lines) > PROJECTS_SHOWN_MAX else []
    return lines[:PROJECTS_SHOWN_MAX] + more


def read_projects(client: Client, jobs: Collection[str]) -> list[ProjectView]:
    """Return the verdicts on these jobs, unless the agent cannot give them."""
    with contextlib.suppress(ClientError):
        projects = client.forecast(is_brief=True).projects if jobs else ()
        return [one for one in projects if one.job in jobs]
    return []


def print_verdict(client: Client) -> None:
    """Print the forecast in a few lines, unless the agent cannot give it."""
    with contextlib.suppress(ClientError):
        found = client.forecast(is_brief=True)
        out(f"Forecast  {clean(found.verdict)}{'' if found.survives else ' (cube plan lose)'}")
        for line in project_lines(found.projects):
            out(f"{'':10}{line}")


def note_risks(client: Client, job: str) -> None:
    """Say which of the job's groups would stay down if a host died, if the agent can tell."""
    with contextlib.suppress(ClientError):
        risks = client.job_risks(job)
        for line in risk_lines(risks.hosts, risks.projects):
            note(line)


def risk_lines(
    hosts: Sequence[HostForecastView], projects: Sequence[ProjectView] = ()
) -> list[str]:
    """Return lines for the risks that a verdict's fix would not remove, then for the verdicts."""
    given = {one.fix for one in projects}
    lines = [
        clean(f"{job.job}: {one.reason}; fix: {one.fix}")
        for host in hosts
        for job in host.jobs
        for one in job.peers
    ]
    lines += [
        _with_fix(f"if {host.node} dies, {_name(job, one)} stays down: {one.reason}", one.fix)
        for host in hosts
        for job in host.jobs
        for one in job.groups
        if one.outcome == STAYS_DOWN and one.fix not in given
    ]
    more = ["run cube plan lose to see the rest"] if len(lines) > RISKS_SHOWN_MAX else []
    return lines[:RISKS_SHOWN_MAX] + more + project_lines(projects)
