"""Tests for writing, rotating and reading the files that hold a task's output."""

import errno
import os
import tempfile
import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.drivers.process.log_files import LogReader
from cube.drivers.process.output import StreamFiles
from cube.model.launch import LogChunk
from tests.support.examples import examples

SEGMENT = 1000


def read(
    directory: Path, *, tail: int | None = None, since_ms: int = 0, stream: str = ""
) -> list[LogChunk]:
    reader = LogReader(
        directory, (stream,) if stream else ("stdout", "stderr"), tail=tail, since_ms=since_ms
    )
    chunks: list[LogChunk] = []
    while more := reader.read(500):
        chunks += more
    return chunks


def joined(chunks: list[LogChunk]) -> bytes:
    return b"".join(chunk.data for chunk in chunks)


def disk_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def test_log_files_preserve_timestamps_and_stream_names(tmp_path: Path) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    err = StreamFiles(str(tmp_path), "stderr", SEGMENT, 2)
    out.write(b"one\n", 1000)
    err.write(b"two\n", 2000)
    out.write(b"three\n", 3000)
    assert read(tmp_path) == [
        LogChunk("stdout", b"one\n", 1000),
        LogChunk("stderr", b"two\n", 2000),
        LogChunk("stdout", b"three\n", 3000),
    ]
    assert joined(read(tmp_path, since_ms=2000)) == b"two\nthree\n"
    assert joined(read(tmp_path, stream="stderr")) == b"two\n"
    assert joined(read(tmp_path, tail=2)) == b"two\nthree\n"


def test_log_writes_in_quick_succession_share_one_timestamp(tmp_path: Path) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    for ms in (1000, 1003, 1009, 1010):
        out.write(b"x\n", ms)
    assert read(tmp_path) == [
        LogChunk("stdout", b"x\nx\nx\n", 1000),
        LogChunk("stdout", b"x\n", 1010),
    ]


def test_log_order_is_preserved_when_the_clock_goes_backwards(tmp_path: Path) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    out.write(b"first\n", 90_000)
    out.write(b"second\n", 1_000)
    assert joined(read(tmp_path)) == b"first\nsecond\n"


def test_restarted_task_appends_to_its_existing_log_file(tmp_path: Path) -> None:
    first = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    first.write(b"first\n", 1000)
    first.close()
    StreamFiles(str(tmp_path), "stdout", SEGMENT, 2).write(b"second\n", 2000)
    assert joined(read(tmp_path)) == b"first\nsecond\n"


def test_log_reader_gets_each_byte_once_while_files_are_written_and_rotated(tmp_path: Path) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 3)
    reader = LogReader(tmp_path, ("stdout",), tail=0, since_ms=0)
    written = received = b""
    for number in range(500):
        line = f"line {number}\n".encode()
        out.write(line, number * 7)
        written += line
        if number % 20 == 0:
            while chunks := reader.read(500):
                received += joined(chunks)
    while chunks := reader.read(500):
        received += joined(chunks)
    assert received == written


def test_output_is_dropped_while_disk_is_full_and_logging_resumes_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    out.write(b"before\n", 1000)
    really_write = os.write

    def full(fd: int, data: bytes) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "write", full)
    out.write(b"lost\n", 2000)
    monkeypatch.setattr(os, "write", really_write)
    out.write(b"after\n", 3000)
    assert joined(read(tmp_path)) == b"before\nafter\n"


def test_truncated_log_index_loses_timestamps_but_no_text(tmp_path: Path) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    out.write(b"one\n", 1000)
    out.write(b"two\n", 2000)
    out.close()
    index = tmp_path / "stdout.000001.idx"
    index.write_bytes(index.read_bytes()[:-5])
    assert joined(read(tmp_path)) == b"one\ntwo\n"
    StreamFiles(str(tmp_path), "stdout", SEGMENT, 2).write(b"three\n", 3000)
    assert [c.at_ms for c in read(tmp_path)] == [1000, 3000]
    assert joined(read(tmp_path)) == b"one\ntwo\nthree\n"


writes = st.lists(
    st.tuples(
        st.sampled_from(["stdout", "stderr"]),
        st.binary(min_size=1, max_size=700),
        st.sampled_from([0, 0, 5, 40]),
    ),
    max_size=40,
)


