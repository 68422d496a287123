"""Store each job's requests as lines of JSON, in numbered files within a budget for the node.

The job with the most files loses its oldest one first, so a flood of requests to one site does not
erase the logs of the others. Readers use only the files, and so need no lock.
"""

import contextlib
import os
import shutil
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from cube.model.errors import Unavailable
from cube.model.ids import JobId
from cube.model.network.site_traffic import SiteRequest
from cube.ports.site_traffic import LogPosition, RequestPage

STORED_BYTES_MAX = 96 << 20  # about 500,000 requests
FILE_BYTES = 256 << 10  # a file takes no more requests once it has reached this size
PAGE_BYTES = 32 << 10  # more than the longest line
# Requests are not stored if less than this is free, because the cluster's log needs the space more.
FREE_BYTES_MIN = 64 << 20
# Concurrent requests are logged slightly out of order. A larger step back is a change of the clock.
DISORDER_MS_MAX = 1_000

_ENCODER = msgspec.json.Encoder()
_DECODER = msgspec.json.Decoder(SiteRequest)


class _Log(msgspec.Struct):
    """The sizes of a job's files, of which the last has the number `newest`."""

    sizes_bytes: deque[int] = msgspec.field(default_factory=deque)
    newest: int = -1
    is_open: bool = False  # whether the newest file is known to end with a complete line
    latest_ms: int = 0


class RequestFiles:
    """A cube.sites.core.traffic_interface.RequestStore that only the agent's user can read."""

    def __init__(self, data_dir: Path) -> None:
        self._directory = data_dir / "proxy" / "requests"
        self._loaded: dict[JobId, _Log] | None = None
        self._size_bytes = 0

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise Unavailable(f"cannot use {self._directory}: {error.strerror}") from error

    def _path(self, job_id: JobId, number: int) -> Path:
        return self._directory / job_id / str(number)

    def _numbers(self, job_id: JobId) -> list[int]:
        return sorted(int(name) for name in _names(self._directory / job_id) if name.isdecimal())

    # Writing

    def _logs(self) -> dict[JobId, _Log]:
        if self._loaded is None:
            logs = {JobId(name): _Log() for name in _names(self._directory)}
            for job_id, log in logs.items():
                if numbers := self._numbers(job_id):
                    log.newest = numbers[-1]
                    for number in range(numbers[0], log.newest + 1):
                        path = self._path(job_id, number)
                        log.sizes_bytes.append(path.stat().st_size if number in numbers else 0)
            self._loaded = logs
            self._size_bytes = sum(sum(log.sizes_bytes) for log in logs.values())
        return self._loaded

    def jobs(self) -> Collection[JobId]:
        with self._reporting():
            return list(self._logs())

    def append(self, job_id: JobId, requests: Sequence[SiteRequest]) -> None:
        with self._reporting():
            if shutil.disk_usage(self._directory.parent).free < FREE_BYTES_MIN:
                raise Unavailable(f"the disk that holds {self._directory} is almost full")
            log = self._logs().setdefault(job_id, _Log())
            data = _ENCODER.encode_lines(_in_order(requests, log))
            self._make_room(len(data))
            if not (log.is_open and log.sizes_bytes and log.sizes_bytes[-1] < FILE_BYTES):
                (self._directory / job_id).mkdir(0o700, parents=True, exist_ok=True)
                self._path(job_id, log.newest + 1).touch(0o600)
                log.newest += 1
                log.sizes_bytes.append(0)
            log.sizes_bytes[-1] += len(data)
            self._size_bytes += len(data)
            log.is_open = False
            with self._path(job_id, log.newest).open("ab") as file:
                file.write(data)
            log.is_open = True

    def _make_room(self, size_bytes: int) -> None:
        logs = self._logs()
        while self._size_bytes and self._size_bytes + size_bytes > STORED_BYTES_MAX:
            job_id = max(logs, key=lambda job_id: sum(logs[job_id].sizes_bytes))
            log = logs[job_id]
            self._path(job_id, log.newest + 1 - len(log.sizes_bytes)).unlink(missing_ok=True)
            self._size_bytes -= log.sizes_bytes.popleft()

    def delete(self, job_id: JobId) -> None:
        with self._reporting():
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(self._directory / job_id)
            self._size_bytes -= sum(self._logs().pop(job_id).sizes_bytes)

    # Reading

    def find(self, job_id: JobId, *, group: str, tail: int | None, since_ms: int) -> LogPosition:
        with self._reporting():
            for number in reversed(self._numbers(job_id)):
                with (
                    contextlib.suppress(FileNotFoundError),
                    self._path(job_id, number).open("rb") as file,
                ):
                    if tail is not None:
                        data = file.read()
                        starts = _line_starts(data, group)
                        if len(starts) > tail:
                            return LogPosition(number, starts[-1 - tail])
                        tail -= len(starts) - 1
                        file.seek(0)
                    first = _decoded(file.readline())
                    if first and first[0].at_ms < since_ms:
                        return LogPosition(number, 0)
        return LogPosition()

    def read(self, job_id: JobId, start: LogPosition) -> RequestPage | None:
        with self._reporting():
            # The files are listed first, so that each one with a successor is complete when read.
            numbers = [number for number in self._numbers(job_id) if number >= start.number]
            expected = start.number
            for number in numbers:
                offset = start.offset if number == start.number else 0
                try:
                    with self._path(job_id, number).open("rb") as file:
                        data = os.pread(file.fileno(), PAGE_BYTES, offset)
                except FileNotFoundError:
                    continue
                if end := data.rfind(b"\n") + 1:
                    position = LogPosition(number, offset + end)
                    return RequestPage(_decoded(data[:end]), position, number != expected)
                expected += number == expected
        return None


def _names(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except FileNotFoundError:
        return []


def _in_order(requests: Sequence[SiteRequest], log: _Log) -> Iterator[SiteRequest]:
    """Yield the requests with times that do not decrease, because readers resume from a time."""
    for request in requests:
        if 0 < log.latest_ms - request.at_ms <= DISORDER_MS_MAX:
            yield msgspec.structs.replace(request, at_ms=log.latest_ms)
        else:
            log.latest_ms = request.at_ms
            yield request


def _line_starts(data: bytes, group: str) -> list[int]:
    """Return the offsets of the lines of a group's requests, and then the end of the last line."""
    starts = []
    offset = 0
    for line in data.split(b"\n")[:-1]:
        if not group or any(request.group == group for request in _decoded(line)):
            starts.append(offset)
        offset += len(line) + 1
    return [*starts, offset]


def _decoded(data: bytes) -> list[SiteRequest]:
    """Return the requests in these lines, except those that a power cut has damaged."""
    found = []
    for line in data.splitlines():
        with contextlib.suppress(ValueError):
            found.append(_DECODER.decode(line))
    return found
