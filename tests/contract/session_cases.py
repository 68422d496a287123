"""Contract tests for every driver's exec sessions (cube.ports.session.Session).

Inherit them together with DriverContract (driver_cases.py), which uses the same `rig` fixture.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from cube.model.errors import DriverFailed
from cube.model.launch import Launch, RunState
from cube.model.sessions import ExecOrder
from cube.ports.session import Session
from tests.contract.driver_cases import Rig, ended, new_task_id, until


async def prepare_and_start(rig: Rig, launch: Launch) -> None:
    await rig.driver.prepare(launch)
    await rig.driver.start(launch)


@contextlib.asynccontextmanager
async def session(rig: Rig, launch: Launch, order: ExecOrder) -> AsyncIterator[Session]:
    opened = await rig.driver.open_exec(launch.task_id, launch.attempt, order)
    try:
        yield opened
    finally:
        await opened.close()


async def read_all(one: Session) -> tuple[str, str]:
    """Read the session's output to the end and return (stdout, stderr)."""
    pieces = [piece async for piece in one.output()]
    out, err = (
        b"".join(piece.data for piece in pieces if piece.stream == stream).decode()
        for stream in ("stdout", "stderr")
    )
    return out, err


class SessionContract:
    """A base class of exec session tests. Subclasses provide the `rig` fixture."""

    async def _running(self, rig: Rig) -> Launch:
        launch = rig.launch(new_task_id())
        await prepare_and_start(rig, launch)
        return launch

    async def test_exec_session_returns_output_and_exit_code(self, rig: Rig) -> None:
        launch = await self._running(rig)
        order = ExecOrder(argv=rig.argv_that_prints("hi", 3))
        async with session(rig, launch, order) as opened:
            assert (await read_all(opened)) == ("hi\n", "")
            assert await opened.exit_code() == 3

    async def test_command_output_is_never_mistaken_for_an_engine_error(self, rig: Rig) -> None:
        launch = await self._running(rig)
        message = "OCI runtime exec failed: exec failed: so it says"
        async with session(rig, launch, ExecOrder(argv=rig.argv_that_prints(message, 3))) as opened:
            assert (await read_all(opened)) == (f"{message}\n", "")
            assert await opened.exit_code() == 3

    async def test_exec_session_receives_all_of_a_large_input(self, rig: Rig) -> None:
        launch = await self._running(rig)
        sent = b"0123456789abcdef" * 16_384  # The data is larger than any pipe buffer.
        async with session(rig, launch, ExecOrder(argv=rig.argv_that_copies())) as opened:

            async def send() -> None:
                for start in range(0, len(sent), 8_192):
                    await opened.write(sent[start : start + 8_192])
                await opened.end_input()

            sending = asyncio.create_task(send())
            async with asyncio.timeout(rig.patience_s):
                assert (await read_all(opened))[0] == sent.decode()
                await sending
            assert await opened.exit_code() == 0
            # Input written after the command has exited is silently dropped.
            await opened.write(b"too late")

    async def test_session_input_written_after_eof_is_dropped(self, rig: Rig) -> None:
        launch = await self._running(rig)
        async with session(rig, launch, ExecOrder(argv=rig.argv_that_copies())) as opened:
            await opened.write(b"given")
            await opened.end_input()
            await opened.write(b"dropped")
            await opened.end_input()
            assert await read_all(opened) == ("given", "")

    async def test_terminal_session_starts_with_the_requested_size_and_can_be_resized(
        self, rig: Rig
    ) -> None:
        launch = await self._running(rig)
        order = ExecOrder(argv=rig.argv_that_prints_terminal_size(), tty=True, rows=33, columns=101)
        async with session(rig, launch, order) as opened:
            received = ""
            has_resized = False
            async with asyncio.timeout(rig.patience_s):
                async for piece in opened.output():
                    assert piece.stream == "stdout"
                    received += piece.data.decode().replace("\r", "")
                    if "33 101\n" in received and not has_resized:
                        await opened.resize(40, 90)
                        has_resized = True
                    if "40 90\n" in received:
                        break

    async def test_session_exits_with_code_127_and_an_error_message_when_command_is_not_found(
        self, rig: Rig
    ) -> None:
        launch = await self._running(rig)
        for tty in (False, True):
            order = ExecOrder(argv=("/no/such/command",), tty=tty)
            async with session(rig, launch, order) as opened:
                out, err = await read_all(opened)
                assert "/no/such/command" in (out if tty else err)
                assert await opened.exit_code() == 127

    async def test_exec_session_ends_when_its_task_stops(self, rig: Rig) -> None:
        launch = await self._running(rig)
        async with session(rig, launch, ExecOrder(argv=rig.argv_that_copies())) as opened:
            await opened.write(b"hi\n")
            async with asyncio.timeout(rig.patience_s):
                output = aiter(opened.output())
                assert (await anext(output)).data == b"hi\n"
                await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
                assert [piece async for piece in output] == []
                assert await opened.exit_code() != 0
        assert await rig.process_count(launch.task_id) == 0

    async def test_session_ends_when_its_task_stops_right_after_it_was_opened(
        self, rig: Rig
    ) -> None:
        launch = await self._running(rig)
        async with session(rig, launch, ExecOrder(argv=rig.argv_that_never_exits())) as opened:
            await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
            async with asyncio.timeout(rig.patience_s):
                await read_all(opened)
                assert await opened.exit_code() != 0
        assert await rig.process_count(launch.task_id) == 0

    async def test_closing_session_kills_its_command_but_not_the_task(self, rig: Rig) -> None:
        launch = await self._running(rig)
        before = await rig.process_count(launch.task_id)

        async def alone() -> bool:
            return await rig.process_count(launch.task_id) == before

        for tty in (False, True):
            order = ExecOrder(argv=rig.argv_that_never_exits(), tty=tty)
            async with session(rig, launch, order) as opened:
                pass
            await opened.close()  # Closing twice is a no-op.
            await until(alone, rig.patience_s)  # The engine reaps killed processes asynchronously.
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.RUNNING

    async def test_large_session_output_is_delivered_in_bounded_chunks(self, rig: Rig) -> None:
        launch = await self._running(rig)
        async with session(rig, launch, ExecOrder(argv=rig.argv_that_floods_stdout())) as opened:
            first = await anext(aiter(opened.output()))
            assert 0 < len(first.data) <= 64 * 1024

    async def test_opening_session_in_exited_task_fails(self, rig: Rig) -> None:
        launch = rig.exits(rig.launch(new_task_id()), 0)
        await prepare_and_start(rig, launch)
        await ended(rig, launch.task_id)
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=rig.argv_that_copies()))
        assert failed.value.code == "not_running"
