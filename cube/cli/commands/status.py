"""The `cube status` command, which summarizes the cluster or one job."""

from collections import Counter
from collections.abc import Sequence

import click

from cube.cli.app_addresses import print_answers
from cube.cli.commands.jobs.job import first_job
from cube.cli.commands.jobs.job_runs import print_runs
from cube.cli.commands.tasks.ps import present, print_tasks
from cube.cli.context import Settings, command
from cube.cli.exits import clean
from cube.cli.forecasts import describe_project, print_verdict, read_projects
from cube.cli.job_state import from_cluster, has_checks, rollout_summary, spec_of, spelling_of
from cube.cli.next_runs import next_run, note_schedules
from cube.cli.output import Style, age, note, out, table
from cube.cli.problems import print_problems, print_with_problems
from cube.cli.waiting.failures import failure_hints, note_data_advice
from cube.client.client import Client
from cube.model.units import format_size, plural
from cube.model.views.jobs import GroupCounts, JobView, RunView
from cube.model.views.nodes import NodeView
from cube.model.views.summary import ProjectSummary
from cube.model.views.tasks import TaskView

BAR_CELLS = 10
RUNS_SHOWN = 5  # number of cron runs shown; `cube job runs` lists them all


@command("status")
@click.argument("job", required=False, metavar="[JOB]")
def status(settings: Settings, job: str | None) -> None:
    """Show the status of the cluster, or of a job and its groups and tasks."""
    client = settings.client
    if settings.output == "json":
        body = client.read_raw(f"/v1/jobs/{job}" if job else "/v1/status")
        more = {} if job else {"projects": client.summary().projects}
        print_with_problems(body, client.attention(job or ""), **more)
        return
    if job:
        _print_job(settings, client, client.job(job))
    else:
        _print_cluster(settings, client)


def _print_cluster(settings: Settings, client: Client) -> None:
    style = Style(settings)
    is_wide = settings.output == "wide"
    cluster = client.status()
    nodes = client.nodes()
    summary = client.summary()
    ready = sum(node.status == "ready" and not node.engine_down_at for node in nodes)
    name = style.paint(cluster.cluster_name, "bold")
    out(f"Cluster {name}: {ready} of {plural(len(nodes), 'host')} up")
    if is_wide:
        leader = cluster.leader.name if cluster.leader else style.paint("none", "red")
        lag = cluster.commit_index - cluster.applied_index
        out(f"leader {leader}   raft commit {cluster.commit_index}, lag {lag}")
        _print_reserved_resources(nodes)
        if cluster.last_backup_at:
            out(f"Cluster state backed up {age(cluster.last_backup_at)} ago")
    if floating := cluster.floating_address:
        holder = floating.node or style.paint("no node", "red")
        out(f"Floating address {floating.address} on {holder}")
    if summary.projects:
        out()
        _print_projects(style, summary.projects, is_wide=is_wide)
        for rollout in client.deployments(latest=True):
            if progress := rollout_summary(rollout):
                out(f"{rollout.job}: {progress}")
        out()
    found = client.attention()
    print_problems(found)
    is_all_up = not any(project.is_short and not project.is_minor for project in summary.projects)
    if not summary.projects:
        example = first_job([node.drivers for node in nodes])
        note(f"nothing is deployed yet. next: cube run compose.yaml   {example}")
    elif is_wide:
        print_verdict(client)
    elif summary.risks:
        out("\n".join(map(clean, summary.risks)))
    elif ready == len(nodes) and is_all_up and all(finding.expected for finding in found.items):
        out("nothing needs your attention")


def _print_projects(style: Style, projects: Sequence[ProjectSummary], *, is_wide: bool) -> None:
    shown = [project for project in projects if is_wide or not project.is_minor]
    table(
        ["NAME", "STATE", "SERVICES", "VERSION", "DATA", "BACKUP"],
        [_project_row(style, project) for project in shown],
        spare=["SERVICES"],
    )
    previews = [project for project in projects if project.preview_of and not is_wide]
    for name, count in Counter(preview.preview_of for preview in previews).items():
        up = sum(preview.preview_of == name and preview.state == "up" for preview in previews)
        out(f"and {plural(count, 'preview')} of {name}, {up} up")
    for project in shown:
        if project.is_rollback:
            out(clean(f"{project.name} v{project.version}: {project.change}"))
        if project.restore_test:
            out(clean(f"{project.name}: {project.restore_test}"))


def _project_row(style: Style, project: ProjectSummary) -> list[str]:
    commit = f" ({project.commit})" if project.commit else ""
    behind = f", copy {age(project.copied_at)} old" if project.copied_at else ""
    backup = [] if project.backup == "ok" else [style.state(project.backup)]
    backup += (
        [f"{'last good ' if backup else ''}{age(project.backup_at)} ago"]
        if project.backup_at
        else []
    )
    return [
        project.name,
        style.state(project.state),
        f"{project.services_up} of {project.services}",
        f"v{project.version}{commit}, {age(project.deployed_at)} ago",
        style.state(project.data) + behind or "–",
        ", ".join(backup) or "–",
    ]


