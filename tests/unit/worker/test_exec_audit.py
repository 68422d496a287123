"""Tests for the audit trail of exec sessions.

The first few sessions are recorded individually and the rest are only counted. Recording never
blocks the user.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.model.commands import NoteExec
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.events import ExecEvent
from cube.model.ids import NodeId, TaskId
from cube.model.outcome import Done
from cube.model.sessions import (
    PROGRAM_CHARS_MAX,
    ExecCaller,
    ExecOrder,
    FileOrder,
    is_one_line,
    program_of,
)
from cube.worker import exec_audit
from cube.worker.exec_audit import (
    NOTES_MAX,
    NOTES_PER_TASK_MAX,
    WAITING_MAX,
    WINDOW_MS,
    ExecAudit,
    ExecNote,
    ExecTally,
)
from cube.worker.local_tasks import DriverTasks
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.driver import FakeDriver
from tests.fakes.sessions import FakeSession
from tests.support.builders import World, job_spec
from tests.support.waiting import until
from tests.support.worker.loop import make_driver

ALICE = ExecCaller("token:0000000a", "operator", "alice", "10.0.0.9")
ORDER = ExecOrder(argv=("mysql", "-pSECRET"), tty=True)


def note_of(task: str, number: int = 0) -> ExecNote:
    body = NoteExec(
        task_id=TaskId(task),
        task=task,
        job="j",
        node_id=NodeId("n"),
        attempt=1,
        program=f"p{number}",
    )
    return ExecNote(body, "somebody")


def take_notes(tally: ExecTally, task: str, count: int, now_ms: int) -> list[ExecNote]:
    taken = [tally.take(note_of(task, n), now_ms, has_capacity=True) for n in range(count)]
    return [note for note in taken if note is not None]


def test_repeated_exec_sessions_are_recorded_a_few_times_and_then_only_counted() -> None:
    tally = ExecTally()
    assert len(take_notes(tally, "a", 1_000, 0)) == NOTES_PER_TASK_MAX
    assert len(take_notes(tally, "b", 1, 0)) == 1
    assert tally.due(WINDOW_MS - 1) == []
    [number] = tally.due(WINDOW_MS)
    assert (number.actor, number.body.program, number.body.more) == (
        "", "", 1_000 - NOTES_PER_TASK_MAX,
    )  # fmt: skip
    assert tally.due(10 * WINDOW_MS) == []
    [note] = take_notes(tally, "a", 1, 10 * WINDOW_MS)
    assert note.body.more == 0


def test_next_exec_audit_record_includes_the_number_of_suppressed_records() -> None:
    tally = ExecTally()
    take_notes(tally, "a", NOTES_PER_TASK_MAX + 3, 0)
    [note] = take_notes(tally, "a", 1, WINDOW_MS)
    assert (note.body.program, note.body.more) == ("p0", 3)
    assert tally.due(2 * WINDOW_MS) == []


def test_exec_audit_records_are_rate_limited_across_many_tasks() -> None:
    tally = ExecTally()
    notes = [take_notes(tally, f"t{n}", 1, 0) for n in range(exec_audit.TASKS_MAX + 5)]
    assert sum(map(len, notes)) == NOTES_MAX
    counted = exec_audit.TASKS_MAX - max(0, NOTES_MAX - 5)
    # Each count of suppressed records is itself sent as an audit record, so the rate limit spreads
    # the counts over several time windows.
    for minute in range(1, 3):
        numbers = tally.due(minute * WINDOW_MS)
        assert {note.body.more for note in numbers} == {1} and len(numbers) == NOTES_MAX
        assert tally.due(minute * WINDOW_MS + 1) == []
        counted -= NOTES_MAX
    rest = [tally.due(minute * WINDOW_MS) for minute in range(3, 100)]
    assert sum(map(len, rest)) == counted


@contextlib.asynccontextmanager
async def audited(
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[tuple[FakeCluster, ExecAudit, FakeClock]]:
    monkeypatch.setattr(exec_audit, "RETRY_S", 0.0)
    monkeypatch.setattr(exec_audit, "FLUSH_INTERVAL_S", 0.01)
    cluster, clock, numbers = FakeCluster(World()), FakeClock(), iter(range(1_000))
    audit = ExecAudit(clock, lambda: f"id-{next(numbers)}")
    running = asyncio.create_task(audit.run(cluster.propose))
    yield cluster, audit, clock
    running.cancel()
    await asyncio.wait({running})


async def test_exec_session_is_recorded_in_events_and_on_the_task_without_its_arguments(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with audited(monkeypatch) as (cluster, audit, _):
        world = cluster.world
        [task] = world.running(job_spec())
        audit.note(task, ORDER, ALICE)
        await until(lambda: bool(world.state.tasks[task.id].execs))
        events = [e for p in world.published for e in p.events if isinstance(e, ExecEvent)]
        [event] = events
        assert (event.actor, event.role, event.name) == ("token:0000000a", "operator", "alice")
        assert (event.program, event.arguments, event.tty) == ("mysql", 1, True)
        assert event.message == (
            "token:0000000a (operator, alice) ran mysql with 1 argument on a terminal, from 10.0.0.9"
        )
        after = world.state.tasks[task.id]
        assert [entry.message for entry in after.execs] == [event.message]
        assert msgspec.structs.replace(after, execs=()) == task
        assert b"SECRET" not in msgspec.json.encode(events)


async def test_exec_session_started_without_a_quorum_is_recorded_exactly_once_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with audited(monkeypatch) as (cluster, audit, clock):
        world = cluster.world
        [task] = world.running(job_spec())
        cluster.injected_error = Unavailable("no leader")
        for _ in range(3):
            audit.note(task, ORDER, ALICE)
        clock.advance(WINDOW_MS)
        await until(lambda: cluster.proposed)
        cluster.injected_error = OutcomeUnknown("lost")
        await until(lambda: world.state.tasks[task.id].execs)
        cluster.injected_error = None
        await until(lambda: not audit._waiting)
        assert len(world.state.tasks[task.id].execs) == 3


async def test_exec_session_that_may_have_run_is_recorded_but_a_rejected_session_is_not() -> None:
    recorded: list[ExecCaller] = []
    world = World()
    [task] = world.running(job_spec())
    started = asyncio.Event()

    class Driver(FakeDriver):
        async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> FakeSession:
            if order.argv[0] == "no":
                raise DriverFailed("not_running", "no", transient=False)
            started.set()
            await asyncio.sleep(3600)
            raise AssertionError

    tasks = DriverTasks(
        {task.driver: make_driver(Driver)}, FakeClock(), lambda *args: recorded.append(args[2])
    )
    with pytest.raises(DriverFailed):
        async with tasks.exec(task, ExecOrder(argv=("no",)), ALICE):
            pass
    assert recorded == []

    async def hang() -> None:
        async with tasks.exec(task, ORDER, ALICE):
            pass

    hanging = asyncio.create_task(hang())
    await started.wait()
    hanging.cancel()
    await asyncio.wait({hanging})
    assert recorded == [ALICE]


async def test_pending_exec_audit_records_are_limited_and_dropped_records_are_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    async with audited(monkeypatch) as (cluster, audit, clock):
        [task] = cluster.world.running(job_spec())
        cluster.injected_error = Unavailable("no leader")
        for _ in range(WAITING_MAX * 2):
            audit.note(task, ORDER, ALICE)
            clock.advance(WINDOW_MS)
        assert len(audit._waiting) <= WAITING_MAX + 1
        await asyncio.sleep(0)  # let the audit loop start
    assert "exec_notes_untold" in caplog.text


def test_recorded_program_name_is_truncated_and_sanitized() -> None:
    assert program_of(ExecOrder(argv=("\x1b[2J" + "x" * 200,))) == "?[2J" + "x" * 96


def test_exec_audit_record_includes_both_the_program_and_the_file_transfer() -> None:
    """If a request has both a program and a file transfer, the driver decides which to run.

    If only the program were recorded, a request that is logged as `date` could copy /etc/shadow.
    """
    path = "/etc/shadow"
    for name, expected in (
        ("date", "date (cube cp get /etc/shadow)"),
        ("x" * 300, "x" * 30 + " (cube "),
    ):
        order = ExecOrder(argv=(name,), files=FileOrder(action="get", path=path))
        assert program_of(order).startswith(expected)
    order = ExecOrder(argv=("\n" * 300,), files=FileOrder(action="get", path="\x1b" * 300))
    assert is_one_line(program_of(order), PROGRAM_CHARS_MAX)


@pytest.mark.parametrize("changes", [
    {"program": "x" * 101}, {"program": "a\nb"}, {"name": "\x1b"}, {"remote": "x" * 251},
    {"arguments": -1}, {"more": 1 << 62},
])  # fmt: skip
def test_invalid_exec_audit_record_is_rejected_and_changes_nothing(
    changes: dict[str, object],
) -> None:
    world = World()
    [task] = world.running(job_spec())
    body = NoteExec(task_id=task.id, task="t", job="j", node_id=NodeId("n"), attempt=1, program="p")
    assert world.do(body) == Done()
    before = world.state.tasks
    assert world.do(msgspec.structs.replace(body, **changes)) != Done()
    assert world.state.tasks == before


def test_only_the_newest_exec_audit_records_of_a_task_are_kept() -> None:
    world = World()
    [task] = world.running(job_spec())
    body = NoteExec(task_id=task.id, task="t", job="j", node_id=NodeId("n"), attempt=1, program="p")
    for number in range(20):
        assert world.do(msgspec.structs.replace(body, arguments=number)) == Done()
    assert len(world.state.tasks[task.id].execs) == 8
    assert "with 19 arguments" in world.state.tasks[task.id].execs[-1].message
    assert world.state.tasks[task.id].history == task.history
    before = len(world.published)
    assert world.do(msgspec.structs.replace(body, task_id=TaskId("gone"))) == Done()
    assert isinstance(world.published[before].events[0], ExecEvent)
