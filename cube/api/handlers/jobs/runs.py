"""Handlers that list the runs of a cron job and trigger a run manually."""

from __future__ import annotations

from cube.api import render
from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.lookup import find_job
from cube.model import commands
from cube.model.outcome import RunStarted
from cube.model.views.answers import Page
from cube.model.views.jobs import RunTriggered, RunView


async def list_runs(call: Call) -> Reply[Page[RunView]]:
    """List the runs of a cron job, newest first."""
    job = find_job(call.state, call.path("job"))
    return call.json(Page(render.run_views(job), None, call.state.index))


async def trigger_run(call: Call) -> Reply[RunTriggered]:
    """Run a cron job now."""
    name = call.path("job")
    data = await read_empty_body(call)
    proposed = await call.propose(commands.TriggerJob(name), data)
    outcome = proposed.outcome
    assert isinstance(outcome, RunStarted), outcome
    return call.json(RunTriggered(outcome.name, outcome.run, proposed.index), status=201)
