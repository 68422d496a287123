"""Tests that a large, busy file costs what has changed in it, and still shows one instant."""

import io
import marshal
import os
import random
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.volumes.mirror import changes, files, patches, records, sender, stream
from tests.contract.volumes.backup_rig import describe
from tests.contract.volumes.mirror_rig import LARGE_BYTES, Ends

SEEDS = [*range(3), *(pytest.param(n, marks=pytest.mark.variation) for n in range(3, 30))]
HUGE_BYTES = 20 << 20


@pytest.fixture
def ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ends]:
    monkeypatch.setenv("ALL_FILES_ARE_HUGE", "1")
    ends = Ends(tmp_path)
    ends.recover()
    ends.connect()
    yield ends
    ends.kill()


def edit(path: Path, rng: random.Random) -> None:
    """Change a file as a log, a database or a download would."""
    with path.open("r+b", 0) as file:
        size_bytes = file.seek(0, os.SEEK_END)
        action = rng.choice(("append", "append", "overwrite", "both", "zero", "resize", "replace"))
        if action in ("append", "both"):
            file.write(rng.randbytes(rng.choice((1, 8192, 150_000))))
        if action in ("overwrite", "both", "zero"):
            data = bytes(20_000) if action == "zero" else rng.randbytes(9)
            os.pwrite(file.fileno(), data, rng.randrange(size_bytes))
        if action == "resize":
            file.truncate(rng.randrange(LARGE_BYTES // 2, 3 * LARGE_BYTES))
    if action == "replace":
        path.with_name("new").write_bytes(rng.randbytes(LARGE_BYTES))
        path.with_name("new").rename(path)


def frozen_round(ends: Ends, path: Path, rng: random.Random) -> bool:
    """Run a round while the file changes before each step. Return True if the round counted."""
    edit(path, rng)
    ends.begin_round()
    ends.sender.call("prepare_capture")
    edit(path, rng)
    assert ends.sender.call("capture", True)
    instant = describe(ends.volume)[path.name]
    if rng.random() < 0.5:
        edit(path, rng)
    is_confirmed: bool = ends.sender.call("confirm_capture")
    ends.seal_round()
    ends.committed += 1
    ends.receiver.call("replay", ends.committed)
    assert not is_confirmed or describe(ends.copy)[path.name] == instant
    return is_confirmed


@pytest.mark.parametrize("seed", SEEDS)
def test_confirmed_patch_shows_its_instant_however_the_file_changes(ends: Ends, seed: int) -> None:
    rng = random.Random(seed)
    path = ends.volume / "file"
    path.write_bytes(rng.randbytes(LARGE_BYTES))
    confirmed = 0
    for _ in range(60):
        confirmed += frozen_round(ends, path, rng)
        if rng.random() < 0.05:
            ends.recover()
            ends.connect()
    assert 30 < confirmed < 60


@pytest.mark.parametrize("is_log", [True, False])
def test_round_writes_only_the_changes_and_reads_the_file_once(ends: Ends, is_log: bool) -> None:
    counters = psutil.Process(ends.sender.process.pid).io_counters

    def change_and_copy(number: int) -> int:
        """Return the bytes that were read until the end of the freeze."""
        os.pwrite(file.fileno(), b"x", HUGE_BYTES + number if is_log else number)
        began = counters().read_chars
        ends.begin_round()
        ends.sender.call("prepare_capture")
        assert ends.sender.call("capture", True)
        read_bytes: int = counters().read_chars - began
        assert ends.sender.call("confirm_capture")
        ends.seal_round()
        ends.committed += 1
        ends.receiver.call("replay", ends.committed)
        return read_bytes

    with (ends.volume / "file").open("wb", 0) as file:
        file.write(os.urandom(HUGE_BYTES))
        change_and_copy(0)
        ends.sender.call("take_costs")
        before = counters()
        assert (change_and_copy(1) < 100_000) == is_log
    assert counters().write_chars - before.write_chars < 100_000
    assert counters().read_chars - before.read_chars < 1.1 * HUGE_BYTES
    compared_bytes, busy = ends.sender.call("take_costs")
    assert HUGE_BYTES <= compared_bytes < 1.1 * HUGE_BYTES
    assert (busy and busy[:2]) == (None if is_log else ["db/file", HUGE_BYTES])
    assert describe(ends.copy) == describe(ends.volume)


def test_upload_that_has_just_ended_is_not_read_in_the_freeze(ends: Ends) -> None:
    (ends.volume / "upload").write_bytes(os.urandom(HUGE_BYTES))
    ends.begin_round()
    ends.sender.call("prepare_capture")
    assert ends.sender.call("capture", True)
    assert ends.sender.call("confirm_capture")
    ends.seal_round()
    assert ends.sender.call("take_costs")[1] is None
    assert describe(ends.copy) == describe(ends.volume)


@pytest.mark.parametrize("hashes_quickly", [True, False])
@pytest.mark.parametrize("changed_bytes", [0, 8, HUGE_BYTES])
def test_staging_copy_is_patched_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hashes_quickly: bool, changed_bytes: int
) -> None:
    monkeypatch.setattr(sender, "STAGED_IN_MEMORY_BYTES_MAX", 0)
    monkeypatch.setattr(sender, "_is_busy", files.is_regular)
    monkeypatch.setattr(files, "try_to_clone", lambda *_: False)
    monkeypatch.setattr(patches, "_hashes_quickly", lambda: hashes_quickly)
    for parent in "volumes", "staging":
        (tmp_path / parent / "db").mkdir(parents=True)
    source = changes.Source(str(tmp_path / "volumes"), [b"db"])
    copy = sender.LocalCopy(str(tmp_path / "staging"))
    passes = sender.Sender(source, copy, memory=str(tmp_path), scratch=str(tmp_path))
    upload = tmp_path / "volumes/db/upload"
    instant = b""
    with upload.open("wb", 0) as file:
        file.write(os.urandom(HUGE_BYTES))
        for is_confirmed in [False, True] if changed_bytes else [True]:
            passes.catch_up()
            passes.prepare_capture()
            file.write(b"before")
            os.pwrite(file.fileno(), os.urandom(changed_bytes), 0)
            assert passes.capture_frozen()
            instant = upload.read_bytes()
            file.write(b"after")
            assert passes.confirm_capture() == is_confirmed
    passes.send_capture()
    assert (tmp_path / "staging/db/upload").read_bytes() == instant
    assert not any(map(Path.is_file, tmp_path.iterdir()))


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers(-(2**64), 2**64) | st.binary() | st.text(),
        lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(st.text(), inner),
    ),
    st.sampled_from((1, 300)),
)
def test_all_plain_data_is_decoded(value: object, count: int) -> None:
    record = [value] * count, b"x" * count, "x" * count
    assert records.read(framed(marshal.dumps(record, 4))) == record


