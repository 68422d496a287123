"""Handlers that list the runs of a job and trigger a run manually."""

from cube.api import query, render
from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.lookup import find_job
from cube.model import commands
from cube.model.outcome import RunStarted
from cube.model.views.answers import Page
from cube.model.views.jobs import RunTriggered, RunView


async def list_runs(call: Call) -> Reply[Page[RunView]]:
    """List the runs of a cron job, or of a job's groups that have a schedule, newest first."""
    job = find_job(call.state, call.path("job"))
    group = query.group_name(call.query)
    runs = tuple(run for run in render.run_views(job) if group in ("", run.group))
    return call.json(Page(runs, None, call.state.index))


async def trigger_run(call: Call) -> Reply[RunTriggered]:
    """Run a cron job, or a group that has a schedule, now."""
    name = call.path("job")
    data = await read_empty_body(call)
    group = query.group_name(call.query)
    proposed = await call.propose(commands.TriggerJob(name, group), data + group.encode())
    outcome = proposed.outcome
    assert isinstance(outcome, RunStarted), outcome
    return call.json(RunTriggered(outcome.name, outcome.run, proposed.index), status=201)
