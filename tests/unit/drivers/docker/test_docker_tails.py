"""Tests for the memory limit shared by all requests that tail container logs."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, cast
from unittest import mock

import pytest

from cube.drivers.docker import output
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import LogChunk


async def test_stalled_readers_of_large_container_logs_share_one_memory_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    line = LogChunk("stdout", b"x" * (1 << 20) + b"\n", 1)

    async def read(*_args: object) -> AsyncIterator[output.Batch]:
        yield output.Batch([line] * 7, b"")

    monkeypatch.setattr(output, "_read", read)
    monkeypatch.setattr(output, "_containers_of", mock.AsyncMock(return_value=[mock.Mock()]))
    engine = Engine(DockerSettings(host="unix:///nonexistent"))

    async def stall_readers() -> int:
        async with contextlib.AsyncExitStack() as stack:
            for count in range(300):
                wanted = output.LogRequest(("stdout",), tail=1_000_000)
                chunks = output.read_output(engine, mock.Mock(), TaskId("task"), wanted)
                stack.push_async_callback(cast("AsyncGenerator[Any]", chunks).aclose)
                try:
                    await anext(chunks)
                except DriverFailed:
                    return count
        return 300

    admitted = await stall_readers()
    assert 0 < admitted <= 19
    assert await stall_readers() == admitted  # closed and rejected readers release their memory
