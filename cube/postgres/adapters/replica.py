"""Control the copy in a standby's task with PostgreSQL's own programs."""

import logging
import re
from collections.abc import Awaitable, Callable

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.model.storage.streams import Database
from cube.model.units import whole_number
from cube.postgres.adapters.task_shell import TIMEOUT_S, OnError, TaskShell
from cube.postgres.core import scripts
from cube.postgres.core.interface import Following
from cube.postgres.core.reuse import OldCopy, Source, wal_offset

COPY_TIMEOUT_S = 48 * 3_600.0
PROMOTE_TIMEOUT_S = 3_600  # replaying a long backlog of WAL cannot be hurried
RATE_KIB_MIN, RATE_KIB_MAX = 32, 1 << 20  # the range of pg_basebackup's --max-rate
_PERCENT = re.compile(rb"\((\d{1,3})%\)")
_FORK = re.compile(r"^(\d+)\t([0-9A-F]+/[0-9A-F]+)\t", re.MULTILINE)

_log = logging.getLogger(__name__)


class ShellReplica:
    """The implementation of cube.postgres.core.interface.Replica.

    The standby `name` logs in to the primary at `host` with `password`. `depth` is that of the
    data directory in its volume.
    """

    def __init__(
        self,
        shell: TaskShell,
        database: Database,
        *,
        name: str,
        host: str,
        password: str,
        depth: int = 0,
    ) -> None:
        self._shell = shell
        self._arguments = database.directory, host, str(database.port), name
        self._password = password
        self._depth = str(depth)

    async def _run(
        self,
        text: str,
        extra: str = "",
        timeout_s: float = TIMEOUT_S,
        on_error: OnError | None = None,
    ) -> str:
        stdin = f"{self._password}\n"
        return await self._shell.run(
            text,
            *self._arguments,
            extra,
            self._depth,
            stdin=stdin,
            timeout_s=timeout_s,
            on_error=on_error,
        )

    async def follow(self, *, asks_primary: bool) -> Following:
        return _condition(await self._run(scripts.FOLLOW, "yes" if asks_primary else ""))

    async def last_error(self) -> str:
        return self._shell.cause(await self._shell.run(scripts.EXPLAIN))

    async def reserve(self) -> Source:
        output = await self._run(scripts.RESERVE)
        try:
            system_id, timeline, size, oldest_segment, *_ = output.split()
            if (size_bytes := whole_number(size)) is None:
                raise ValueError(size)
            forks = {int(number): wal_offset(at) for number, at in _FORK.findall(output)}
            return Source(system_id, int(timeline), forks, oldest_segment, size_bytes)
        except ValueError:
            raise VolumeFailed(FailureCode.REPLICATION, "psql's output is incomplete") from None

    async def old_copy(self) -> OldCopy | None:
        lines = (await self._run(scripts.CONTROL_DATA)).splitlines()
        found = {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
        try:
            return OldCopy(
                found["Database system identifier"],
                found["Database cluster state"] == "shut down",
                int(found["Latest checkpoint's TimeLineID"]),
                wal_offset(found["Latest checkpoint location"]),
                found["Latest checkpoint's REDO WAL file"],
                found["wal_log_hints setting"] == "on"
                or found["Data page checksum version"] != "0",
            )
        except KeyError, ValueError:
            return None

    async def rewind(self, copy: OldCopy, source: Source) -> bool:
        try:
            if not copy.logs_hints:
                high, low = divmod(source.forks[copy.timeline], 1 << 32)
                fork = f"--timeline={copy.timeline} --start={high:X}/{low:X}"
                await self._run(scripts.FORGET_HINTS, fork, COPY_TIMEOUT_S)
            await self._run(scripts.REWIND, timeout_s=COPY_TIMEOUT_S)
        except VolumeFailed as error:
            _log.info("standby_not_rewound cause=%r", str(error))
            return False
        return True

    async def erase(self) -> None:
        await self._run(scripts.ERASE, timeout_s=COPY_TIMEOUT_S)

    async def seed(
        self, rate_bytes_per_s: int, on_percent: Callable[[int], Awaitable[None]]
    ) -> None:
        async def on_error(text: bytes) -> None:
            if found := _PERCENT.findall(text):
                await on_percent(min(int(found[-1]), 100))

        rate_kib = min(max(rate_bytes_per_s >> 10, RATE_KIB_MIN), RATE_KIB_MAX)
        option = f"--max-rate={rate_kib}" if rate_bytes_per_s else ""
        await self._run(scripts.SEED, option, COPY_TIMEOUT_S, on_error)

    async def finish_fill(self) -> None:
        await self._run(scripts.FINISH_FILL)

    async def has_unlogged_tables(self) -> bool:
        return await self._run(scripts.FIND_UNLOGGED) == scripts.UNLOGGED

    async def lacks_files(self) -> bool:
        return bool(await self._run(scripts.FIND_BESIDE))

    async def promote(self) -> None:
        output = await self._run(scripts.PROMOTE, str(PROMOTE_TIMEOUT_S), 3 * PROMOTE_TIMEOUT_S)
        if _condition(output) is not Following.PROMOTED:
            raise VolumeFailed(FailureCode.REPLICATION, "the standby's copy is empty")


def _condition(output: str) -> Following:
    try:
        return Following(output.rpartition("\n")[2])
    except ValueError:
        raise VolumeFailed(FailureCode.REPLICATION, "a script's output is incomplete") from None
