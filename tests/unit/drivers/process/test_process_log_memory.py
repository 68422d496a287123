"""Tests for the memory and file descriptors held by a stalled reader of process task logs."""

import asyncio
import threading
import tracemalloc
from pathlib import Path
from unittest import mock

import psutil
import pytest

from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.log_files import LogReader
from cube.drivers.process.output import StreamFiles, segment_path
from cube.model.ids import ClusterId, NodeId, TaskId

WRITES = 20_000


@pytest.mark.parametrize("tail", [None, 10_000, 1_000_000])
def test_stalled_log_reader_uses_little_memory_when_the_log_consists_of_many_small_writes(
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
    assert held_bytes < 64 * 1024
    assert [chunk.at_ms for chunk in chunks] == list(range(0, 10 * WRITES, 10))[-(tail or WRITES) :]


def test_log_reader_combines_many_small_writes_into_a_few_chunks(tmp_path: Path) -> None:
    path = segment_path(str(tmp_path), "stdout", 1)
    Path(f"{path}.log").write_bytes(b"x" * WRITES)
    Path(f"{path}.idx").write_bytes(b"".join(n.to_bytes(8) * 2 for n in range(WRITES)))
    reader = LogReader(tmp_path, ("stdout",), None, 0)
    chunks = reader.read(256 * 1024)
    assert 0 < len(chunks) <= 2_048


@pytest.mark.parametrize("tail", [None, 100])
def test_stalled_or_abandoned_log_reader_keeps_no_file_open(
    tail: int | None, tmp_path: Path
) -> None:
    files = StreamFiles(str(tmp_path), "stdout", 1_000, 5)
    files.write(b"x" * 5_000, 1)
    files.close()
    reader = LogReader(tmp_path, ("stdout",), tail, 0)
    assert reader.read(1)
    assert [f for f in psutil.Process().open_files() if tmp_path in Path(f.path).parents] == []


async def test_slow_scans_of_log_files_do_not_tie_up_the_default_executor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = ProcessDriver(ClusterId("c"), NodeId("n"), tmp_path, mock.Mock(), files=mock.Mock())
    may_finish = threading.Event()

    def scan(_self: LogReader) -> object:
        may_finish.wait()
        return iter(())

    async def read() -> None:
        async for _ in driver.logs(TaskId("t"), streams=(), tail=1, since_ms=0, follow=False):
            pass

    monkeypatch.setattr(LogReader, "_scan", scan)
    # the default executor has at most 32 threads
    readers = asyncio.gather(*(read() for _ in range(40)))
    try:
        await asyncio.sleep(0)
        async with asyncio.timeout(10):
            await asyncio.to_thread(may_finish.set)
    finally:
        may_finish.set()
        await readers
