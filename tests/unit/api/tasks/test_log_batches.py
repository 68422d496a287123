"""Tests that log lines travel in bounded batches, and that batching never delays or loses one."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence

import pytest

from cube.api.logs.batches import BATCH_BYTES, in_batches
from cube.api.logs.lines import BATCH_LINES_MAX, TimeOrder
from cube.api.render import rfc3339
from cube.model.errors import DriverFailed
from cube.model.launch import LogChunk
from cube.model.views.tasks import LogLine
from tests.fakes.served import served
from tests.support.api.job_logs import fetch_logs
from tests.support.api.log_memory import run_tasks
from tests.support.builders import START_MS

LINE = LogChunk("stdout", b"line\n")


async def test_lines_with_distinct_times_are_merged_in_few_bounded_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes: list[int] = []
    add = TimeOrder.add

    def measure(order: TimeOrder, source: str, lines: Sequence[LogLine]) -> None:
        sizes.append(len(lines))
        add(order, source, lines)

    monkeypatch.setattr(TimeOrder, "add", measure)
    async with served() as api:
        run_tasks(api, 2, [])
        output = [b"%d\n" % number for number in range(2_000)] + [b"\n" * 1_500]
        api.local_tasks.chunks = [
            LogChunk("stdout", data, START_MS + number) for number, data in enumerate(output)
        ]
        texts = [line.text for line in await fetch_logs(api, "?tail=all")]
    assert texts == [str(number // 2) for number in range(4_000)] + [""] * 3_000
    assert len(sizes) < 30
    assert max(sizes) <= BATCH_LINES_MAX


async def test_batch_ends_when_the_source_waits_and_closing_it_closes_the_source() -> None:
    is_closed = False

    async def source() -> AsyncGenerator[LogChunk]:
        nonlocal is_closed
        try:
            yield LINE
            yield LINE
            await asyncio.Event().wait()
        finally:
            is_closed = True

    async with contextlib.aclosing(in_batches(source())) as batches:
        assert await anext(batches) == [LINE, LINE]
    assert is_closed


async def test_error_of_the_source_is_raised_after_the_chunks_before_it() -> None:
    async def source() -> AsyncGenerator[LogChunk]:
        yield LINE
        raise DriverFailed("engine_down", "lost the output", transient=True)

    batches = in_batches(source())
    assert await anext(batches) == [LINE]
    with pytest.raises(DriverFailed):
        await anext(batches)


@pytest.mark.parametrize(("size_bytes", "waits", "ahead"), [(BATCH_BYTES, False, 0), (1, True, 1)])
async def test_stalled_caller_stops_the_source(size_bytes: int, waits: bool, ahead: int) -> None:
    read = 0

    async def source() -> AsyncGenerator[LogChunk]:
        nonlocal read
        while True:
            read += 1
            yield LogChunk("stdout", b"x" * size_bytes)
            if waits:
                await asyncio.sleep(0)

    async with contextlib.aclosing(in_batches(source())) as batches:
        taken = len(await anext(batches))
        for _ in range(100):
            await asyncio.sleep(0)
        assert read == taken + ahead


@pytest.mark.parametrize(
    ("at_ms", "text"),
    [
        (1, "1970-01-01T00:00:00.001Z"),
        (999_999_959_999, "2001-09-09T01:45:59.999Z"),
        (999_999_960_000, "2001-09-09T01:46:00.000Z"),
        (1_000_000_000_050, "2001-09-09T01:46:40.050Z"),
    ],
)
def test_timestamps_keep_their_leading_zeros_across_minutes(at_ms: int, text: str) -> None:
    assert rfc3339(at_ms) == text
