"""Control the server in a database's task through psql."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import hmac
import re
import secrets
from collections.abc import AsyncGenerator
from typing import TypeVar

import msgspec

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.postgres.adapters.task_shell import OUTPUT_BYTES_MAX, Script, TaskShell, limited
from cube.postgres.core import scripts
from cube.postgres.core.commits import PREFIX, ByteCount, Replication
from cube.postgres.core.scripts import ROLE
from cube.postgres.core.servers import SETTINGS, Server

T = TypeVar("T")

QUERY_TIMEOUT_S = 30.0
CHECKPOINT_TIMEOUT_S = 3_600.0
BACKUP_STALL_S = 900.0
SCRAM_ITERATIONS = 4_096
_AGENT, _HELPER = "cube agent", "cube helper"  # the connections' application names
_END = b"-- end --\n"
_OWNER = re.compile(r"[0-9]{1,10}:[0-9]{1,10}")
# The options in scripts.py cannot turn these off, because older versions lack them.
_TIMEOUTS = "pg_settings where name in ('idle_session_timeout', 'transaction_timeout')"
_SESSION = f"""
select set_config(name, '0', false) from {_TIMEOUTS};
set synchronous_commit = local;
set log_statement = none; set log_min_duration_statement = -1; set log_duration = off;
"""
# A dead standby's slot must not fill the disk. The other two let an old primary follow a new one.
_DEFAULTS = """(values ('max_slot_wal_keep_size', '4GB'), ('wal_keep_size', '1GB'),
    ('wal_log_hints', 'on')) as ours (name, value)"""
_PREPARE = f"""
select 'create role {ROLE}' where to_regrole('{ROLE}') is null \\gexec
select format('alter role {ROLE} set %I = 0', name) from {_TIMEOUTS} \\gexec
grant pg_read_all_stats, pg_read_all_settings to {ROLE};
grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
    pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) to {ROLE};
select format('alter system set %I = %L', name, value)
    from {_DEFAULTS} join pg_settings using (name) where source = 'default' \\gexec
"""
# The password changes with the cluster's key, so sessions of the old one may be a thief's.
_SET_PASSWORD = """
select rolpassword is distinct from '{verifier}' as is_new from pg_authid where rolname = '{role}' \\gset
alter role {role} login replication password '{verifier}';
select pg_terminate_backend(pid) from pg_stat_activity where usename = '{role}' and :'is_new';
"""
_UNDO = f"""
select 'drop owned by {ROLE}', 'drop role {ROLE}' where to_regrole('{ROLE}') is not null \\gexec
select format('alter system reset %I', name) from {_DEFAULTS} join pg_file_settings using (name)
    where setting = value and sourcefile like '%/postgresql.auto.conf' \\gexec
select pg_reload_conf();
"""
# This session has changed synchronous_commit for itself, which `reset_val` does not show.
_INSPECT = f"""
select json_build_object(
    'system_id', (select system_identifier::text from pg_control_system()),
    'is_standby', pg_is_in_recovery(),
    'stray', (select coalesce(max(pg_tablespace_location(oid)), '') from pg_tablespace
        where pg_tablespace_location(oid) like '/%'),
    'unsafe_default', (select coalesce(max(setting || coalesce(' for role ' || rolname, '')
            || coalesce(' in database ' || datname, '')), '')
        from pg_db_role_setting left join pg_roles r on r.oid = setrole
            left join pg_database d on d.oid = setdatabase, unnest(setconfig) setting
        where setting ~* '^synchronous_commit=(?!(on|true|yes|1|remote_apply)$)'),
    'settings', json_object_agg(name, case name when 'synchronous_commit' then reset_val else setting end),
    'fixed', coalesce(json_agg(name) filter (where source = 'command line'), '[]'))
from pg_settings where name = any ('{{{",".join(SETTINGS)}}}');
"""
_REPLICATION = """
select json_build_array(
    current_setting('synchronous_standby_names'), pg_current_wal_flush_lsn() - '0/0',
    max(flush_lsn - '0/0'), coalesce(max(replay_lsn - '0/0'), 0),
    coalesce(bool_or(state = 'streaming'), false), coalesce(bool_or(sync_state = 'sync'), false))
from pg_stat_replication where application_name = '{name}' and usename = '{role}';
"""
_DROP_SLOTS = """
select case when active then pg_terminate_backend(active_pid)::text
    else pg_drop_replication_slot(slot_name)::text end
from pg_replication_slots where starts_with(slot_name::text, '{prefix}') and slot_name <> '{kept}';
"""


class Psql:
    """A psql that stays connected, as the image's superuser."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._chunks = script.chunks()

    @classmethod
    async def open(cls, shell: TaskShell, name: str = _HELPER) -> Psql | None:
        """Connect, or return None if the server is starting. May raise VolumeFailed."""
        script = await shell.start(scripts.PSQL, name)
        psql = cls(script)
        try:
            await psql.run(_SESSION)
        except BaseException as error:
            is_failure = isinstance(error, VolumeFailed)
            code = None
            with contextlib.suppress(VolumeFailed):
                async with limited(1):
                    code = await script.session.exit_code() if is_failure else None
            await psql.close()
            if code == scripts.STARTING:
                return None
            if code:
                raise script.failure(FailureCode.NOT_POSTGRES) from None
            raise
        return psql

    async def run(self, sql: str, timeout_s: float = QUERY_TIMEOUT_S) -> bytes:
        """Run statements and return their output. After an error, the connection is useless."""
        output = b""
        async with limited(timeout_s):
            await self._script.session.write(f"{sql}\n\\echo '{_END.decode().strip()}'\n".encode())
            while not output.endswith(_END):
                chunk = await anext(self._chunks, None)
                if chunk is None or len(output) > OUTPUT_BYTES_MAX:
                    raise self._script.failure()
                output += chunk
        return output.removesuffix(_END)

    async def fetch(self, sql: str, type_: type[T]) -> T:
        """Return the result of a query that yields one JSON value. The type must bound it."""
        output = await self.run(sql)
        try:
            return msgspec.json.decode(output, type=type_)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise VolumeFailed(FailureCode.NOT_POSTGRES, str(error)) from None

    async def close(self) -> None:
        await self._script.session.close()


