"""Contract tests for every implementation of cube.ports.driver.Driver.

Each driver runs them from its own test file:

    class TestMyDriver(DriverContract):
        @pytest.fixture
        async def rig(self, tmp_path: Path) -> AsyncIterator[Rig]: ...

The rig builds the driver-specific workloads, so the tests do not depend on any driver.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Protocol

import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import END_OF_PAST, Launch, LogChunk, Observation, RunState
from cube.ports.driver import Driver
from cube.ports.kept import OutputKeeper

BOTH_STREAMS = ("stdout", "stderr")
NEVER_MS = 600_000  # a stop timeout so long that pytest's own timeout would expire first


class Rig(Protocol):
    """A test host that runs one node's driver and cleans up after the test."""

    driver: Driver  # the current driver, already open
    # all on_change notifications received from this test harness's drivers
    changes: list[Observation]
    patience_s: float  # timeout for any wait in a test

    async def restart(self) -> Driver:
        """Simulate killing and restarting the agent, and return the new driver.

        `driver` becomes a new, open driver on the same host. The old driver is inactive, but was
        not shut down cleanly.
        """
        ...

    async def kill_agent(self) -> None:
        """Simulate killing the agent, leaving the tasks unwatched until restart() is called."""
        ...

    async def stranger(self) -> Driver:
        """Return an open driver on this host that belongs to a node of another cluster."""
        ...

    def launch(self, task_id: TaskId, attempt: int = 1) -> Launch:
        """Return a launch spec for a task that runs until it receives SIGTERM.

        The task is labelled with this test harness's cluster and node. Its exit code after SIGTERM
        is unspecified.
        """
        ...

    def exits(self, launch: Launch, code: int) -> Launch:
        """Return a launch spec for a task that exits immediately with the given code."""
        ...

    def prints(self, launch: Launch, stdout: str, stderr: str = "") -> Launch:
        """Return a launch spec for a task that prints the given texts and exits with code 0.

        The texts are written verbatim to stdout and stderr.
        """
        ...

    def prints_forever(self, launch: Launch, line: str) -> Launch:
        """Return a launch spec for a task that prints the line several times a second, forever."""
        ...

    def ignores_sigterm(self, launch: Launch) -> Launch:
        """Return a launch spec for a task that ignores SIGTERM.

        The task prints the line "ready", after which only SIGKILL can stop it.
        """
        ...

    def forks(self, launch: Launch) -> Launch:
        """Return a launch spec for a task that starts child processes and runs forever.

        The task starts at least two children, one of them in a new session, and then prints the
        line "ready".
        """
        ...

    def cannot_start(self, launch: Launch) -> Launch:
        """Return a launch spec whose command does not exist."""
        ...

    def argv_that_prints(self, text: str, code: int) -> tuple[str, ...]:
        """Return a command for execute() that writes `text` to stdout and exits with `code`."""
        ...

    def argv_that_never_exits(self) -> tuple[str, ...]:
        """Return a command for execute() that never exits."""
        ...

    def argv_that_copies(self) -> tuple[str, ...]:
        """Return a command for open_exec() that copies stdin to stdout.

        The command exits with code 0 at EOF.
        """
        ...

    def argv_that_prints_terminal_size(self) -> tuple[str, ...]:
        """Return a command for open_exec() that keeps printing its terminal size as "ROWS COLUMNS"."""
        ...

    def argv_that_floods_stdout(self) -> tuple[str, ...]:
        """Return a command for open_exec() that writes 64 MiB of "x" to stdout.

        The command then exits with code 0.
        """
        ...

    async def process_count(self, task_id: TaskId) -> int:
        """Count the task's live processes on the host, without using the driver."""
        ...


def new_task_id() -> TaskId:
    return TaskId(secrets.token_hex(8))


async def until(condition: Callable[[], Awaitable[bool]], patience_s: float) -> None:
    """Wait until the condition is true, and fail the test on timeout."""
    deadline = time.monotonic() + patience_s
    while not await condition():
        assert time.monotonic() < deadline, "gave up waiting"
        await asyncio.sleep(0.02)


