"""Records Raft logs and the states they produce, as test data for later releases."""

import functools
import json
import lzma
import re
from pathlib import Path

import msgspec
from hypothesis import HealthCheck, given, settings

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding import codec
from cube.model.outcome import Rejected
from cube.statemachine.apply import Step, apply
from cube.statemachine.content import content_digest
from cube.statemachine.snapshot import dump
from tests.property.histories import histories

HISTORIES = 1_000  # number of histories to generate; about a tenth of them are kept
SAMPLE_HISTORIES = 200


class History(msgspec.Struct):
    """A recorded log and the resulting state, with bytes encoded in hexadecimal.

    Each entry is (index, term, time, command). `digest` is the state digest reported by the release
    that made the recording.
    """

    entries: list[tuple[int, int, int, str]]
    dump: str
    digest: str

    def replayed(self) -> ClusterState:
        state = ClusterState()
        for index, term, at_ms, data in self.entries:
            command = codec.decode_command(bytes.fromhex(data))
            state = apply(state, c.Entry(index, term, at_ms, command)).state
        return state


def read(path: Path) -> list[History]:
    return msgspec.convert(json.loads(lzma.decompress(path.read_bytes())), list[History])


def record(path: Path, count: int = HISTORIES) -> None:
    path.write_bytes(lzma.compress(msgspec.json.encode(generate(count))))


@functools.cache
def sample() -> list[History]:
    """Return logs of this version, for tests that need many kinds of commands and outcomes."""
    return generate(SAMPLE_HISTORIES)


def generate(count: int) -> list[History]:
    """Generate command logs deterministically, and return a selection of them.

    A log is kept only if it contains a kind of command outcome that no earlier log has.
    """
    recorded: list[History] = []
    known: set[tuple[str, ...]] = set()

    @settings(
        max_examples=count,
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(histories())
    def run(entries: list[c.Entry]) -> None:
        state, signatures = ClusterState(), set()
        for entry in entries:
            step = apply(state, entry)
            state = step.state
            signatures.add(_outcome_signature(entry.command.body, step))
        if signatures <= known:
            return
        known.update(signatures)
        encoded = [
            (one.index, one.term, one.at_ms, codec.encode_command(one.command).hex())
            for one in entries
        ]
        recorded.append(History(encoded, dump(state).hex(), content_digest(state)))

    run()
    return recorded


def _outcome_signature(body: c.Body, step: Step) -> tuple[str, ...]:
    outcome = step.outcome
    result = outcome.message if isinstance(outcome, Rejected) else type(outcome).__name__
    events = {f"{type(event).__name__} {getattr(event, 'kind', '')}" for event in step.events}
    return (type(body).__name__, re.sub(r"\W*\w*\d\w*", "", result), *sorted(events))