@settings(max_examples=examples(60), deadline=None)
@given(writes=writes, segments=st.integers(1, 3), tail=st.integers(0, 50))
def test_retained_log_is_the_most_recent_part_of_the_written_output(
    writes: list[tuple[str, bytes, int]], segments: int, tail: int
) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        files = {s: StreamFiles(name, s, SEGMENT, segments) for s in ("stdout", "stderr")}
        written = {"stdout": b"", "stderr": b""}
        now_ms = 1
        for stream, data, passed_ms in writes:
            now_ms += passed_ms
            files[stream].write(data, now_ms)
            written[stream] += data
        for stream in files:
            files[stream].close()
            retained = joined(read(directory, stream=stream))
            assert written[stream].endswith(retained)
            # Check the retained size only if no time passes between writes. Otherwise the timestamp
            # index may fill up first and force an early rotation.
            if all(passed_ms == 0 for _, _, passed_ms in writes):
                assert len(retained) >= min(len(written[stream]), SEGMENT - 700)
            assert bool(retained) == bool(written[stream])
            lines = lines_of(retained)
            wanted = b"".join(lines[max(0, len(lines) - tail) :])
            assert joined(read(directory, stream=stream, tail=tail)) == wanted
        assert disk_bytes(directory) <= 2 * segments * (SEGMENT * 9 // 8 + 16)


def lines_of(text: bytes) -> list[bytes]:
    """Split `text` at line feeds only, keeping the line endings."""
    parts = text.split(b"\n")
    return [part + b"\n" for part in parts[:-1]] + ([parts[-1]] if parts[-1] else [])


def test_output_deleted_by_log_rotation_before_it_is_read_is_counted_as_dropped(
    tmp_path: Path,
) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    out.write(b"a" * 500, 1_000)
    reader = LogReader(tmp_path, ("stdout",), tail=None, since_ms=0)
    assert joined(reader.read(100)) == b"a" * 500
    for number in range(20):
        out.write(b"%03d" % number * 100, 2_000 + number * 100)
    chunks: list[LogChunk] = []
    while more := reader.read(500):
        chunks += more
    read_bytes = len(joined(chunks))
    lost = sum(chunk.dropped_bytes for chunk in chunks)
    assert 0 < read_bytes <= 2 * SEGMENT
    # The count is approximate, because the size of an unread, deleted segment is estimated.
    assert abs(read_bytes + lost - 20 * 300) <= 2 * SEGMENT
    assert chunks[0].dropped_bytes == lost > 2 * SEGMENT


def test_log_reader_that_keeps_up_misses_no_output(tmp_path: Path) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    reader = LogReader(tmp_path, ("stdout",), tail=None, since_ms=0)
    chunks: list[LogChunk] = []
    for number in range(50):
        out.write(b"%03d" % number * 100, number * 100)
        while more := reader.read(500):
            chunks += more
    assert joined(chunks) == b"".join(b"%03d" % number * 100 for number in range(50))
    assert not any(chunk.dropped_bytes for chunk in chunks)


def test_reading_many_small_log_chunks_uses_bounded_memory(tmp_path: Path) -> None:
    """A task that writes a line every 10 ms fills the timestamp index sooner than the log file."""
    for stream in ("stdout", "stderr"):
        lines = 10_000
        with open(tmp_path / f"{stream}.000001.log", "wb") as text:
            text.write(b"x\n" * lines)
        with open(tmp_path / f"{stream}.000001.idx", "wb") as index:
            for n in range(lines):
                index.write((2 * n).to_bytes(8, "big") + (1_000 + 10 * n).to_bytes(8, "big"))
    tracemalloc.start()
    try:
        reader = LogReader(tmp_path, ("stdout", "stderr"), tail=None, since_ms=0)
        count = 0
        while more := reader.read(500):
            count += len(joined(more))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert count == 40_000
    assert peak < 1 << 20  # Loading every chunk at once would use three times as much memory.


@pytest.mark.parametrize(
    ("segments", "since_ms", "until_ms"),
    [(2, 0, 0), (3, 0, 2_000), (3, 1_500, 2_000), (3, 2_000, 0)],
)
def test_reader_announces_rotation_only_if_wanted_output_may_be_gone(
    tmp_path: Path, segments: int, since_ms: int, until_ms: int
) -> None:
    out = StreamFiles(str(tmp_path), "stdout", SEGMENT, 2)
    for number in range(1, segments + 1):
        out.write(b"a" * SEGMENT, number * 1_000)
    reader = LogReader(tmp_path, ("stdout",), tail=None, since_ms=since_ms)
    assert reader.read(100)[0].deleted_until_ms == until_ms
