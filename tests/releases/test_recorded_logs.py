"""Tests that logs and snapshots from supported releases still load and produce the same state.

The tests also run on generated logs of this version, which the next release will have to replay.
"""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from cube.model import commands as c
from cube.model.encoding import codec
from cube.model.encoding.content import content
from cube.model.reasons import NodeReason
from cube.model.storage.requests import StartVolumeOperation
from cube.statemachine.content import content_digest
from cube.statemachine.snapshot import differences, dump_slices, load
from tests.property import histories, outside_services
from tests.releases.recording import History, read, record, sample
from tests.releases.supported import RELEASES, name_of
from tests.support.invariants import violations


@pytest.fixture(params=[*RELEASES, None], ids=name_of)
def log(request: pytest.FixtureRequest) -> list[History]:
    return read(request.param.log) if request.param else sample()


def test_replaying_logs_reproduces_their_snapshots(log: list[History]) -> None:
    for history in log:
        state = history.replayed()
        saved = load(bytes.fromhex(history.dump))
        assert content_digest(state) == content_digest(saved), (
            "nodes of two releases would diverge; check `draft.level` before using a new rule",
            differences(state, saved),
        )
        assert history.digest == content_digest(state), "the digest's definition has changed"
        assert violations(state) == violations(saved) == []


def test_logs_cover_every_part_of_the_state(log: list[History]) -> None:
    """The replay test cannot detect a difference in a part of the state that no log uses."""
    saved = [load(bytes.fromhex(history.dump)) for history in log]
    for field in ("nodes", "jobs", "tasks", "volumes", "stored", "outcomes"):
        assert any(getattr(state, field) for state in saved), field
    assert any(state.trust.tokens for state in saved)
    assert any(job.cron is not None for state in saved for job in state.jobs.values())


def strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from strings_in(item)


def test_digest_covers_no_sentence_that_apply_wrote(log: list[History]) -> None:
    sentences: set[str] = set()
    for history in log:
        commands = [codec.decode_command(bytes.fromhex(data)) for *_, data in history.entries]
        given = msgspec.msgpack.encode(commands)
        hashed: list[object] = []

        def collect(value: object, hashed: list[object] = hashed) -> bytes:
            hashed.append(content(value))
            return b""

        list(dump_slices(history.replayed(), collect))
        texts = (text for text in strings_in(hashed) if " " in text)
        sentences.update(text for text in texts if text.encode() not in given)
    assert sentences <= set(NodeReason), "declare the fields that hold these as Prose"


def test_recording_generated_command_logs_twice_produces_identical_files(tmp_path: Path) -> None:
    for name in ("one", "two"):
        record(tmp_path / name, 3)
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes()
    assert 0 < len(read(tmp_path / "one")) <= 3


def test_generated_histories_cover_every_command_type() -> None:
    drawn = set(
        re.findall(r"\w+", inspect.getsource(histories) + inspect.getsource(outside_services))
    )
    drawn |= {kind.__name__ for kind in get_args(StartVolumeOperation)}  # drawn from this union
    missing = [kind.__name__ for kind in get_args(c.Body) if kind.__name__ not in drawn]
    assert missing == [], "add these to bodies() in tests/property/histories.py"
