"""Tests that a flood of messages in an exec session does not block the event loop."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from cube.model.sessions import ExecOutput
from tests.fakes.sessions import FakeSession
from tests.support.api.exec import command, receive_all
from tests.support.api.streams import two_nodes
from tests.support.builders import job_spec

MESSAGES = 200


class Bursts:
    """A counter of the most messages that were handled without a return to the event loop."""

    def __init__(self) -> None:
        self.longest = self._current = self._total = 0
        self.is_complete = asyncio.Event()

    async def count(self, _: bytes) -> None:
        self._current += 1
        self._total += 1
        self.longest = max(self.longest, self._current)
        asyncio.get_running_loop().call_soon(self._reset)
        if self._total == MESSAGES:
            self.is_complete.set()

    def _reset(self) -> None:
        self._current = 0


@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize("method", ["ping", "send_bytes"])
async def test_exec_handles_one_message_from_the_client_at_a_time(
    monkeypatch: pytest.MonkeyPatch, method: str, is_forwarded: bool
) -> None:
    bursts = Bursts()
    monkeypatch.setattr(web.WebSocketResponse, "pong", bursts.count)
    monkeypatch.setattr(FakeSession, "write", bursts.count)
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        async with command(first if is_forwarded else second, task.id, "hang") as socket:
            for _ in range(MESSAGES):
                await getattr(socket, method)(b"")
            await bursts.is_complete.wait()
    assert bursts.longest == 1


async def test_exec_sends_one_piece_of_output_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    bursts = Bursts()

    async def output(_: FakeSession) -> AsyncIterator[ExecOutput]:
        for _number in range(MESSAGES):
            await bursts.count(b"")
            yield ExecOutput("stdout", b"y\n")

    monkeypatch.setattr(FakeSession, "output", output)
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        async with command(second, task.id, "hang") as socket:
            assert (await receive_all(socket)).count(b"\x01y\n") == MESSAGES
    assert bursts.longest == 1
