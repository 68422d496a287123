"""Store each failed attempt in a file: its record as one line of JSON, then its output as MessagePack."""

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from cube.host.file_disk import write_atomically
from cube.model.diagnostics.failures import Failure
from cube.model.errors import Unavailable
from cube.model.launch import LogChunk

DIRECTORY = "failures"  # in the data directory
RECORD_BYTES_MAX = 16 << 10

_Output = list[tuple[str, bytes, int]]

_log = logging.getLogger(__name__)


class FailureFiles:
    """A cube.ports.failures.FailureStore in a directory that only the agent's user can read."""

    def __init__(self, data_dir: Path) -> None:
        self._directory = data_dir / DIRECTORY

    async def load(self) -> list[Failure]:
        return await self._in_thread(self._load) if self._directory.is_dir() else []

    async def save(self, failure: Failure, output: Sequence[LogChunk]) -> None:
        chunks: _Output = [(chunk.stream, chunk.data, chunk.at_ms) for chunk in output]
        data = msgspec.json.encode(failure) + b"\n" + msgspec.msgpack.encode(chunks)
        await self._in_thread(lambda: self._save(self._path(failure), data))

    async def output(self, failure: Failure) -> list[LogChunk]:
        return await self._in_thread(lambda: self._output(failure))

    async def delete(self, failures: Sequence[Failure]) -> None:
        def unlink() -> None:
            for failure in failures:
                self._path(failure).unlink(missing_ok=True)

        await self._in_thread(unlink)

    def free_bytes(self) -> int | None:
        with contextlib.suppress(OSError):
            return shutil.disk_usage(self._directory.parent).free
        return None

    def _path(self, failure: Failure) -> Path:
        return self._directory / failure.id.replace("/", "_")

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        try:
            return await asyncio.to_thread(work)
        except OSError as error:
            raise Unavailable(f"cannot use {self._directory}: {error.strerror}") from error

    def _load(self) -> list[Failure]:
        found = []
        for path in filter(Path.is_file, sorted(self._directory.iterdir())):
            failure = None
            with path.open("rb") as file, contextlib.suppress(msgspec.DecodeError, UnicodeError):
                failure = msgspec.json.decode(file.readline(RECORD_BYTES_MAX), type=Failure)
            if failure is not None and path == self._path(failure):
                found.append(failure)
            else:
                _log.warning("failure_damaged file=%s", path.name)
                path.unlink()
        return found

    def _save(self, path: Path, data: bytes) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        try:
            write_atomically(path, data)
        except OSError:
            # On a full disk, partial files would pile up outside the budget.
            for partial in self._directory.glob(f"{path.name}.*"):
                partial.unlink()
            raise

    def _output(self, failure: Failure) -> list[LogChunk]:
        try:
            _, _, data = self._path(failure).read_bytes().partition(b"\n")
            return [LogChunk(*chunk) for chunk in msgspec.msgpack.decode(data, type=_Output)]
        except FileNotFoundError:
            return []
        except msgspec.DecodeError, UnicodeError:
            return [LogChunk("stderr", b"-- cube: the kept output is damaged --\n", failure.at_ms)]
