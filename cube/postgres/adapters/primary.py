"""Control the server in a database's task through psql."""

import asyncio
import base64
import contextlib
import hashlib
import hmac
import re
import secrets
from collections.abc import AsyncGenerator

import msgspec

from cube.model.errors import VolumeFailed
from cube.model.sessions import one_line
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode
from cube.postgres.adapters.task_shell import OUTPUT_BYTES_MAX, Script, TaskShell, limited
from cube.postgres.core import scripts
from cube.postgres.core.commits import PREFIX, ByteCount, Replication
from cube.postgres.core.scripts import ROLE
from cube.postgres.core.servers import SETTINGS, Server, depth_in_volume

QUERY_TIMEOUT_S = 30.0
QUIT_TIMEOUT_S = 0.5
CHECKPOINT_TIMEOUT_S = 3_600.0
BACKUP_STALL_S = 900.0
SCRAM_ITERATIONS = 4_096
MAKE_WAY_S = 1.0  # how often the agent checks whether one of Cube's sessions is in the user's way
_AGENT, _HELPER, ARCHIVER = "cube agent", "cube helper", "cube archive"  # application names
_END = b"-- end --\n"
_OWNER = re.compile(r"[0-9]{1,10}:[0-9]{1,10}")
# The options in scripts.py cannot turn these off, because older versions lack them.
_TIMEOUTS = "pg_settings where name in ('idle_session_timeout', 'transaction_timeout')"
_SESSION = f"""
select set_config(name, '0', false) from {_TIMEOUTS};
set synchronous_commit = local;
set log_statement = none; set log_min_duration_statement = -1; set log_duration = off;
"""
# A statement that drops, renames, moves or copies a database locks it, and then waits five seconds
# for the other sessions to leave. End Cube's lasting ones, and say whether this one must leave too.
_MAKE_WAY = f"""
select bool_or(case when pid = pg_backend_pid() then true
    when backend_start < now() - interval '2s' then pg_terminate_backend(pid) is null end)
from pg_stat_activity
where (application_name in ('{_AGENT}', '{_HELPER}', '{ARCHIVER}') or usename = '{ROLE}')
    and datid in (select objid from pg_locks where locktype = 'object' and granted
        and classid = 'pg_database'::regclass and mode in ('ShareLock', 'AccessExclusiveLock'));
"""
# A dead standby's slot must not fill the disk. The other two let an old primary follow a new one.
_DEFAULTS = {"max_slot_wal_keep_size": "4GB", "wal_keep_size": "1GB", "wal_log_hints": "on"}
_CONFIGURED = """
select lower(name) from pg_file_settings
union select name from pg_settings where source = 'command line';
"""
_ALTERED = """
select name || '=' || setting from pg_file_settings where sourcefile like '%/postgresql.auto.conf';
"""
# The role is a superuser, because grants would be part of a user's database and of its dumps. This
# prints nothing if it is missing, and its password if all else is in order.
_CHECK_ROLE = f"""
select case when rolsuper and rolcanlogin and rolreplication and rolconnlimit = -1
        and coalesce(rolvaliduntil, 'infinity') = 'infinity'
        and array(select name || '=0' from {_TIMEOUTS}) <@ array(select unnest(setconfig)
            from pg_db_role_setting where setrole = pg_authid.oid and setdatabase = 0)
    then coalesce(rolpassword, 'none') else 'changed' end
from pg_authid where rolname = '{ROLE}';
"""
# A role that somebody has given objects to is only renamed.
_REMOVE_ROLE = f"""
select 'drop owned by {ROLE}' from pg_authid where rolname = '{ROLE}'
    and oid not in (select refobjid from pg_shdepend where deptype = 'o') \\gexec
select case when oid not in (select refobjid from pg_shdepend) then 'drop role {ROLE}'
    else 'alter role {ROLE} nologin nosuperuser; alter role {ROLE} rename to {ROLE}_' || oid end
from pg_authid where rolname = '{ROLE}' \\gexec
"""
# An ordinary role is replaced instead of promoted, because whoever created it may still control it.
# The password changes with the cluster's key, so sessions of the old one may be a thief's.
_REPAIR_ROLE = f"""
begin; set local lock_timeout = '1s';
select coalesce(max(oid), 0) as old_role, bool_or(rolsuper) is not true as is_replaced,
    bool_or(rolsuper and rolpassword = :'verifier') is not true as is_new
from pg_authid where rolname = '{ROLE}' \\gset
\\if :is_replaced
{_REMOVE_ROLE}
create role {ROLE} superuser;
\\endif
alter role {ROLE} login replication connection limit -1 valid until 'infinity' password :'verifier';
select format('alter role {ROLE} set %I = 0', name) from {_TIMEOUTS} \\gexec
commit;
select pg_terminate_backend(pid) from pg_stat_activity
where :'is_new' and (usesysid = :old_role or application_name ^@ '{PREFIX}');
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
_BESIDE = f"""\\unset ON_ERROR_STOP{scripts.BESIDE};
\\if :ERROR \\echo unreadable \\endif \\set ON_ERROR_STOP 1
"""
# A standby whose role has been dropped goes on streaming, without a user name.
_REPLICATION = """
select json_build_array(
    current_setting('synchronous_standby_names'), pg_current_wal_flush_lsn() - '0/0',
    max(flush_lsn - '0/0'), coalesce(max(replay_lsn - '0/0'), 0),
    coalesce(bool_or(state = 'streaming'), false), coalesce(bool_or(sync_state = 'sync'), false))