async def ended(rig: Rig, task_id: TaskId, attempt: int = 1) -> Observation:
    """Wait until the attempt has exited, and return its final observation."""

    async def has_exited() -> bool:
        return (await rig.driver.inspect(task_id, attempt)).state is RunState.EXITED

    await until(has_exited, rig.patience_s)
    return await rig.driver.inspect(task_id, attempt)


async def read(
    rig: Rig,
    task_id: TaskId,
    streams: tuple[str, ...] = BOTH_STREAMS,
    tail: int | None = None,
    since_ms: int = 0,
) -> list[LogChunk]:
    return [
        chunk
        async for chunk in rig.driver.logs(
            task_id, streams=streams, tail=tail, since_ms=since_ms, follow=False
        )
    ]


def text(chunks: list[LogChunk], stream: str | None = None) -> str:
    return b"".join(c.data for c in chunks if stream in (None, c.stream)).decode()


async def wait_for_output(rig: Rig, task_id: TaskId, wanted: str) -> None:
    async def is_there() -> bool:
        return wanted in text(await read(rig, task_id))

    await until(is_there, rig.patience_s)


class DriverContract:
    """A base class for driver tests. Subclasses provide the `rig` fixture."""

    # -- starting ---------------------------------------------------------------------------------

    async def test_fingerprint_reports_driver_health_and_name(self, rig: Rig) -> None:
        info = await rig.driver.fingerprint()
        assert info.healthy, info.reason
        assert info.name == rig.driver.name
        assert all(isinstance(value, str) for value in info.attributes.values())

    async def test_started_attempt_is_running_and_can_be_recovered(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await rig.driver.prepare(launch)
        observation = await rig.driver.start(launch)
        assert observation.state is RunState.RUNNING
        assert (observation.task_id, observation.attempt) == (launch.task_id, 1)
        assert observation.handle
        assert observation.exit_code is None
        assert observation.started_at_ms > 0
        assert await rig.driver.inspect(launch.task_id, 1) == observation
        assert await rig.driver.recover() == [observation]

    async def test_preparing_task_twice_succeeds_and_does_not_start_it(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await rig.driver.prepare(launch)
        await rig.driver.prepare(launch)
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.GONE

    async def test_starting_task_twice_returns_the_instance_that_is_already_running(
        self, rig: Rig
    ) -> None:
        launch = rig.launch(new_task_id())
        await rig.driver.prepare(launch)
        first = await rig.driver.start(launch)
        assert await rig.driver.start(launch) == first

    async def test_concurrent_starts_create_only_one_attempt(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await rig.driver.prepare(launch)
        first, second = await asyncio.gather(rig.driver.start(launch), rig.driver.start(launch))
        assert first.handle == second.handle
        assert len(await rig.driver.recover()) == 1

    async def test_exited_attempt_is_not_run_again(self, rig: Rig) -> None:
        launch = rig.prints(rig.launch(new_task_id()), "once\n")
        await rig.driver.prepare(launch)
        await rig.driver.start(launch)
        first = await ended(rig, launch.task_id)
        assert await rig.driver.start(launch) == first
        assert text(await read(rig, launch.task_id)) == "once\n"

    async def test_missing_command_is_a_permanent_start_failure(self, rig: Rig) -> None:
        launch = rig.cannot_start(rig.launch(new_task_id()))
        with pytest.raises(DriverFailed) as failed:
            await self._prepare_and_start(rig, launch)
        assert failed.value.code == "command_not_found"
        assert not failed.value.transient
        assert failed.value.message
        with pytest.raises(DriverFailed):
            await self._prepare_and_start(rig, launch)
        assert (await rig.driver.inspect(launch.task_id, 1)).state is not RunState.RUNNING
        await rig.driver.stop(launch.task_id, 1, "SIGTERM", 0)
        await rig.driver.remove(launch.task_id, keep_logs=False)
        assert await rig.driver.recover() == []

    async def _prepare_and_start(self, rig: Rig, launch: Launch) -> Observation:
        await rig.driver.prepare(launch)
        return await rig.driver.start(launch)

    # -- exiting and stopping ----------------------------------------------------------------------

    @pytest.mark.parametrize("code", [0, 3, 255])
    async def test_exit_code_is_recorded_and_exit_is_reported(self, rig: Rig, code: int) -> None:
        launch = rig.exits(rig.launch(new_task_id()), code)
        await self._prepare_and_start(rig, launch)
        observation = await ended(rig, launch.task_id)
        assert observation.exit_code == code
        assert not observation.oom_killed
        assert observation.finished_at_ms >= observation.started_at_ms > 0

        async def exit_was_reported() -> bool:
            return any(
                c.task_id == launch.task_id and c.state is RunState.EXITED for c in rig.changes
            )

        await until(exit_was_reported, rig.patience_s)

    async def test_unknown_task_is_reported_as_gone(self, rig: Rig) -> None:
        unknown = new_task_id()
        assert (await rig.driver.inspect(unknown, 1)).state is RunState.GONE
        assert (await rig.driver.stop(unknown, 1, "SIGTERM", 1000)).state is RunState.GONE
        await rig.driver.remove(unknown, keep_logs=False)
        await rig.driver.remove(unknown, keep_logs=True)
        assert await read(rig, unknown) == []
        following = rig.driver.logs(
            unknown, streams=BOTH_STREAMS, tail=None, since_ms=0, follow=True
        )
        assert [chunk async for chunk in following] == []
        with pytest.raises(DriverFailed):
            await rig.driver.execute(unknown, 1, rig.argv_that_prints("x", 0), 1000)

    async def test_unknown_attempt_of_running_task_is_reported_as_gone(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        assert (await rig.driver.inspect(launch.task_id, 2)).state is RunState.GONE
        assert (await rig.driver.stop(launch.task_id, 2, "SIGKILL", 0)).state is RunState.GONE
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.RUNNING

    @pytest.mark.parametrize("name", ["SIGTERM", "SIGRTMIN+3"])
    async def test_stop_signal_stops_task_without_waiting_for_timeout(
        self, rig: Rig, name: str
    ) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        observation = await rig.driver.stop(launch.task_id, 1, name, NEVER_MS)
        assert observation.state is RunState.EXITED
        assert observation.exit_code is not None
        assert await rig.driver.inspect(launch.task_id, 1) == observation
        assert await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS) == observation
        assert await rig.process_count(launch.task_id) == 0

    async def test_task_that_ignores_stop_signal_is_killed_after_timeout(self, rig: Rig) -> None:
        launch = rig.ignores_sigterm(rig.launch(new_task_id()))
        await self._prepare_and_start(rig, launch)
        await wait_for_output(rig, launch.task_id, "ready\n")
        observation = await rig.driver.stop(launch.task_id, 1, "SIGTERM", 300)
        assert (observation.state, observation.exit_code) == (RunState.EXITED, 137)
        assert await rig.process_count(launch.task_id) == 0

    async def test_stop_with_zero_timeout_kills_task_immediately(self, rig: Rig) -> None:
        launch = rig.ignores_sigterm(rig.launch(new_task_id()))
        await self._prepare_and_start(rig, launch)
        await wait_for_output(rig, launch.task_id, "ready\n")
        observation = await rig.driver.stop(launch.task_id, 1, "SIGTERM", 0)
        assert (observation.state, observation.exit_code) == (RunState.EXITED, 137)

    async def test_concurrent_stops_return_same_result(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        first, second = await asyncio.gather(
            rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS),
            rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS),
        )
        assert first == second
        assert first.state is RunState.EXITED

    async def test_stopping_task_kills_all_its_child_processes(self, rig: Rig) -> None:
        launch = rig.forks(rig.launch(new_task_id()))
        await self._prepare_and_start(rig, launch)
        await wait_for_output(rig, launch.task_id, "ready\n")

        async def are_all_there() -> bool:
            return await rig.process_count(launch.task_id) >= 3

        await until(are_all_there, rig.patience_s)
        observation = await rig.driver.stop(launch.task_id, 1, "SIGTERM", 2000)
        assert observation.state is RunState.EXITED
        assert await rig.process_count(launch.task_id) == 0

    # -- removing ---------------------------------------------------------------------------------

    async def test_removing_a_running_task_is_rejected(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        observation = await self._prepare_and_start(rig, launch)
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.remove(launch.task_id, keep_logs=True)
        assert failed.value.code == "still_running"
        assert await rig.driver.inspect(launch.task_id, 1) == observation

    async def test_logs_of_removed_task_are_kept_until_explicitly_removed(self, rig: Rig) -> None:
        launch = rig.prints(rig.launch(new_task_id()), "kept\n")
        await self._prepare_and_start(rig, launch)
        await ended(rig, launch.task_id)
        for _ in range(2):
            await rig.driver.remove(launch.task_id, keep_logs=True)
            assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.GONE
            assert await rig.driver.recover() == []
            assert text(await read(rig, launch.task_id)) == "kept\n"
            if isinstance(rig.driver, OutputKeeper):
                assert await rig.driver.kept() == [launch.task_id]
        for _ in range(2):
            await rig.driver.remove(launch.task_id, keep_logs=False)
            assert await read(rig, launch.task_id) == []
            if isinstance(rig.driver, OutputKeeper):
                assert await rig.driver.kept() == []

    async def test_task_that_has_not_been_removed_is_not_listed_as_having_retained_logs(
        self, rig: Rig
    ) -> None:
        launch = rig.prints(rig.launch(new_task_id()), "said\n")
        await self._prepare_and_start(rig, launch)
        assert isinstance(rig.driver, OutputKeeper)
        assert await rig.driver.kept() == []
        await ended(rig, launch.task_id)
        assert await rig.driver.kept() == []

    # -- attempts ---------------------------------------------------------------------------------

    async def test_next_attempt_replaces_exited_attempt_and_keeps_earlier_output(
        self, rig: Rig
    ) -> None:
        task_id = new_task_id()
        await self._prepare_and_start(rig, rig.prints(rig.launch(task_id), "first\n"))
        await ended(rig, task_id)
        await self._prepare_and_start(rig, rig.prints(rig.launch(task_id, 2), "second\n"))
        await ended(rig, task_id, 2)
        assert (await rig.driver.inspect(task_id, 1)).state is RunState.GONE
        assert [o.attempt for o in await rig.driver.recover()] == [2]
        assert text(await read(rig, task_id)) == "first\nsecond\n"

    async def test_superseded_attempt_cannot_be_started(self, rig: Rig) -> None:
        task_id = new_task_id()
        await self._prepare_and_start(rig, rig.exits(rig.launch(task_id), 0))
        await ended(rig, task_id)
        await self._prepare_and_start(rig, rig.launch(task_id, 2))
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.start(rig.launch(task_id, 1))
        assert failed.value.code == "attempt_superseded"
        assert not failed.value.transient
        assert [o.attempt for o in await rig.driver.recover()] == [2]

    # -- output -----------------------------------------------------------------------------------

    async def test_stdout_and_stderr_are_logged_separately(self, rig: Rig) -> None:
        launch = rig.prints(rig.launch(new_task_id()), "out 1\nout 2\n", "err 1\n")
        await self._prepare_and_start(rig, launch)
        await ended(rig, launch.task_id)
        chunks = await read(rig, launch.task_id)
        assert text(chunks, "stdout") == "out 1\nout 2\n"
        assert text(chunks, "stderr") == "err 1\n"
        assert text(await read(rig, launch.task_id, streams=("stderr",))) == "err 1\n"
        assert text(await read(rig, launch.task_id, streams=("stdout",))) == "out 1\nout 2\n"

    async def test_logs_with_tail_option_return_only_the_last_lines(self, rig: Rig) -> None:
        lines = [f"line {number}\n" for number in range(100)]
        launch = rig.prints(rig.launch(new_task_id()), "".join(lines))
        await self._prepare_and_start(rig, launch)
        await ended(rig, launch.task_id)
        for tail in (0, 1, 7, 100, 1000):
            wanted = "".join(lines[len(lines) - min(tail, 100) :])
            assert text(await read(rig, launch.task_id, tail=tail)) == wanted, tail

    async def test_logs_with_since_option_omit_older_output(self, rig: Rig) -> None:
        launch = rig.prints(rig.launch(new_task_id()), "old\n")
        await self._prepare_and_start(rig, launch)
        observation = await ended(rig, launch.task_id)
        later_ms = observation.finished_at_ms + 60_000
        earlier_ms = observation.started_at_ms - 60_000
        assert await read(rig, launch.task_id, since_ms=later_ms) == []
        assert text(await read(rig, launch.task_id, since_ms=earlier_ms)) == "old\n"

    async def test_log_lines_are_split_only_at_line_feeds(self, rig: Rig) -> None:
        output = "first\n10%\r99%\u2028done\x0b\n"
        launch = rig.prints(rig.launch(new_task_id()), output)
        await self._prepare_and_start(rig, launch)
        await ended(rig, launch.task_id)
        assert text(await read(rig, launch.task_id, tail=1)) == output.removeprefix("first\n")
        assert text(await read(rig, launch.task_id)) == output

    async def test_following_logs_streams_new_output_until_task_exits(self, rig: Rig) -> None:
        launch = rig.prints_forever(rig.launch(new_task_id()), "tick")
        await self._prepare_and_start(rig, launch)
        got = b""
        following = rig.driver.logs(
            launch.task_id, streams=BOTH_STREAMS, tail=None, since_ms=0, follow=True
        )
        stopping: asyncio.Task[Observation] | None = None
        async with asyncio.timeout(rig.patience_s):
            async for chunk in following:
                got += chunk.data
                if stopping is None and got.count(b"tick\n") >= 3:
                    stopping = asyncio.create_task(
                        rig.driver.stop(launch.task_id, 1, "SIGTERM", 2000)
                    )
        assert stopping is not None
        assert (await stopping).state is RunState.EXITED
        assert got.startswith(b"tick\ntick\ntick\n")

    async def test_followed_log_stream_has_marker_between_past_and_new_output(
        self, rig: Rig
    ) -> None:
        launch = rig.prints_forever(rig.launch(new_task_id()), "tick")
        await self._prepare_and_start(rig, launch)
        await wait_for_output(rig, launch.task_id, "tick\ntick\n")
        following = rig.driver.logs(
            launch.task_id, streams=BOTH_STREAMS, tail=2, since_ms=0, follow=True
        )
        past = b""
        async with asyncio.timeout(rig.patience_s):
            while (chunk := await anext(following)) != END_OF_PAST:
                past += chunk.data
            assert past.startswith(b"tick\ntick\n")
            assert b"tick" in (await anext(following)).data
        # every driver's logs() method returns a generator
        await following.aclose()  # type: ignore[attr-defined]

    async def test_task_keeps_running_when_log_follower_disconnects(self, rig: Rig) -> None:
        launch = rig.prints_forever(rig.launch(new_task_id()), "tick")
        await self._prepare_and_start(rig, launch)
        for _ in range(2):
            following = rig.driver.logs(
                launch.task_id, streams=BOTH_STREAMS, tail=None, since_ms=0, follow=True
            )
            async with asyncio.timeout(rig.patience_s):
                assert b"tick" in (await anext(following)).data
            # every driver's logs() method returns a generator
            await following.aclose()  # type: ignore[attr-defined]
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.RUNNING

    # -- exec, stats and signals -------------------------------------------------------------------

    async def test_exec_returns_output_and_exit_code(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        result = await rig.driver.execute(launch.task_id, 1, rig.argv_that_prints("hi", 3), 30_000)
        assert result.exit_code == 3
        assert result.output.strip() == b"hi"

    async def test_exec_command_is_killed_at_its_deadline(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        result = await rig.driver.execute(launch.task_id, 1, rig.argv_that_never_exits(), 300)
        assert result.exit_code is None
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.RUNNING

    async def test_exec_in_exited_task_fails(self, rig: Rig) -> None:
        launch = rig.exits(rig.launch(new_task_id()), 0)
        await self._prepare_and_start(rig, launch)
        await ended(rig, launch.task_id)
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.execute(launch.task_id, 1, rig.argv_that_prints("x", 0), 1000)
        assert failed.value.code == "not_running"

    async def test_exec_fails_once_the_task_that_ran_one_has_stopped(self, rig: Rig) -> None:
        launch, argv = rig.launch(new_task_id()), rig.argv_that_prints("x", 0)
        await self._prepare_and_start(rig, launch)
        for _ in range(2):
            assert (await rig.driver.execute(launch.task_id, 1, argv, 30_000)).exit_code == 0
        with pytest.raises(DriverFailed) as other_attempt:
            await rig.driver.execute(launch.task_id, 2, argv, 30_000)
        await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
        with pytest.raises(DriverFailed) as stopped:
            await rig.driver.execute(launch.task_id, 1, argv, 30_000)
        assert other_attempt.value.code == stopped.value.code == "not_running"

    async def test_stats_are_available_only_while_task_is_running(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        first = await rig.driver.stats(launch.task_id, 1)
        second = await rig.driver.stats(launch.task_id, 1)
        for stats in (first, second):
            assert stats.at_ms > 0 and stats.cpu_ms is not None and stats.cpu_ms >= 0
            assert stats.memory_bytes is not None and stats.memory_bytes > 0
            assert stats.pids is not None and stats.pids >= 1
        assert second.at_ms >= first.at_ms and (second.cpu_ms or 0) >= (first.cpu_ms or 0)
        await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
        for attempt in (1, 2):
            with pytest.raises(DriverFailed) as failed:
                await rig.driver.stats(launch.task_id, attempt)
            assert failed.value.code == "not_running"

    async def test_signal_is_delivered_only_if_valid_and_task_is_running(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.signal(launch.task_id, 1, "SIGNONSENSE")
        assert failed.value.code == "bad_signal"
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.RUNNING
        await rig.driver.signal(launch.task_id, 1, "KILL")
        assert (await ended(rig, launch.task_id)).exit_code == 137
        for attempt in (1, 2):
            with pytest.raises(DriverFailed) as failed:
                await rig.driver.signal(launch.task_id, attempt, "SIGHUP")
            assert failed.value.code == "not_running"

    # -- agent restarts ----------------------------------------------------------------------------

    async def test_restarted_agent_recovers_running_task(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        before = await self._prepare_and_start(rig, launch)
        driver = await rig.restart()
        assert await driver.recover() == [before]
        assert await driver.start(launch) == before
        result = await driver.execute(launch.task_id, 1, rig.argv_that_prints("hi", 0), 30_000)
        assert (result.exit_code, result.output.strip()) == (0, b"hi")
        observation = await driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
        assert observation.state is RunState.EXITED

    async def test_restarted_agent_is_notified_when_task_exits(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        await self._prepare_and_start(rig, launch)
        await rig.restart()
        await rig.driver.recover()
        rig.changes.clear()
        await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)

        async def exit_was_reported() -> bool:
            return any(
                c.task_id == launch.task_id and c.state is RunState.EXITED for c in rig.changes
            )

        await until(exit_was_reported, rig.patience_s)

    async def test_exit_code_is_recovered_if_task_exits_while_agent_is_down(self, rig: Rig) -> None:
        launch = rig.exits(rig.launch(new_task_id()), 7)
        await self._prepare_and_start(rig, launch)
        await rig.kill_agent()

        async def has_exited() -> bool:
            return await rig.process_count(launch.task_id) == 0

        await until(has_exited, rig.patience_s)
        driver = await rig.restart()
        await ended(rig, launch.task_id)  # The engine may take a moment to notice the exit.
        (observation,) = await driver.recover()
        assert (observation.state, observation.exit_code) == (RunState.EXITED, 7)
        assert await driver.start(launch) == observation

    async def test_closing_driver_leaves_tasks_running(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        before = await self._prepare_and_start(rig, launch)
        await rig.driver.close()
        await rig.restart()
        assert await rig.driver.inspect(launch.task_id, 1) == before

    async def test_other_node_on_same_host_cannot_see_or_stop_task(self, rig: Rig) -> None:
        launch = rig.launch(new_task_id())
        before = await self._prepare_and_start(rig, launch)
        stranger = await rig.stranger()
        try:
            assert await stranger.recover() == []
            assert (await stranger.inspect(launch.task_id, 1)).state is RunState.GONE
            assert (await stranger.stop(launch.task_id, 1, "SIGKILL", 0)).state is RunState.GONE
            await stranger.remove(launch.task_id, keep_logs=False)
        finally:
            await stranger.close()
        assert await rig.driver.inspect(launch.task_id, 1) == before