class PsqlPrimary:
    """The implementation of cube.postgres.core.interface.Primary for a volume at `mounted_at`."""

    def __init__(self, shell: TaskShell, mounted_at: str) -> None:
        self._shell = shell
        self._mounted_at = mounted_at.rstrip("/")
        self._psql: Psql | None = None
        self._files: list[str] = []  # the output of scripts.LOOK
        self._hba_file = ""

    async def open(self, *, is_exclusive: bool = True) -> bool:
        self._psql = await Psql.open(self._shell, _AGENT if is_exclusive else _HELPER)
        if self._psql is not None and is_exclusive:
            # A change that an earlier agent has sent must not arrive after this agent's.
            await self._psql.run(
                "select pg_terminate_backend(pid) from pg_stat_activity "
                f"where application_name = '{_AGENT}' and pid <> pg_backend_pid();"
            )
        return self._psql is not None

    @property
    def psql(self) -> Psql:
        assert self._psql is not None, "open() must succeed first"
        return self._psql

    async def inspect(self) -> Server:
        server = await self.psql.fetch(_INSPECT, Server)
        if server.settings.keys() != set(SETTINGS):
            raise VolumeFailed(FailureCode.NOT_POSTGRES, "POSTGRES_USER is not a superuser")
        self._hba_file = server.settings["hba_file"]
        if not self._files:
            where = server.directory, self._mounted_at, self._hba_file
            self._files = (await self._shell.run(scripts.LOOK, *where)).splitlines()
        owner, can_write, stray, *_ = *self._files, "", "", ""
        if not _OWNER.fullmatch(owner):
            raise VolumeFailed(FailureCode.NOT_POSTGRES, "its data directory has an invalid owner")
        return msgspec.structs.replace(
            server, owner=owner, can_write_hba=can_write == "yes", stray=server.stray or stray
        )

    async def prepare(self, password: str) -> None:
        await self._shell.run(scripts.ADMIT, self._hba_file)
        login = _SET_PASSWORD.format(role=ROLE, verifier=scram_verifier(password))
        await self.psql.run(f"{_PREPARE}{login} select pg_reload_conf();")

    async def replication(self, name: str) -> Replication:
        return await self.psql.fetch(_REPLICATION.format(name=name, role=ROLE), Replication)

    async def wait_for(self, name: str) -> None:
        change = (
            f"set synchronous_standby_names = '{name}'"
            if name
            else "reset synchronous_standby_names"
        )
        await self.psql.run(f"alter system {change}; select pg_reload_conf();")

    async def stop_waiting(self) -> None:
        await self._shell.run(scripts.RELEASE)

    async def checkpoint(self) -> None:
        if (psql := await Psql.open(self._shell)) is None:
            raise VolumeFailed(FailureCode.REPLICATION, "the server has restarted")
        try:
            await psql.run("checkpoint; checkpoint;", CHECKPOINT_TIMEOUT_S)
        finally:
            await psql.close()

    async def drop_slots(self, kept: str) -> None:
        await self.psql.run(_DROP_SLOTS.format(prefix=PREFIX, kept=kept))

    async def undo_preparation(self) -> None:
        slots = f"select count(*) from pg_replication_slots where slot_name ^@ '{PREFIX}';"
        if await self.psql.fetch(slots, int):
            raise VolumeFailed(FailureCode.REPLICATION, "a standby is still connected")
        await self.psql.run(_UNDO)

    async def size_bytes(self) -> int:
        query = "select sum(pg_database_size(oid)) from pg_database;"
        return await self.psql.fetch(query, ByteCount)

    async def base_backup(self) -> AsyncGenerator[bytes, None]:
        """Yield a tar archive of the data directory, with the WAL that makes it consistent."""
        # The WAL is sent last. This slot keeps it until the connection is closed.
        slot = f"cube_backup_{secrets.token_hex(4)}"
        await self.psql.run(f"select pg_create_physical_replication_slot('{slot}', true, true);")
        script = await self._shell.start(scripts.BASE_BACKUP)
        try:
            chunks = script.chunks()
            while True:
                async with limited(BACKUP_STALL_S):
                    chunk = await anext(chunks, None)
                    if chunk is None and await script.session.exit_code() != 0:
                        raise script.failure()
                if chunk is None:
                    return
                yield chunk
        finally:
            await script.session.close()

    async def close(self) -> None:
        if self._psql is not None:
            await self._psql.close()


def scram_verifier(password: str) -> str:
    """Return a random password as PostgreSQL stores it (RFC 5803), so that no log can reveal it.

    The salt is derived from the password, so that the result changes only when the password does.
    """
    salt = hmac.digest(password.encode(), b"salt", "sha256")[:16]
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, SCRAM_ITERATIONS)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    parts = [base64.b64encode(part).decode() for part in (salt, stored_key, server_key)]
    return f"SCRAM-SHA-256${SCRAM_ITERATIONS}:{parts[0]}${parts[1]}:{parts[2]}"
