"""Read and write the backup repository with restic 0.14 or newer, in a confined container."""

import asyncio
import contextlib
import dataclasses
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence

from cube.asyncutil.background_tasks import cancel_all
from cube.host import entropy
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.storage.operations import CLAIM_MS, FailureCode
from cube.ports.volume_backups import SHARES, StoredBackup
from cube.ports.volumes import CopyProgress, OnProgress
from cube.volumes.adapters.kept_tool import KeptTool
from cube.volumes.adapters.restic_cache import ResticCache
from cube.volumes.adapters.toolbox import (
    INTERRUPTED,
    SCRATCH,
    VOLUMES,
    OnLine,
    OnOutput,
    Tool,
    Toolbox,
    ToolMount,
)
from cube.volumes.core import restic_output as output
from cube.volumes.core.locks import LEASED, has_ended, name_prefix
from cube.volumes.core.restic_listing import ListedSnapshot, Listing
from cube.volumes.core.restic_login import READ_VARIABLES, SET_UP_SSH
from cube.volumes.core.tools import CACHE, Purpose
from cube.volumes.lock_loop import LockLoop

OPEN_TIMEOUT_S = 25.0  # restic itself retries an unreachable repository for up to 15 minutes
COMMAND_TIMEOUT_S = 120.0
MERGE_TIMEOUT_S = 240.0  # uploads wait meanwhile, and are reported after five minutes
# restic reads every snapshot to list them. Pruning must still succeed when there are very many.
LIST_TIMEOUT_S = 3600.0
WORK_TIMEOUT_S = 24 * 3600.0
STALL_S = 900.0  # a backup that makes no progress for this long fails
UPLOADING_BYTES_MAX = 256 << 20  # restic reports no progress while it uploads its buffers
CLAIM_POLL_S = 2.0
LOCK_POLL_S = 10.0
LOCK_WAIT_S = 35 * 60.0  # restic regards any lock as stale after 30 minutes
LOCKS_MAX = 1_000  # that one sweep reads
# A lock is restic's first write, so give up early if the server keeps refusing it. After
# FIRST_LOCK_S, restic is only renewing its lock, which is no reason to abandon its work.
LOCK_REFUSALS_MAX = 3
FIRST_LOCK_S = 240.0
SSH_ATTEMPTS_MAX = 5  # restic sometimes loses the error message of an ssh that exits at once
RESTARTS_MAX = 3  # of a reader without a lock, whose files another process has removed
# Most of restic's requests are for small files, so their latency counts. A backup keeps restic's
# default of 5, because each of its connections holds a pack in memory.
CONNECTIONS = 16
ERROR_LINES_MAX = 40
ERROR_LINE_BYTES_MAX = 4096
FORGET_BATCH_MAX = 1_000  # maximum number of snapshot ids on one command line
SNAPSHOT_ID_CHARS = 64
RESTORE_ROOT = "/tmp"

_HELPERS = {"sftp": ("ssh", "base64"), "rclone": ("rclone",)}  # the programs that a backend needs
_LOCKING = ("backup", "check", "forget", "prune", "rebuild-index")
RUN = 'exec restic "$@" 2>&1'
RUN_SILENTLY = 'exec restic "$@" 2>&1 >/dev/null'
NO_ACCESS = Tool(purpose=Purpose.MANAGE_REPOSITORY)
_SCRATCH_ONLY = Tool(purpose=Purpose.CHECK_REPOSITORY, has_scratch=True)

_log = logging.getLogger(__name__)

Claim = Callable[[], Awaitable[bool]]


class _ResticFailed(VolumeFailed):
    """A failure that restic reported, as opposed to a failure of the engine."""

    def __init__(self, text: str, secrets: Sequence[str]) -> None:
        failure = output.failure_of(text, secrets)
        super().__init__(failure.code, failure.detail)
        self.is_missing = output.is_missing(text)
        self.is_disk_full = output.is_disk_full(text)
        self.is_locked = output.is_locked(text)
        self.lacks_ssh_error = output.lacks_ssh_error(text)


