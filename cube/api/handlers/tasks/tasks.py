"""Handlers for /v1/tasks, which show placed tasks and unfilled slots in a single list.

Rows are ordered by job, group, slot and age. A cursor is a position in that order and stays valid
across changes. Tasks of a deleted job remain listed until their nodes report that the tasks are
gone. Filtering by `pending` scans every job, while filtering by a rare state uses an index.
"""

import bisect
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Annotated

import msgspec

from cube.api import forwarding, query, render_tasks
from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.explanations import with_hidden_obstacles
from cube.api.handlers.tasks.checks import check_views
from cube.api.lookup import find_node, find_task
from cube.api.slots import Place, Unplaced, place_of
from cube.model import commands
from cube.model.cluster import Job
from cube.model.diagnostics.explain import Explanation
from cube.model.exposure import public_ports_of
from cube.model.ids import NodeId, TaskId
from cube.model.lifecycle import TaskState
from cube.model.network.ingress import INGRESS_JOB
from cube.model.outcome import Done, TaskStopped
from cube.model.parsing.signals import ACCEPTED, REAL_TIME_MAX, signal_name
from cube.model.proxy_trust import RESERVED, is_operator
from cube.model.task import Task
from cube.model.views.answers import Page
from cube.model.views.tasks import TaskChanged, TaskSignalled, TaskView
from cube.ports.cluster import Proposed

Row = Task | Unplaced

# In clusters with more nodes than this, task lists do not explain why a slot is empty, because
# finding the reason requires examining every node.
EXPLAINED_NODES_MAX = 1_000
_CURSOR: msgspec.msgpack.Decoder[Place] = msgspec.msgpack.Decoder(Place)
_STATES = [state.value for state in TaskState]
# Most tasks are in one of these states, and empty slots count as pending. For these states, jobs
# are scanned in order until the page is full.
_COMMON = frozenset({TaskState.RUNNING.value, TaskState.PENDING.value})


class TaskFilter(msgspec.Struct, frozen=True):
    """The criteria for listing tasks. A field that is None matches every task."""

    job: str | None = None
    group: str | None = None
    node_id: NodeId | None = None
    states: frozenset[str] | None = None

    def takes(self, row: Row) -> bool:
        if self.group is not None and row.group != self.group:
            return False
        if isinstance(row, Unplaced):
            return self.node_id is None and (
                self.states is None or TaskState.PENDING.value in self.states
            )
        return (self.job is None or row.job == self.job) and (
            self.states is None or row.state.value in self.states
        )


async def list_tasks(call: Call) -> Reply[Page[TaskView]]:
    """List tasks, and slots that have no task yet."""
    state = call.state
    node = call.query.get("node")
    wanted = TaskFilter(
        job=call.query.get("job"),
        group=call.query.get("group"),
        node_id=None if node is None else find_node(state, node).id,
        states=query.words(call.query, "state", _STATES),
    )
    limit = query.limit_of(call.query)
    after = query.cursor_of(call.query, _CURSOR)
    matches: list[tuple[Place, Row]] = []
    async for rows in _rows(call, wanted, after):
        for place, row in rows:
            if wanted.takes(row):
                matches.append((place, row))
                if len(matches) > limit:
                    break
        if len(matches) > limit:
            break
    page = matches[:limit]
    following = query.cursor_text(page[-1][0]) if len(matches) > limit else None
    rendered = call.api.rendered
    explanations: list[Explanation] | None = None
    if (
        wanted.job is not None
        and len(state.nodes) <= EXPLAINED_NODES_MAX
        and any(isinstance(row, Unplaced) for _, row in page)
    ):
        explanations = call.api.cluster.explain(state, wanted.job)
        explanations = with_hidden_obstacles(call, wanted.job, explanations)
    items = tuple(
        render_tasks.unplaced_view(row, explanations)
        if isinstance(row, Unplaced)
        else rendered.of(state, row)
        for _, row in page
    )
    return call.json(Page(items, following, state.index))


async def _rows(
    call: Call, wanted: TaskFilter, after: Place | None
) -> AsyncIterator[Iterable[tuple[Place, Row]]]:
    """Yield the candidate rows after the cursor `after` in list order, one batch per job."""
    state = call.state
    states = wanted.states
    if wanted.node_id is not None:
        yield _sorted_rows(state.tasks_of_node(wanted.node_id), after)
        return
    if wanted.job is None and states is not None and not states & _COMMON:
        ids = [id_ for text in states for id_ in state.tasks_by_state.get(TaskState(text), ())]
        found = [state.tasks[id_] for id_ in ids]
        # The SCHEDULED state is not indexed, so scan all tasks. Few tasks are in this state at any
        # time.
        if TaskState.SCHEDULED.value in states:
            found.extend(t for t in state.tasks.values() if t.state is TaskState.SCHEDULED)
        yield _sorted_rows(found, after)
        return
    for job in _jobs(call, wanted.job, after):
        yield (await call.slots_of(job)).rows_after(after, wanted.takes)


def _sorted_rows(tasks: list[Task], after: Place | None) -> Iterator[tuple[Place, Row]]:
    rows = sorted((place_of(task), task.id) for task in tasks)
    by_id = {task.id: task for task in tasks}
    start = 0 if after is None else bisect.bisect_right(rows, after, key=lambda row: row[0])
    return ((place, by_id[id_]) for place, id_ in rows[start:])


