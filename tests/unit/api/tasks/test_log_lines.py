"""Tests for splitting log chunks into lines, keeping the newest lines and resuming a log stream."""

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.api.logs import lines as log_lines
from cube.api.logs.lines import LINE_BYTES_MAX, Lines, Newest, TimeOrder
from cube.api.logs.merge import Place
from cube.model.launch import LogChunk
from cube.model.views.tasks import LogLine

STREAMS = ("stdout", "stderr")


def summarize(lines: list[LogLine]) -> list[tuple[str, str, str]]:
    """Return each line's timestamp in seconds, its stream and its text."""
    return [((line.at or "-")[18:19], line.stream, line.text) for line in lines]


def split_lines(*chunks: tuple[str, bytes, int]) -> list[tuple[str, str, str]]:
    lines = Lines("shop.web.0", "id", "n1")
    found = [
        line for stream, data, at in chunks for line in lines.of(LogChunk(stream, data, at * 1000))
    ]
    return summarize([*found, *lines.end()])


def test_log_chunks_are_joined_into_lines_separately_for_stdout_and_stderr() -> None:
    chunks = (
        ("stdout", b"a", 1),
        ("stderr", b"x\ny", 2),
        ("stdout", b"b\nc\n", 3),
        ("stderr", b"z", 4),
    )
    assert split_lines(*chunks) == [
        ("2", "stderr", "x"), ("1", "stdout", "ab"), ("3", "stdout", "c"), ("2", "stderr", "yz"),
    ]  # fmt: skip


def test_long_log_lines_are_split_and_invalid_utf8_is_replaced() -> None:
    long = b"x" * LINE_BYTES_MAX
    pieces = [
        text
        for _, _, text in split_lines(*[("stdout", long, 1)] * 3, ("stdout", b"end\n\xff\n", 1))
    ]
    assert pieces == [*[long.decode()] * 3, "end", "\ufffd"]


def test_cube_inserts_a_notice_line_when_log_output_was_dropped() -> None:
    lines = Lines("shop.web.0", "id", "n1")
    found = lines.of(LogChunk("stdout", b"half", 1_000))
    found += lines.of(LogChunk("stdout", b"new\n", 2_000, dropped_bytes=12 << 20))
    notice = "about 12 MiB of stdout dropped here: it was written faster than it is read"
    assert summarize(found) == [
        ("1", "stdout", "half"),
        ("2", "cube", notice),
        ("2", "stdout", "new"),
    ]


@given(st.lists(st.tuples(st.sampled_from(STREAMS), st.text("ab\n").map(str.encode))))
def test_log_lines_do_not_depend_on_chunk_boundaries(pieces: list[tuple[str, bytes]]) -> None:
    found = split_lines(*[(stream, data, 1) for stream, data in pieces])
    for stream in STREAMS:
        whole = b"".join(data for name, data in pieces if name == stream).decode()
        lines = whole.removesuffix("\n").split("\n") if whole else []
        assert [text for _, name, text in found if name == stream] == lines


def line(at: int, text: str, task: str = "t") -> LogLine:
    return LogLine(f"{at:04}", task, task, "n1", "stdout", text)


@given(
    st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 9)), max_size=40), st.integers(0, 50)
)
def test_newest_log_lines_are_kept_in_time_order(
    summarize: list[tuple[str, int]], count: int
) -> None:
    newest, order, latest = Newest(count), TimeOrder(), dict.fromkeys("abc", 0)
    merged: list[LogLine] = []
    for number, (source, step) in enumerate(summarize):  # each source's lines are in time order
        latest[source] += step
        order.add(source, [line(latest[source], f"{number:02}", source)])
        merged += order.take({name for name, _ in summarize[number + 1 :]})
    assert [one.at for one in merged] == sorted(one.at or "" for one in merged)
    for source in "abc":
        own = [int(one.text) for one in merged if one.task == source]
        assert own == [number for number, (name, _) in enumerate(summarize) if name == source]
    newest.add(merged)
    assert newest.take() == merged[max(0, len(merged) - count) :]


def test_full_log_buffer_drops_the_oldest_lines_but_keeps_notices_about_down_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_lines, "HELD_BYTES_MAX", 3 * log_lines.memory_bytes(line(0, "x" * 100)))
    newest, of_node = Newest(1_000), line(0, "the node is down", task="")
    newest.add([of_node, *(line(at, "x" * 100) for at in range(9))])
    assert newest.take() == [*(line(at, "x" * 100) for at in (6, 7, 8)), of_node]


def test_resumed_log_source_does_not_repeat_lines() -> None:
    place = Place()
    assert place.resume() == ""
    assert len(place.fresh([line(1, "a"), line(2, "b"), line(2, "b")])) == 3
    assert place.resume() == "0002"
    again = [line(2, "b"), line(2, "b"), line(2, "b"), line(3, "b")]
    assert place.fresh(again[:1]) == []
    assert place.fresh(again[1:]) == again[2:]
    assert place.resume() == "0003"


def test_log_deduplication_remembers_a_limited_number_of_lines_with_the_same_timestamp() -> None:
    place = Place()
    lines = [LogLine("t", "task", "id", "n1", "stdout", str(number)) for number in range(20_000)]
    for start in range(0, len(lines), 500):
        place.fresh(lines[start : start + 500])
    place.resume()
    assert 0 < len(lines) - len(place.fresh(lines)) <= 10_000


def test_log_position_does_not_keep_a_reference_to_the_line_text() -> None:
    place, text = Place(), "x".ljust(64 * 1024)
    references = sys.getrefcount(text)
    place.fresh([LogLine("t", "task", "id", "n1", "stdout", text)])
    assert sys.getrefcount(text) == references