class _LeaseEnded(VolumeFailed):
    """Raised when restic was stopped or not started, because the cluster granted no lease."""


class _CacheFailed(VolumeFailed):
    """Raised when restic was stopped, because its cache may be damaged or unwritable."""


class _Overtaken(VolumeFailed):
    """Raised when restic was stopped, because it would have waited for a file that is gone."""


class Restic:
    """The implementation of cube.ports.volume_backups.BackupRepository.

    `variables` comes from cube.model.storage.repository.restic_environment. `claim` returns True if
    this node may initialise the repository now (see ClaimRepository). Without `claim`, the
    repository is never initialised. With `expected_id`, opening any other repository fails with
    REPOSITORY_GONE. `on_created` receives the id of a repository that this instance initialised.
    Without `locks`, restic's processes have no leases, and their locks are not recognised later.
    Without `cache`, each command downloads all that it needs.
    """

    def __init__(
        self,
        toolbox: Toolbox,
        variables: Mapping[str, str],
        *,
        expected_id: str = "",
        bandwidth_bytes_per_s: int = 0,
        claim: Claim | None = None,
        on_created: Callable[[str], Awaitable[object]] | None = None,
        creating: asyncio.Lock | None = None,
        locks: LockLoop | None = None,
        cache: ResticCache | None = None,
    ) -> None:
        """Initialise the adapter. All instances on one node must share the lock `creating`."""
        self._toolbox = toolbox
        self._variables = variables
        self._expected_id = expected_id
        self._bandwidth_bytes_per_s = bandwidth_bytes_per_s
        self._claim = claim
        self._on_created = on_created
        self._creating = creating or asyncio.Lock()
        self._locks = locks
        self._cache = cache

    async def identify(self, timeout_s: float = OPEN_TIMEOUT_S) -> str:
        """Open the repository and return its id, or "" if nothing is initialised at its address."""
        try:
            config = await self._read_config(timeout_s)
        except _ResticFailed as error:
            if not error.is_missing:
                raise
            id_ = ""
        else:
            if not (id_ := output.parse_repository_id(config)):
                raise VolumeFailed(FailureCode.REPOSITORY, "restic printed no repository id")
        if self._expected_id not in ("", id_):
            raise VolumeFailed(FailureCode.REPOSITORY_GONE, id_)
        return id_

    async def _read_config(self, timeout_s: float, attempts: int = SSH_ATTEMPTS_MAX) -> bytes:
        try:
            return await self.run("cat", "config", "--no-lock", timeout_s=timeout_s)
        except _ResticFailed as error:
            if not error.lacks_ssh_error or attempts == 1:
                raise
        return await self._read_config(timeout_s, attempts - 1)

    async def ensure(self) -> str:
        deadline_s = asyncio.get_running_loop().time() + 2 * CLAIM_MS / 1000
        while not (id_ := await self.identify()):
            if self._claim is None or asyncio.get_running_loop().time() > deadline_s:
                raise VolumeFailed(FailureCode.REPOSITORY, "there is no repository at this address")
            if not self._creating.locked():
                async with self._creating:
                    if await self._claim():
                        return await self._init()
            await asyncio.sleep(CLAIM_POLL_S)
        return id_

    async def _init(self) -> str:
        try:
            await self.run("init", timeout_s=OPEN_TIMEOUT_S)
        except _ResticFailed:
            if not (id_ := await self.identify()):  # another node may have initialised it first
                raise
            return id_
        if not (id_ := await self.identify()):
            raise VolumeFailed(FailureCode.REPOSITORY, "it was not found after being initialized")
        if self._on_created is not None:
            await self._on_created(id_)
        return id_

    async def backups(self, snapshot: str = "") -> list[StoredBackup]:
        found = output.BackupList(keeps_sizes=bool(snapshot))
        await self.open_and_list(found.add, snapshot)
        return found.oldest_first()

    async def open_and_list(
        self,
        on_snapshot: Callable[[ListedSnapshot], None],
        id_: str = "",
        timeout_s: float = OPEN_TIMEOUT_S,
    ) -> bool:
        """Run `identify` and `list_snapshots` at once. Return False if there is no repository.

        `timeout_s` applies to `identify` alone, so a silent server fails long before a slow one.
        """
        listing = asyncio.create_task(self.list_snapshots(on_snapshot, id_))
        try:
            if not await self.identify(timeout_s):
                return False
            await listing
            return True
        finally:
            await cancel_all(listing)

    async def _list(self, snapshot: str) -> list[StoredBackup]:
        found = output.BackupList(keeps_sizes=bool(snapshot))
        await self.list_snapshots(found.add, snapshot)
        return found.oldest_first()

    async def list_snapshots(
        self, on_snapshot: Callable[[ListedSnapshot], None], id_: str = ""
    ) -> None:
        """Call `on_snapshot` for every snapshot, or only for the one with the given id."""
        arguments = ("snapshots", "--json", "--no-lock", *(("--", id_) if id_ else ()))
        listing = Listing(on_snapshot)
        try:
            await self.run(*arguments, timeout_s=LIST_TIMEOUT_S, on_output=listing.feed)
            listing.finish()
        except ValueError as error:
            raise VolumeFailed(FailureCode.REPOSITORY, str(error)) from None

    async def back_up(
        self,
        volumes: Mapping[str, str],
        tags: Sequence[str],
        at_ms: int,
        on_progress: OnProgress,
    ) -> str:
        last = None
        snapshot = ""
        loop = asyncio.get_running_loop()
        stall_s = STALL_S + LOCK_WAIT_S
        if self._bandwidth_bytes_per_s:
            stall_s += UPLOADING_BYTES_MAX / self._bandwidth_bytes_per_s

        def on_line(line: bytes) -> None:
            nonlocal last, snapshot
            message = output.parse_message(line)
            if output.is_locked(output.plain_text(line)):
                on_progress(CopyProgress(awaits_lock=True))
            elif message is not None and message.message_type == "summary":
                snapshot = message.snapshot_id
            elif message is not None and message.message_type == "status" and message != last:
                last = message
                if not stall.expired():
                    stall.reschedule(loop.time() + stall_s - LOCK_WAIT_S)
                on_progress(CopyProgress(message.bytes_done, message.total_bytes))

        # restic skips files whose inode and ctime it knows. Only Cube writes these copies, never
        # through mmap, so every change has a new ctime.
        arguments = ["backup", "--json", "--host=cube"]
        arguments += [f"--time={output.format_time(at_ms)}", *(f"--tag={tag}" for tag in tags)]
        arguments += [f"{VOLUMES}/{name}" for name in volumes]
        mounts = tuple(ToolMount(engine_name, name) for name, engine_name in volumes.items())
        access = Tool(purpose=Purpose.BACK_UP, mounts=mounts)
        try:
            async with asyncio.timeout(stall_s) as stall:
                await self.run(*arguments, access=access, on_line=on_line)
        except TimeoutError:
            raise VolumeFailed(FailureCode.UNREACHABLE, "the upload made no progress") from None
        except _ResticFailed:
            if snapshot:  # the snapshot lacks the files that restic could not read
                with contextlib.suppress(VolumeFailed):
                    # A file's name in a warning can pose as a summary, and name any snapshot.
                    named = [backup.snapshot for backup in await self._list(snapshot)]
                    await self.forget([stored.id for stored in named if stored.at_ms == at_ms])
            raise
        if len(snapshot) == SNAPSHOT_ID_CHARS:
            return snapshot
        found = await self._list(snapshot) if snapshot else []  # restic 0.14 prints a short id
        if not found:
            raise VolumeFailed(FailureCode.REPOSITORY, "restic did not store a snapshot")
        return found[0].snapshot.id

    async def restore(
        self, snapshot: str, volumes: Mapping[str, str], on_progress: OnProgress
    ) -> None:
        """Fill empty Docker volumes from a snapshot, verify their contents, and flush them.

        `volumes` maps volume names in the snapshot to Docker names. No lock is taken, so a
        repository that is full or read-only works too.
        """
        mounts = tuple(
            ToolMount(engine_name, name, is_writable=True, parent=RESTORE_ROOT + VOLUMES)
            for name, engine_name in volumes.items()
        )
        includes = [f"--include={VOLUMES}/{name}" for name in volumes]

        def on_line(line: bytes) -> None:
            message = output.parse_message(line)
            if message is not None and message.message_type in ("status", "summary"):
                on_progress(CopyProgress(message.bytes_restored, message.total_bytes))

        access = Tool(purpose=Purpose.RESTORE, mounts=mounts)
        await self._restore(
            snapshot, access, f"--target={RESTORE_ROOT}", *includes, on_line=on_line
        )
        paths = [mount.path for mount in mounts]
        flush = Tool(purpose=Purpose.FLUSH, argv=("sync", "-f", *paths), mounts=mounts)
        result = await self._toolbox.run(flush, timeout_s=WORK_TIMEOUT_S)
        if result.exit_code:
            raise VolumeFailed(FailureCode.ENGINE, result.message)

    async def try_restore(self, snapshot: str, *, has_free_space: bool) -> None:
        if has_free_space:
            await self._restore(snapshot, _SCRATCH_ONLY, f"--target={SCRATCH}")
        else:
            await self.run("dump", "--no-lock", "--", snapshot, VOLUMES, script=RUN_SILENTLY)

    async def _restore(
        self, snapshot: str, access: Tool, *options: str, on_line: OnLine | None = None
    ) -> None:
        supported = output.restore_options(await self.run("version", timeout_s=COMMAND_TIMEOUT_S))
        arguments = ("restore", "--no-lock", "--verify", *supported, *options, "--", snapshot)
        try:
            await self.run(*arguments, access=access, on_line=on_line)
        except _ResticFailed as error:
            if error.is_disk_full:  # a restore writes only to the local disk
                raise VolumeFailed(FailureCode.NO_SPACE) from None
            raise

    async def forget(self, snapshots: Sequence[str]) -> None:
        for start in range(0, len(snapshots), FORGET_BATCH_MAX):
            await self.run("forget", "--", *snapshots[start : start + FORGET_BATCH_MAX])

    async def prune(self) -> None:
        await self.run("prune", access=_SCRATCH_ONLY)

    async def check(self) -> None:
        await self.run("check", access=_SCRATCH_ONLY)

    async def read_share(self, share: int) -> None:
        # This can take hours, for which a lock would keep all backups waiting.
        subset = f"--read-data-subset={share + 1}/{SHARES}"
        await self.run("check", "--no-lock", subset, access=_SCRATCH_ONLY)

    async def count_index_files(self) -> int:
        script = f'restic "$@" 2>&1 >{SCRATCH}/ids && wc -l <{SCRATCH}/ids'
        printed = await self.run(
            "list",
            "index",
            "--no-lock",
            access=_SCRATCH_ONLY,
            script=script,
            timeout_s=LIST_TIMEOUT_S,
        )
        return int(printed.split()[-1])

    async def merge_index(self) -> None:
        # This is `repair index` since restic 0.16, which keeps the old name too.
        await self.run("rebuild-index", timeout_s=MERGE_TIMEOUT_S)

    async def sweep_locks(self) -> None:
        """Remove the locks of this cluster's ended processes. May also raise Unavailable."""
        assert self._locks is not None
        listing = await self.run("list", "locks", "--no-lock", timeout_s=OPEN_TIMEOUT_S)
        found = []
        failure: VolumeFailed | Unavailable | None = None
        for id_ in output.parse_ids(listing)[:LOCKS_MAX]:
            try:
                text = await self.run("cat", "lock", id_, "--no-lock", timeout_s=OPEN_TIMEOUT_S)
                found.append(output.parse_lock(text))
            except VolumeFailed as error:  # it is damaged, or its holder has just removed it
                failure = error
        running = await self._toolbox.names()
        try:
            expired = await self._locks.expired_nodes()
        except Unavailable as error:  # this node's own locks need no quorum
            expired = set()
            failure = error
        state = self._locks.state()
        for lock in found:
            if has_ended(lock, state, self._locks.node_id, running, expired):
                await self._unlock(poses_as=lock.hostname)
                _log.warning("repository_lock_removed holder=%s", lock.hostname)
        if failure is not None:
            raise failure

    async def _unlock(self, poses_as: str = "") -> None:
        """Remove the stale locks. restic has no other way to remove only some of the locks."""
        access = dataclasses.replace(NO_ACCESS, poses_as=poses_as)
        await self._run_once(self._tool(("unlock",), access, RUN), b"", COMMAND_TIMEOUT_S, None)

    async def run(
        self,
        *arguments: str,
        access: Tool = NO_ACCESS,
        stdin: bytes = b"",
        timeout_s: float = WORK_TIMEOUT_S,
        on_line: OnLine | None = None,
        script: str = RUN,
        on_output: OnOutput | None = None,
        kept: KeptTool | None = None,
    ) -> bytes:
        """Run restic, and return the tail of its combined stdout and stderr.

        `access` lists the volumes and directories that restic may use; its `argv` is ignored. If
        the repository is locked or the lease ends, retry for up to LOCK_WAIT_S. A command with a
        scratch volume keeps its cache there, so it reads everything from the repository itself.
        """
        cache = self._cache.name if self._cache and not access.has_scratch else ""
        tool = self._tool(arguments, access, script, cache)
        if tool.repository.startswith("/"):
            kept = None  # it would go on writing to a directory that was moved or unmounted
        is_unlocked = "--no-lock" in arguments
        restarts_left = RESTARTS_MAX if is_unlocked else 0
        deadline_s = asyncio.get_running_loop().time() + LOCK_WAIT_S
        pause_s = 0.0
        locks = self._locks if arguments[0] in _LOCKING and not is_unlocked else None
        is_leased = True
        while True:
            if locks is not None:
                tool = _as_holder(tool, locks, is_leased=is_leased)
            may_leave_lock = True
            try:
                printed = await self._run_once(
                    tool, stdin, timeout_s, on_line, on_output, kept, may_restart=restarts_left > 0
                )
                may_leave_lock = output.UNLOCK_FAILED in printed
                if kept is not None and may_leave_lock:
                    await kept.aclose()  # a lock counts as held while its container exists
                return printed
            except _Overtaken:
                restarts_left -= 1
                continue
            except _CacheFailed as error:
                assert self._cache is not None
                _log.warning("repository_cache_discarded cause=%r", error.failure.detail)
                self._cache.discard(cache)
                tool = self._tool(arguments, access, script)
                continue
            except _LeaseEnded:
                # Backups must go on without a quorum. No other node removes their lock then.
                is_leased = arguments[0] != "backup"
                if is_leased and asyncio.get_running_loop().time() > deadline_s:
                    raise
                await asyncio.sleep(LOCK_POLL_S if is_leased else 0)
                continue
            except _ResticFailed as error:
                may_leave_lock = not error.is_locked
                if not error.is_locked or asyncio.get_running_loop().time() > deadline_s:
                    raise
            finally:
                if locks is not None and may_leave_lock:
                    locks.failures += 1
            if not pause_s:
                _log.warning("repository_locked command=%s", arguments[0])
            await asyncio.sleep(pause_s)
            pause_s = LOCK_POLL_S
            await self._unlock()

    def _tool(self, arguments: Sequence[str], access: Tool, script: str, cache: str = "") -> Tool:
        options = [f"--cache-dir={CACHE}" if cache else "--no-cache"]
        if access.has_scratch:
            options = [f"--cache-dir={SCRATCH}/.cache"]
        if self._bandwidth_bytes_per_s:
            limit_kib = max(1, self._bandwidth_bytes_per_s // 1024)
            options += [f"--limit-upload={limit_kib}", f"--limit-download={limit_kib}"]
        address = self._variables["RESTIC_REPOSITORY"]
        backend = address.partition(":")[0]
        if arguments[0] != "backup" and not address.startswith("/"):
            options.append(f"--option={backend}.connections={CONNECTIONS}")
        script = READ_VARIABLES + (SET_UP_SSH if backend == "sftp" else "") + script
        return dataclasses.replace(
            access,
            argv=("sh", "-c", script, "restic", *options, *arguments),
            programs=("restic", *_HELPERS.get(backend, ())),
            env={"RESTIC_PROGRESS_FPS": "1", "RCLONE_CONFIG": "/dev/null"},
            repository=address,
            cache=cache,
        )

    async def _run_once(
        self,
        tool: Tool,
        stdin: bytes,
        timeout_s: float,
        on_line: OnLine | None,
        on_output: OnOutput | None = None,
        kept: KeptTool | None = None,
        *,
        may_restart: bool = False,
    ) -> bytes:
        lines: deque[str] = deque(maxlen=ERROR_LINES_MAX)
        secrets = [value for key, value in self._variables.items() if key != "RESTIC_REPOSITORY"]
        loop = asyncio.get_running_loop()
        first_lock_until_s = loop.time() + FIRST_LOCK_S

        def watch(line: bytes) -> None:
            if len(line) <= ERROR_LINE_BYTES_MAX and (text := output.plain_text(line)):
                lines.append(text)
                if tool.cache and output.is_cache_fault(text):
                    detail = output.failure_of(text, secrets).detail
                    raise _CacheFailed(FailureCode.REPOSITORY, detail)
                if may_restart and output.has_vanished(text):
                    raise _Overtaken(FailureCode.REPOSITORY)
                if output.is_permanent_error(text):
                    raise _ResticFailed(text, secrets)
                if (
                    output.is_refused_lock(text)
                    and loop.time() < first_lock_until_s
                    and sum(map(output.is_refused_lock, lines)) >= LOCK_REFUSALS_MAX
                ):
                    raise _ResticFailed(text, secrets)
            if on_line is not None:
                on_line(line)

        variables = "".join(f"{key}={value}\n" for key, value in self._variables.items())
        async with (kept or self._toolbox).prepare(tool) as prepared:
            try:
                async with asyncio.timeout(timeout_s):
                    result = await prepared.run(
                        f"{variables}\n".encode() + stdin,
                        timeout_s=None,
                        on_line=watch,
                        on_output=on_output,
                    )
            except TimeoutError:
                if retries := [line for line in lines if output.RETRY in line]:
                    raise _ResticFailed(retries[-1], secrets) from None
                detail = f"no response within {timeout_s:g}s"
                raise VolumeFailed(FailureCode.UNREACHABLE, detail) from None
            if result.exit_code == INTERRUPTED and tool.may_lease:
                raise _LeaseEnded(FailureCode.REPOSITORY, "the node lost contact with the cluster")
            if result.exit_code:
                raise _ResticFailed("\n".join(lines) or result.message, secrets)
        return result.stdout


def _as_holder(tool: Tool, locks: LockLoop, *, is_leased: bool) -> Tool:
    """Return the tool with a new name, by which cube.volumes.core.locks recognises its lock."""
    name = name_prefix(locks.state().cluster_id, locks.node_id) + entropy.short_id()
    if is_leased:
        return dataclasses.replace(tool, name=name + LEASED, may_lease=locks.may_lease)
    return dataclasses.replace(tool, name=name, may_lease=None)