def _jobs(call: Call, name: str | None, after: Place | None) -> list[Job]:
    """Return the jobs that may have rows after the cursor `after`. If given, `name` selects one job."""
    jobs = call.api.slots.ordered(call.state)
    if name is not None:
        start = bisect.bisect_left(jobs, name, key=_name_of)
        jobs = jobs[start : bisect.bisect_right(jobs, name, key=_name_of)]
    first = 0
    if after is not None:
        first = bisect.bisect_left(jobs, after[:2], key=lambda job: (job.name, str(job.id)))
    return jobs[first:]


def _name_of(job: Job) -> str:
    return job.name


async def show_task(call: Call) -> Reply[TaskView]:
    """Show a task and its health checks.

    With `checks=0`, omit the checks, whose results must be fetched from the task's node.
    """
    state = call.state
    row = find_task(call.state, call.api.slots, call.path("task"))
    if isinstance(row, Unplaced):
        found = call.api.cluster.explain(state, row.job.name)
        view = render_tasks.unplaced_view(row, with_hidden_obstacles(call, row.job.name, found))
    else:
        node = state.nodes.get(row.node_id)
        range_ = state.settings.network.range
        view = render_tasks.task_view(
            row, node, state.group_of(row), range_, public_ports_of(state, row)
        )
    if "checks" not in call.query or query.flag(call.query, "checks"):
        view = msgspec.structs.replace(view, checks=await check_views(call, row))
    return call.json(view)


async def stop_task(call: Call) -> Reply[TaskChanged]:
    """Stop a task. If the task belongs to a service job, a replacement is started."""
    data = await read_empty_body(call)
    task_ref = call.path("task")
    try:
        row = await _find_newest(call)
    except Problem as problem:
        if problem.code != "not_found" or not call.is_repeatable:
            raise
        # An earlier attempt of this request may have stopped the task, which is now gone. The
        # outcome of that attempt is stored under the idempotency key.
        return _stopped(
            call, await call.propose(commands.StopTask(TaskId(task_ref)), data), task_ref
        )
    if isinstance(row, Unplaced):
        raise Problem(
            "refused",
            f"{row.name} is not assigned to a node yet, so there is nothing to stop",
            hint=f"cube stop {row.job.name} to stop the job, or "
            f"cube scale {row.job.name}/{row.group}=N to change the number of tasks",
        )
    return _stopped(call, await call.propose(commands.StopTask(row.id), data), row.name)


async def restart_task(call: Call) -> Reply[TaskChanged]:
    """Restart a task on its node."""
    data = await read_empty_body(call)
    row = await _find_newest(call)
    if isinstance(row, Unplaced):
        raise Problem(
            "refused",
            f"{row.name} is not assigned to a node yet, so there is nothing to restart",
            hint=f"cube why {row.job.name}",
        )
    proposed = await call.propose(commands.RestartTask(row.id), data)
    outcome = proposed.outcome
    assert isinstance(outcome, Done), outcome
    return call.json(TaskChanged(row.id, row.name, outcome.changed, proposed.index), status=202)


async def _find_newest(call: Call) -> Task | Unplaced:
    """Catch up with the log, then return the newest task with the name given in the URL path."""
    await call.catch_up()
    return find_task(call.state, call.api.slots, call.path("task"))


def _stopped(call: Call, proposed: Proposed, name: str) -> Reply[TaskChanged]:
    outcome = proposed.outcome
    assert isinstance(outcome, TaskStopped), outcome
    task = call.state.tasks.get(outcome.task_id)
    name = name if task is None else task.name
    return call.json(
        TaskChanged(outcome.task_id, name, outcome.changed, proposed.index), status=202
    )


class SignalBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    signal: Annotated[
        str | int,
        msgspec.Meta(
            extra_json_schema={
                "pattern": "^(SIG)?[A-Z][A-Z0-9]+([+-][0-9]+)?$",
                "minimum": 1,
                "maximum": REAL_TIME_MAX,
            }
        ),
    ]


async def signal_task(call: Call) -> Reply[TaskSignalled]:
    """Send a signal to a running task. Repeating the request sends the signal again."""
    body, data = await read_json(call, SignalBody)
    name = signal_name(str(body.signal))
    if not name:
        raise Problem("invalid", f"unknown signal {str(body.signal)[:32]!r}", hint=ACCEPTED)
    task_ref = call.path("task")
    task = await call.find(lambda _: forwarding.find_live_task(call, task_ref))
    # Signals do not go through the log, so the state machine cannot check this permission.
    proxy = call.state.job_named(INGRESS_JOB)
    if proxy and task.job_id == proxy.id and not is_operator(call.state.trust, call.actor):
        raise Problem("forbidden", RESERVED)
    node = forwarding.other_node(call, task)
    if node is None:
        await call.api.cluster.local_tasks.signal(task, name, call.actor)
        return call.json(TaskSignalled(task.id, task.name, name))
    return await forwarding.ask(
        call, node, f"/v1/tasks/{task.id}/signal", "POST", data=data, action=f"signal {task.name}"
    )