def framed(data: bytes) -> io.BytesIO:
    return io.BytesIO(len(data).to_bytes(4) + data)


@pytest.mark.parametrize(
    "incoming",
    [
        framed(marshal.dumps(compile("1", "", "eval"))),
        framed(marshal.dumps((b"path", 1.5))),
        framed(b"[\xff\xff\xff\x7f"),  # a list of two billion items
        framed(b"s\xff\xff\xff\x7f"),
        framed(b")\x02N"),
        framed(b"r\x00\x00\x00\x00"),
        io.BytesIO(b"\xff\xff\xff\xff"),
    ],
)
def test_only_complete_plain_data_is_decoded(incoming: io.BytesIO) -> None:
    with pytest.raises(records.InvalidRecord):
        records.read(incoming)


@pytest.mark.promise("P2")
@pytest.mark.parametrize(
    "record",
    [
        (stream.REMOVE, b"db/../other"),
        (stream.REMOVE, "db/text"),
        (stream.RENAME, b"db/a", b"other/a"),
        (stream.PUT, b"db/a", ([b"other/a"], 1, 1, 1, (0, 0), 1, 1, 1, 0, b"", {}, 0), False),
        (stream.PUT, b"db/a", ([b"db/a"], "inode"), False),
        (stream.ASK, b"db/a", (b"row",)),
        7,
    ],
)
def test_record_must_be_well_formed_and_stay_in_its_volume(record: object) -> None:
    with pytest.raises(records.InvalidRecord):
        stream.check_record(record)