from pg_stat_replication
where application_name = '{name}' and (usename = '{role}' or usename is null);
"""
_RESTORE_SLOT = """
select pg_create_physical_replication_slot('{name}', true)
where not exists (select from pg_replication_slots where slot_name = '{name}');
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
        self._is_idle = False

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
        self._is_idle = False
        async with limited(timeout_s):
            await self._script.session.write(f"{sql}\n\\echo '{_END.decode().strip()}'\n".encode())
            while not output.endswith(_END):
                chunk = await anext(self._chunks, None)
                if chunk is None or len(output) > OUTPUT_BYTES_MAX:
                    raise self._script.failure()
                output += chunk
        self._is_idle = True
        return output.removesuffix(_END)

    async def fetch[T](self, sql: str, type_: type[T], timeout_s: float = QUERY_TIMEOUT_S) -> T:
        """Return the result of a query that yields one JSON value. The type must bound it."""
        output = await self.run(sql, timeout_s)
        try:
            return msgspec.json.decode(output, type=type_)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise VolumeFailed(FailureCode.NOT_POSTGRES, str(error)) from None

    async def close(self) -> None:
        """Let an idle psql quit, which costs far less than finding and killing its processes."""
        try:
            if self._is_idle:
                with contextlib.suppress(VolumeFailed):  # run() fails when psql has exited
                    await self.run("\\quit", QUIT_TIMEOUT_S)
        finally:
            await self._script.session.close()


