"""Ask a server about its WAL. All functions may raise VolumeFailed."""

from msgspec.structs import replace

from cube.postgres.adapters.primary import ARCHIVER, QUERY_TIMEOUT_S, Psql
from cube.postgres.core.archive import Position, TimeMs
from cube.postgres.core.commits import WAIT_MS_MAX

_NOW_MS = "floor(extract(epoch from clock_timestamp()) * 1000)::bigint"
_POSITION = f"""
select json_build_object(
    'system_id', (select system_identifier from pg_control_system()),
    'timeline', ('x' || left(pg_walfile_name(lsn), 8))::bit(32)::int,
    'flushed', lsn - '0/0', 'at_ms', {_NOW_MS},
    'activity', concat(pg_current_snapshot(), ' ', pg_walfile_name(lsn)),
    'segment_bytes', (select bytes_per_wal_segment from pg_control_init()),
    'files', (select json_agg(name) from pg_ls_waldir()))
from pg_current_wal_flush_lsn() lsn;
"""
# The restore point only makes the commit one that is flushed. It waits for the standby, so that a
# primary that has been replaced adds nothing to the archive; the next attempt ends that wait.
_COMMIT = f"""
select pg_terminate_backend(pid) from pg_stat_activity
    where application_name = '{ARCHIVER}' \\g /dev/null
set application_name = '{ARCHIVER}'; set log_min_messages = fatal; set synchronous_commit = on;
select {_NOW_MS} from pg_current_xact_id(), pg_create_restore_point('cube');
"""


async def wal_position(psql: Psql) -> Position:
    return await psql.fetch(_POSITION, Position)


async def commit_marker(psql: Psql) -> Position:
    """Commit an empty transaction, and return a position after it with a time before it."""
    at_ms = await psql.fetch(_COMMIT, TimeMs, QUERY_TIMEOUT_S + WAIT_MS_MAX / 1000)
    return replace(await wal_position(psql), at_ms=at_ms)
