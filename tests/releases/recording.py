"""Logs as a release writes them, and the states that it makes of them: later programs make the same."""

from __future__ import annotations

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

HISTORIES = 1_000  # drawn, of which a tenth or so is kept


class History(msgspec.Struct):
    """Entries as (index, term, time, command), and the state after them; bytes in hexadecimal. `digest`:
    what a node of that release tells of it; empty: it told none."""

    entries: list[tuple[int, int, int, str]]
    dump: str
    digest: str = ""

    def replayed(self) -> ClusterState:
        state = ClusterState()
        for index, term, at_ms, data in self.entries:
            command = codec.decode_command(bytes.fromhex(data))
            state = apply(state, c.Entry(index, term, at_ms, command)).state
        return state


def read(path: Path) -> list[History]:
    return msgspec.convert(json.loads(lzma.decompress(path.read_bytes())), list[History])


def record(path: Path, count: int = HISTORIES) -> None:
    """Histories that this program has made, always the same: those in which something happens for the first
    time."""
    found: list[History] = []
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
        state, seen = ClusterState(), set()
        for entry in entries:
            step = apply(state, entry)
            state = step.state
            seen.add(_what_came(entry.command.body, step))
        if seen <= known:
            return
        known.update(seen)
        made = [
            (one.index, one.term, one.at_ms, codec.encode_command(one.command).hex())
            for one in entries
        ]
        found.append(History(made, dump(state).hex(), content_digest(state)))

    run()
    path.write_bytes(lzma.compress(msgspec.json.encode(found)))


def _what_came(body: c.Body, step: Step) -> tuple[str, ...]:
    outcome = step.outcome
    came = outcome.message if isinstance(outcome, Rejected) else type(outcome).__name__
    events = {f"{type(event).__name__} {getattr(event, 'kind', '')}" for event in step.events}
    return (type(body).__name__, re.sub(r"\W*\w*\d\w*", "", came), *sorted(events))
