"""Tests that the API uses bounded memory when it serves the logs of a hostile task."""

import asyncio
import tracemalloc
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import msgspec
import pytest

from cube.api import streams
from cube.api.limits.shares import Lane
from cube.api.logs import job_logs, task_logs
from cube.api.logs.lines import HELD_BYTES_MAX, LINE_BYTES_MAX, Newest
from cube.api.logs.merge import MergedLines
from cube.api.logs.task_logs import Batch, LogQuery
from cube.model.views.tasks import LogLine
from tests.fakes.served import SETTINGS, served
from tests.support.api.job_logs import fetch_logs, following
from tests.support.api.log_memory import run_tasks
from tests.support.waiting import until

JOB, TASK = "/v1/jobs/shop/logs", "/v1/tasks/shop.web.0/logs"
# this line is six times as large when encoded as JSON
LONG_LINE = b"\x01" * (LINE_BYTES_MAX - 1) + b"\n"


@pytest.mark.parametrize(
    ("path", "output"),
    [
        (f"{JOB}?tail=100", [LONG_LINE] * 3),
        (f"{JOB}?tail=all", [LONG_LINE] * 3),
        (f"{TASK}?format=json", [LONG_LINE[:-1], LONG_LINE]),
        (f"{TASK}?timestamps=1", [b"\n" * LINE_BYTES_MAX]),
    ],
    ids=["last lines", "merged lines", "line across chunks", "timestamps"],
)
async def test_log_output_that_grows_when_encoded_is_sent_in_small_chunks(
    path: str, output: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []

    async def measure(source: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for piece in source:
            sizes.append(len(piece))
            yield piece

    def relay(call: Any, response: Any, source: AsyncIterator[bytes], **options: Any) -> Any:
        return streams.relay(call, response, measure(source), **options)

    monkeypatch.setattr(job_logs, "relay", relay)
    monkeypatch.setattr(task_logs, "relay", relay)
    async with served() as api:
        run_tasks(api, 3, output)
        async with api.client.get(path) as response:
            assert len(await response.read()) == sum(sizes)
    assert 0 < max(sizes) <= streams.AHEAD_BYTES_MAX


def test_log_tail_with_wide_characters_stays_within_the_memory_limit() -> None:
    newest = Newest(100)
    tracemalloc.start()
    try:
        for _ in range(100):
            newest.add([LogLine("t", "t", "t", "n1", "stdout", "\N{ROCKET}".ljust(60_000))])
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes <= HELD_BYTES_MAX


async def test_followed_log_source_with_long_lines_pauses_until_each_batch_is_consumed() -> None:
    read = 0

    async def source(_: LogQuery) -> AsyncGenerator[Batch]:
        nonlocal read
        while True:
            read += 1
            yield [LogLine(None, "t", "t", "n1", "stdout", LONG_LINE.decode())]

    sources = MergedLines(lambda node, text: LogLine(None, "", "", node, "cube", text))
    sources.go_on()
    for name in "abc":
        sources.add(name, "n1", source, LogQuery(("stdout",), None, 0, follow=True))
    for _ in range(100):
        await asyncio.sleep(0)
    assert read == 3
    assert len(await sources.next() or ()) == 1
    await sources.close()


async def test_log_readers_share_one_limit_across_requests_and_release_their_slots() -> None:
    async with served(settings=msgspec.structs.replace(SETTINGS, streams_max=6)) as api:
        run_tasks(api, 3, [b"x\n"])
        async with following(api) as first, following(api) as second:
            assert await first.texts(3) == await second.texts(3) == ["x"] * 3
            for query in ("", "?format=json"):
                assert (await api.problem("GET", TASK + query, 429))["code"] == "too_many_streams"
            notices = [line.text for line in await fetch_logs(api)]
            assert notices == ["this node already has 6 open task logs"]
        await until(lambda: api.shared.shares.taken(Lane.READERS) == 0)
        assert len(await fetch_logs(api)) == 3


async def test_log_reader_keeps_its_slot_until_an_unterminated_final_line_is_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    taken: list[int] = []

    def add(_self: Newest, lines: list[LogLine]) -> None:
        taken.extend(api.shared.shares.taken(Lane.READERS) for _ in lines)

    monkeypatch.setattr(Newest, "add", add)
    async with served() as api:
        run_tasks(api, 3, [b"no newline"])
        await fetch_logs(api)
    assert taken == [3, 3, 3]


async def test_large_log_tail_is_shortened_with_a_notice_when_too_many_tails_are_open() -> None:
    async with served() as api:
        run_tasks(api, 1, [LONG_LINE] * 10)
        assert len(await fetch_logs(api)) == 10
        assert api.shared.shares.taken(Lane.TAILS) == 0
        for _ in range(SETTINGS.log_tails_max):
            api.shared.shares.take(Lane.TAILS, "other", is_operator=True)
        *lines, notice = await fetch_logs(api)
        assert len(lines) == job_logs.SMALL_TAIL_BYTES // LINE_BYTES_MAX - 1
        assert notice.text.startswith("older lines are omitted: this node already has 32 open")
