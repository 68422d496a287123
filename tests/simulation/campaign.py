"""Run a scenario for many seeds on all cores, keep the results, and group the failures by kind."""

from __future__ import annotations

import hashlib
import multiprocessing
import re
import signal
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Iterable
from pathlib import Path

import msgspec

from tests.simulation.scenario import RunResult

ROOT = Path(__file__).resolve().parents[2]
KIND_CHARS_MAX = 100
Play = Callable[[int], RunResult]

_play: Play  # the workers inherit it, because a scenario with planted bugs cannot be pickled


def play_all(play: Play, seeds: Iterable[int], processes: int) -> Generator[RunResult]:
    """Yield the result for each seed as soon as it is known.

    Each seed gets a new process, so that its result cannot depend on the seeds before it.
    """
    global _play
    _play = play
    context = multiprocessing.get_context("fork")
    ignore_ctrl_c = signal.SIGINT, signal.SIG_IGN  # the pool ends its workers
    with context.Pool(processes, signal.signal, ignore_ctrl_c, maxtasksperchild=1) as pool:
        yield from pool.imap_unordered(_play_one, seeds)


def _play_one(seed: int) -> RunResult:
    try:
        return _play(seed)
    except Exception as error:  # noqa: BLE001 - one seed's crash must not end a long run
        history = traceback.format_exc().splitlines()
        return RunResult(seed, 0, failure=f"the scenario has crashed: {error!r}", history=history)


class _Line(msgspec.Struct):
    subject: str
    result: RunResult


class Results:
    """A file with one line of JSON for each finished seed.

    A result counts only for the same `options` and the same source code.
    """

    def __init__(self, path: Path, options: str, root: Path = ROOT) -> None:
        self._path = path
        digest = hashlib.sha256(options.encode())
        for source in sorted([*root.glob("cube/**/*.py"), *root.glob("tests/simulation/**/*.py")]):
            if not source.name.startswith("test_"):
                digest.update(source.read_bytes())
        self._subject = digest.hexdigest()[:16]

    def read(self) -> dict[int, RunResult]:
        found = {}
        for text in self._path.read_bytes().splitlines() if self._path.exists() else ():
            try:
                line = msgspec.json.decode(
                    text, type=_Line, dec_hook=lambda _, counts: Counter(counts)
                )
            except msgspec.DecodeError:  # the run was killed while it wrote the line
                continue
            if line.subject == self._subject:
                found[line.result.seed] = line.result
        return found

    def add(self, result: RunResult) -> None:
        kept = result if result.failure else msgspec.structs.replace(result, history=[])
        with self._path.open("ab") as file:
            file.write(b"\n" + msgspec.json.encode(_Line(self._subject, kept)))


def kind_of(failure: str) -> str:
    """Return the beginning of a failure's message, without its ids and numbers."""
    line = failure.partition("\n")[0]
    line = re.sub(r"\b[0-9a-f]{8,}\b", "ID", line)
    return re.sub(r"\d+(\.\d+)?", "N", line)[:KIND_CHARS_MAX]


def seeds_by_kind(results: Iterable[RunResult]) -> dict[str, list[int]]:
    """Return the seeds that have failed in each way, the most common way first."""
    kinds: dict[str, list[int]] = {}
    for result in results:
        if result.failure:
            kinds.setdefault(kind_of(result.failure), []).append(result.seed)
    return dict(sorted(kinds.items(), key=lambda item: -len(item[1])))
