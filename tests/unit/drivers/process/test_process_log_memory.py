"""Tests for the memory that a stalled reader of a process task's output holds."""

from __future__ import annotations

import contextlib
import tracemalloc
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest

from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.log_files import LogReader
from cube.drivers.process.output import segment_path
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId

WRITES = 20_000


@pytest.mark.parametrize("tail", [None, 10_000, 1_000_000])
def test_stalled_reader_of_many_small_writes_holds_little_memory(
    tail: int | None, tmp_path: Path
) -> None:
    path = segment_path(str(tmp_path), "stdout", 1)
    Path(f"{path}.log").write_bytes(b"x\n" * WRITES)
    Path(f"{path}.idx").write_bytes(
        b"".join((2 * n).to_bytes(8) + (10 * n).to_bytes(8) for n in range(WRITES))
    )
    tracemalloc.start()
    try:
        reader = LogReader(tmp_path, ("stdout",), tail, 0)
        chunks = reader.read(1)
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    while more := reader.read(1 << 20):
        chunks += more
    reader.close()
    assert held_bytes < 64 * 1024
    assert [chunk.at_ms for chunk in chunks] == list(range(0, 10 * WRITES, 10))[-(tail or WRITES) :]


def test_one_read_of_many_small_writes_returns_few_chunks(tmp_path: Path) -> None:
    path = segment_path(str(tmp_path), "stdout", 1)
    Path(f"{path}.log").write_bytes(b"x" * WRITES)
    Path(f"{path}.idx").write_bytes(b"".join(n.to_bytes(8) * 2 for n in range(WRITES)))
    reader = LogReader(tmp_path, ("stdout",), None, 0)
    chunks = reader.read(256 * 1024)
    reader.close()
    assert 0 < len(chunks) <= 2_048


async def test_stalled_readers_are_limited_and_release_their_slots(tmp_path: Path) -> None:
    driver = ProcessDriver(ClusterId("c"), NodeId("n"), tmp_path, mock.Mock(), files=mock.Mock())

    async def stall_readers() -> int:
        async with contextlib.AsyncExitStack() as stack:
            for count in range(300):
                chunks = driver.logs(TaskId("t"), streams=(), tail=1, since_ms=0, follow=True)
                stack.push_async_callback(cast("AsyncGenerator[Any, None]", chunks).aclose)
                try:
                    await anext(chunks)
                except DriverFailed:
                    return count
        return 300

    assert [await stall_readers(), await stall_readers()] == [256, 256]
