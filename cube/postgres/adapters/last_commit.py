"""Ask a server whether anything has been committed since a migration started."""

from typing import Annotated

import msgspec

from cube.model.errors import VolumeFailed
from cube.model.task import CommitReading
from cube.ports.clock import Clock
from cube.postgres.adapters.primary import Psql
from cube.postgres.adapters.task_shell import TaskShell
from cube.postgres.adapters.wal import wal_position
from cube.postgres.core.last_commit import LAST_RECORDS, SEGMENTS_MAX, is_unchanged_since

_Segment = Annotated[str, msgspec.Meta(pattern="^[0-9A-F]{24}$")]
_Xid = Annotated[int, msgspec.Meta(gt=0, lt=1 << 32)]

# A statement goes on after its client has been killed, and may still commit.
_IS_BUSY = """
select to_json(count(*) > 0) from pg_stat_activity
where backend_type = 'client backend' and application_name not like 'cube %' and state = 'active'
    and xact_start >= to_timestamp({since_ms} / 1000.0);
"""
# This commit flushes all earlier ones, even those that were asynchronous.
_COMMIT = """
set log_min_messages = fatal;
select xid(id) from pg_current_xact_id() id, pg_create_restore_point('cube');
"""
_SEGMENTS = f"""
select json_build_array(min(name), max(name)) from (
    select name from pg_ls_waldir(), pg_walfile_name(pg_current_wal_flush_lsn()) last
    where length(name) = 24 and name ^@ left(last, 8) and name <= last collate "C"
    order by name collate "C" desc limit {SEGMENTS_MAX}) newest;
"""


async def read_commits(shell: TaskShell, clock: Clock, volume: str, since_ms: int) -> CommitReading:
    """Return a reading that covers the time from `since_ms`, by `clock`, until now.

    Whatever the server cannot answer stays unknown.
    """
    behind_ms = None
    is_unchanged = False
    try:
        if (psql := await Psql.open(shell)) is None:
            return CommitReading(volume)
        try:
            server_ms = (await wal_position(psql)).at_ms
            behind_ms = clock.now_ms() - server_ms  # read last, so that it errs high
            is_unchanged = await _is_unchanged(shell, psql, max(0, since_ms - behind_ms))
        finally:
            await psql.close()
    except VolumeFailed:
        pass
    return CommitReading(volume, is_unchanged, behind_ms and max(0, behind_ms))


async def _is_unchanged(shell: TaskShell, psql: Psql, since_ms: int) -> bool:
    if await psql.fetch(_IS_BUSY.format(since_ms=since_ms), bool):
        return False
    xid = await psql.fetch(_COMMIT, _Xid)
    segments = await psql.fetch(_SEGMENTS, tuple[_Segment, _Segment])
    return is_unchanged_since(await shell.run(LAST_RECORDS, *segments), since_ms, xid)
