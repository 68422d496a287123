"""Tests that `cube logs` prints each line of a task exactly once.

This includes lines with the same timestamp, even if the stream is interrupted between them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from cube.cli.commands.tasks import logs_merge
from cube.cli.commands.tasks.logs_merge import Line, Query, Sources, parse_timestamps
from cube.client.client import Client
from cube.client.errors import StreamBroken
from cube.model.views.tasks import TaskView


class Stream(contextlib.AbstractContextManager["Stream"]):
    """A fake response to one log request, optionally ending in a broken stream.

    The line `T1 a` stands for the text "a" printed in second 1.
    """

    def __init__(self, lines: list[str], breaks: bool) -> None:
        self._lines, self._breaks = lines, breaks

    def __exit__(self, *_: object) -> None:
        pass

    def logs(self, _task: str, **_query: Any) -> Iterator[bytes]:
        for one in self._lines:
            yield f"2026-01-02T03:04:0{one.removeprefix('T').replace(' ', '.000Z ', 1)}\n".encode()
        if self._breaks:
            raise StreamBroken("gone")


def printed(*answers: Stream, follow: bool = True) -> list[str]:
    """Read the given responses and return the text of each printed line, in order."""
    waiting = list(answers)
    new_client = cast("Callable[[], Client]", lambda: waiting.pop(0))
    sources = Sources(new_client, Query((), None, "", follow))
    task = cast("TaskView", type("Task", (), {"id": "t", "name": "a.b.0", "node_name": "n"})())
    sources.add(task)
    found = (item[1].text for item in sources.lines(lambda: True) if item is not None)
    return [line for text in found for line in text.decode().split("\n")]


@pytest.mark.parametrize("follow", [False, True])
def test_log_lines_with_the_same_timestamp_are_all_printed(follow: bool) -> None:
    lines = ["T1 a", "T1 b", "T1 c", "T2 d", "T2 e"]
    assert printed(Stream(lines, breaks=False), follow=follow) == ["a", "b", "c", "d", "e"]


def test_reconnected_log_stream_neither_skips_nor_repeats_lines(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logs_merge, "TRY_DELAY_S", 0.0)
    first = Stream(["T1 a", "T2 b", "T2 c"], breaks=True)
    second = Stream(["T2 b", "T2 c", "T2 d"], breaks=True)  # resuming at T2 repeats earlier lines
    third = Stream(["T2 b", "T2 c", "T2 d", "T2 e", "T3 f"], breaks=False)
    assert printed(first, second, third) == ["a", "b", "c", "d", "e", "f"]


def test_lines_with_equal_timestamps_are_grouped_and_times_cannot_be_forged() -> None:
    one, two = b"2026-01-02T03:04:05.001Z", b"2026-01-02T03:04:05.002Z"
    lines = [one + b" a\rb", one + b" " + two + b" c", two + b" d", b"- e", b"rest of a line", two]
    assert parse_timestamps(lines) == [
        Line(one.decode(), b"a\rb\n" + two + b" c"), Line(two.decode(), b"d"), Line("", b"e"),
        Line("", b"rest of a line"), Line("", two),
    ]  # fmt: skip
