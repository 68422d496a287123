"""The `cube why` command, which explains why a job or task is not running."""

from typing import Any

import click

from cube.cli.context import Settings, command
from cube.cli.exits import clean
from cube.cli.explanations import print_explanations
from cube.cli.job_state import display_state, serves
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import Style, age, out, raw, table
from cube.cli.problems import print_findings, print_with_problems, without_repeats
from cube.model.autoscaling import ScaleReason
from cube.model.diagnostics.explain import ExplanationKind
from cube.model.finding_records import FindingCode
from cube.model.views.jobs import JobView
from cube.model.views.why import ScalingView

_REMARKS = (ExplanationKind.ROLLED_BACK, ExplanationKind.REFUSED, ExplanationKind.SHARED_HOST)


@command("why")
@click.argument("name", required=False, metavar="[JOB|TASK]")
def why(settings: Settings, name: str | None) -> None:
    """Explain why a job or task is not running, node by node, or list all problems."""
    client = settings.client
    if name is None:
        _print_all(settings)
        return
    if names_group(name):
        name = find_group(client, name)[0].name
    job, task_id = job_of(client, name)
    if settings.output == "json":
        print_with_problems(client.read_raw(f"/v1/jobs/{job}/why"), client.attention(job))
        return
    answer = client.why(job)
    explanations = answer.explanations
    if task_id is not None:
        task = client.task(task_id)
        explanations = tuple(
            item for item in explanations if item.group == task.group and task.slot in item.slots
        )
        _print_task(settings, task)
    found = client.job(job)
    problems = client.attention(job)
    is_amiss = any(
        not one.expected and one.code != FindingCode.ROLLOUT_FAILED for one in problems.items
    )
    has_no_problems = not is_amiss and all(item.kind in _REMARKS for item in explanations)
    if has_no_problems and task_id is None:
        out(_status_line(settings, found, answer.status))
    if task_id is None:
        print_findings(without_repeats(problems, explanations), f"cube why {job}")
    print_explanations(explanations, out)
    for scaling in answer.autoscaling if task_id is None else ():
        _print_scaling(job, scaling)
    if has_no_problems and task_id is None:
        out(f"next: cube ps {job}")


def _print_all(settings: Settings) -> None:
    if settings.output == "json":
        raw(settings.client.read_raw("/v1/attention"))
        return
    problems = settings.client.attention()
    print_findings(without_repeats(problems), "cube why")
    if all(one.expected for one in problems.items):
        out("nothing needs attention")


def _status_line(settings: Settings, job: JobView, status: str) -> str:
    """Return the status line for a job that has no problems.

    The line describes tasks as healthy if their checks pass, and as running if they have no checks.
    """
    if status == "completed":
        return f"{job.name} {Style(settings).state(status)}"
    summary = f"{job.name} is {Style(settings).state(status)}"
    if status != "running":
        return summary
    states = {display_state(task) for task in settings.client.tasks(job.name) if serves(task)}
    return f"{summary}; all tasks are {'healthy' if states == {'healthy'} else 'running'}"


def _print_scaling(job: str, scaling: ScalingView) -> None:
    name = f"{job}/{scaling.group}"
    out(f"{name} is autoscaled: {clean(scaling.summary)}")
    for decision in scaling.decisions:
        out(f"  {age(decision.at)} ago, {clean(decision.message)}")
    last = scaling.decisions[-1] if scaling.decisions else None
    if last is not None and last.reason == ScaleReason.AT_MAX and last.count == scaling.max:
        out(f"  try: cube update {name} --max {2 * scaling.max}")


def _print_task(settings: Settings, task: Any) -> None:
    style = Style(settings)
    health = f", {task.health}" if task.health else ""
    place = f" on {task.node_name}" if task.node_name else ""
    out(f"{task.name} is {style.state(task.state)}{health}{place}")
    rows = [
        [age(entry.at), entry.state, str(entry.attempt), clean(entry.reason), clean(entry.message)]
        for entry in task.history
    ]
    if rows:
        table(["AGO", "STATE", "ATTEMPT", "REASON", "MESSAGE"], rows, below="MESSAGE")