def _print_reserved_resources(nodes: list[NodeView]) -> None:
    cpu = sum(node.capacity.cpu for node in nodes if node.status == "ready")
    memory = sum(node.capacity.memory for node in nodes if node.status == "ready")
    cpu_used = sum(node.reserved.cpu for node in nodes if node.status == "ready")
    memory_used = sum(node.reserved.memory for node in nodes if node.status == "ready")
    tasks = sum(node.tasks for node in nodes)
    out(
        f"Tasks {tasks}\nReserved  CPU {_bar(cpu_used, cpu)} {cpu_used:.3g}/{cpu:.3g} cores   "
        f"memory {_bar(memory_used, memory)} {format_size(memory_used)} / {format_size(memory)}"
    )


def _bar(used: float, whole: float) -> str:
    cells = 0 if whole <= 0 else min(BAR_CELLS, round(BAR_CELLS * used / whole))
    return "[" + "#" * cells + "-" * (BAR_CELLS - cells) + "]"


def _print_rollout(client: Client, job: JobView) -> None:
    """Print the progress of the job's latest rollout, and any version that was rolled back."""
    newest = client.deployment(job.name)
    if newest.rolls_back and not spelling_of(job).is_compose:
        hint = failure_hints(job.name, newest.rolls_back, client.tasks(job.name))[0]
        out(f"v{newest.rolls_back} failed and was rolled back to v{newest.from_version}: {hint}")
    note_data_advice(newest)
    if summary := rollout_summary(newest):
        out(summary)


def _healthy_or_completed(
    job: JobView, name: str, counts: GroupCounts, tasks: Sequence[TaskView]
) -> str:
    """Return a group's count of completed or healthy tasks, formatted for the status table.

    Return a dash if health is unknown because neither the job nor its image has health checks.
    """
    if job.type in ("batch", "cron"):
        return str(counts.completed)
    if counts.completed >= counts.count > 0 and spec_of(job, name).get("one_shot"):
        return "done"
    is_checked = any(task.health for task in tasks if task.group == name)
    return str(counts.healthy) if is_checked or has_checks(job, name) else "–"


def _newest_runs(job: JobView) -> list[RunView]:
    """Return the newest runs, or the last run of each group if several have a schedule."""
    if len(job.schedules) > 1:
        return list({run.group: run for run in reversed(job.runs)}.values())
    return list(job.runs[:RUNS_SHOWN])


def _print_job(settings: Settings, client: Client, job: JobView) -> None:
    style = Style(settings)
    spelling = spelling_of(job)
    if spelling.is_compose:
        own = [
            item for item in client.summary().projects if job.name in (item.name, item.preview_of)
        ]
        _print_projects(style, own, is_wide=True)
        out()
    else:
        out(
            f"{style.paint(job.name, 'bold')} v{job.version}   {job.type}   "
            f"{style.state(job.status)}   created {age(job.created_at)} ago"
        )
    runs_to_completion = job.type in ("batch", "cron")
    tasks = present(client.tasks(job.name, one_offs=True))
    if not runs_to_completion:
        _print_rollout(client, job)
    for project in read_projects(client, [job.name]):
        out(describe_project(project))
    problems = client.attention(job.name)
    print_problems(problems)
    rows = [
        [
            spelling.service(name),
            *map(
                str,
                (
                    g.count,
                    g.running,
                    _healthy_or_completed(job, name, g, tasks),
                    g.pending,
                    g.failed,
                ),
            ),
        ]
        for name, g in sorted(job.groups.items())
        if name not in job.schedules
    ]
    middle = "COMPLETED" if runs_to_completion else "HEALTHY"
    if rows:
        table([spelling.group_noun.upper(), "COUNT", "RUNNING", middle, "PENDING", "FAILED"], rows)
    for image, digest in sorted(job.digests.items()):
        source = ", from this cluster" if image in job.cluster_images else ""
        out(f"image {clean(image)} is {clean(digest)}{source}")
    if named := [image for image in job.cluster_images if image not in job.digests]:
        out(from_cluster(named))
    if job.runs:
        out()
        print_runs(settings, _newest_runs(job))
    if tasks:
        out()
        print_tasks(settings, tasks)
    services = client.services(job.name)
    if any(service.answers for service in services):
        out()
        out("reachable at")
        print_answers(services, hint=f"cube service ls {job.name}")
    if job.type == "cron":
        note(next_run(job))
        return
    note_schedules(job)
    has_problems = problems.items or any(group.pending for group in job.groups.values())
    note(f"next: cube why {job.name}" if has_problems else f"next: cube logs {job.name}")
