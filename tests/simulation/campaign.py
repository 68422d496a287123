"""Run a scenario for many seeds on all cores, keep the results, and group the failures by kind."""

import contextlib
import hashlib
import itertools
import multiprocessing
import multiprocessing.connection
import re
import signal
from collections import Counter
from collections.abc import Callable, Generator, Iterable
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import msgspec

from tests.simulation.scenario import RunResult

ROOT = Path(__file__).resolve().parents[2]
KIND_CHARS_MAX = 100
Play = Callable[[int], RunResult]


def play_all(play: Play, seeds: Iterable[int], processes: int) -> Generator[RunResult]:
    """Yield the result for each seed as soon as it is known.

    Each seed gets a new process, so that its result cannot depend on the seeds before it. A process
    that crashes or is killed counts as a failure of its seed.
    """
    context = multiprocessing.get_context("fork")  # which keeps a planted bug
    waiting = iter(seeds)
    running: dict[Any, tuple[int, BaseProcess]] = {}  # by the pipe that will have the result
    try:
        while True:
            for seed in itertools.islice(waiting, processes - len(running)):
                reader, writer = context.Pipe(duplex=False)
                worker = context.Process(target=_play_one, args=(play, seed, writer))
                worker.start()
                writer.close()
                running[reader] = seed, worker
            if not running:
                return
            pipe: Any = multiprocessing.connection.wait(running)[0]
            yield _result_from(pipe, *running.pop(pipe))
    finally:
        for _, process in running.values():
            process.kill()


def _play_one(play: Play, seed: int, pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its workers
    pipe.send(play(seed))


def _result_from(pipe: Connection, seed: int, process: BaseProcess) -> RunResult:
    with pipe, contextlib.suppress(EOFError):
        result: RunResult = pipe.recv()
        process.kill()  # freeing a simulated cluster takes a while
        process.join()
        return result
    process.join()
    return RunResult(seed, 0, failure=f"its process has ended with exit code {process.exitcode}")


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
        """Return the results by seed. Raise OSError or ValueError if the file cannot keep any."""
        self._path.touch()
        content = self._path.read_bytes()
        if content and not content.startswith(b'\n{"subject"'):
            raise ValueError("it holds something else")
        found = {}
        for text in content.splitlines():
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