class PsqlPrimary:
    """The implementation of cube.postgres.core.interface.Primary for a volume at `mounted_at`."""

    def __init__(self, shell: TaskShell, mounted_at: str) -> None:
        self._shell = shell
        self._mounted_at = mounted_at.rstrip("/")
        self._psql: Psql | None = None
        self._files: list[str] = []  # the output of scripts.LOOK
        self._hba_file = ""
        self._make_way_at_s = 0.0
        self._last_role: bytes | None = None  # the last answer to _CHECK_ROLE
        self._loaded_at: bytes | None = None  # when the server read the files that were checked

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
        if self._files[1:] != ["yes"]:  # a refusal must end once its cause is gone
            where = server.directory, self._hba_file
            self._files = (await self._shell.run(scripts.LOOK, *where)).splitlines()
        owner, can_write, stray, *_ = *self._files, "", "", ""
        if not _OWNER.fullmatch(owner):
            raise VolumeFailed(FailureCode.NOT_POSTGRES, "its data directory has an invalid owner")
        return msgspec.structs.replace(
            server,
            owner=owner,
            can_write_hba=can_write == "yes",
            stray=server.stray or stray,
            beside=await self._find_beside(server),
        )

    async def _find_beside(self, server: Server) -> str:
        if not (depth := depth_in_volume(server.directory, self._mounted_at)):
            return ""
        found = await self.psql.run(_BESIDE.format(depth=depth))
        path = self._mounted_at if found == b"unreadable\n" else found.decode(errors="replace")
        return one_line(path.strip(), DETAIL_CHARS_MAX)

    async def prepare(self, password: str) -> None:
        verifier = scram_verifier(password)
        found = (await self.psql.run(_CHECK_ROLE)).strip()
        # A dump drops, creates and alters the role in turn, and a repair in between makes it fail.
        is_settled = self._last_role in (None, found)
        self._last_role = found
        if found != verifier.encode() and is_settled:
            await self.psql.run(f"\\set verifier '{verifier}'{_REPAIR_ROLE}")
            self._last_role = verifier.encode()
        # Waiting for the user's own reload avoids loading files that are still being edited.
        loaded_at = await self.psql.run("select pg_conf_load_time();")
        if loaded_at != self._loaded_at:
            await self._repair_files()
            self._loaded_at = loaded_at

    async def _repair_files(self) -> None:
        if await self._shell.run(scripts.ADMIT, self._hba_file, scripts.RULES):
            await self.psql.run("select pg_reload_conf();")
        await self._add_defaults(*_DEFAULTS)

    async def prepare_archive(self) -> None:
        """Check that base backups need no standby's role, and keep recent WAL for the uploads."""
        if await self._shell.run(scripts.TRY_REPLICATION):
            detail = "a pg_hba.conf without a line for local replication"
            raise VolumeFailed(FailureCode.UNSAFE_SETTING, detail)
        await self._add_defaults("wal_keep_size")

    async def _add_defaults(self, *names: str) -> None:
        configured = (await self.psql.run(_CONFIGURED)).splitlines()
        for name in names:
            if name.encode() not in configured:
                await self._configure(name, _DEFAULTS[name])

    async def _configure(self, name: str, value: str) -> None:
        """Change one of the server's settings, or reset it if the value is empty."""
        if await self.psql.run("select current_setting('allow_alter_system', true);") == b"off\n":
            await self._shell.run(scripts.CONFIGURE, name, value and f"{name} = '{value}'\n")
            await self.psql.run("select pg_reload_conf();")
        else:
            change = f"set {name} = '{value}'" if value else f"reset {name}"
            await self.psql.run(f"alter system {change}; select pg_reload_conf();")

    async def replication(self, name: str) -> Replication:
        await self._make_way()
        return await self.psql.fetch(_REPLICATION.format(name=name, role=ROLE), Replication)

    async def _make_way(self) -> None:
        """Move to another database if the user's statement needs this one to itself."""
        if (now_s := asyncio.get_running_loop().time()) < self._make_way_at_s:
            return
        self._make_way_at_s = now_s + MAKE_WAY_S
        if await self.psql.run(_MAKE_WAY) == b"t\n":
            await self.psql.close()
            await self._reopen(_AGENT)

    async def wait_for(self, name: str) -> None:
        await self._configure("synchronous_standby_names", name)

    async def stop_waiting(self) -> None:
        await self._shell.run(scripts.RELEASE)

    async def checkpoint(self) -> None:
        if (psql := await Psql.open(self._shell)) is None:
            raise VolumeFailed(FailureCode.REPLICATION, "the server has restarted")
        try:
            await psql.run("checkpoint; checkpoint;", CHECKPOINT_TIMEOUT_S)
        finally:
            await psql.close()

    async def restore_slot(self, name: str) -> None:
        await self.psql.run(_RESTORE_SLOT.format(name=name))

    async def drop_slots(self, kept: str) -> None:
        await self.psql.run(_DROP_SLOTS.format(prefix=PREFIX, kept=kept))

    async def undo_preparation(self) -> None:
        slots = f"select count(*) from pg_replication_slots where slot_name ^@ '{PREFIX}';"
        if await self.psql.fetch(slots, int):
            raise VolumeFailed(FailureCode.REPLICATION, "a standby is still connected")
        await self.psql.run(_REMOVE_ROLE)
        server = await self.psql.fetch(_INSPECT, Server)
        await self._shell.run(scripts.ADMIT, server.settings.get("hba_file", ""), "")
        altered = (await self.psql.run(f"{_ALTERED} select pg_reload_conf();")).splitlines()
        for name, value in _DEFAULTS.items():
            if f"{name}={value}".encode() in altered:
                await self._configure(name, "")

    async def size_bytes(self) -> int:
        query = "select sum(pg_database_size(oid)) from pg_database;"
        return await self.psql.fetch(query, ByteCount)

    async def base_backup(self, password: str) -> AsyncGenerator[bytes]:
        """Yield a tar archive of the data directory, with the WAL that makes it consistent.

        `password` is the standby's, or "". The session is closed meanwhile, to be in nobody's way.
        """
        await self.psql.close()
        script = await self._shell.start(scripts.BASE_BACKUP, f"cube_backup_{secrets.token_hex(4)}")
        try:
            async with limited(QUERY_TIMEOUT_S):
                await script.session.write(f"{password}\n".encode())
            chunks = script.chunks()
            while True:
                async with limited(BACKUP_STALL_S):
                    chunk = await anext(chunks, None)
                    if chunk is None and await script.session.exit_code() != 0:
                        raise script.failure()
                if chunk is None:
                    break
                yield chunk
        finally:
            await script.session.close()
        await self._reopen(_HELPER)

    async def _reopen(self, name: str) -> None:
        if (psql := await Psql.open(self._shell, name)) is None:
            raise VolumeFailed(FailureCode.REPLICATION, "the server has restarted")
        self._psql = psql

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
