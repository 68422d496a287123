"""Freeze the containers that use a volume set, through a guard process (see freeze_guard)."""

import asyncio
import contextlib
import math
import os
import re
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import docker.errors
import msgspec

from cube.asyncutil.timeouts import within
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.labels import LABEL_CLUSTER, LABEL_TASK, time_ms
from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.storage.operations import FailureCode
from cube.volumes.adapters import freeze_guard
from cube.volumes.adapters.toolbox import LABEL_TOOL, Toolbox

GUARD_TIMEOUT_S = 60.0  # how long the guard process may take to start, or to thaw the containers
CONTAINER_ID = re.compile("[0-9a-f]{64}")

Users = dict[str, tuple[str, str]]  # the status and start time of each container, by id


@dataclass
class Freeze:
    """The duration of a freeze, set when it ends. It includes Docker's time to pause and unpause."""

    duration_ms: int = 0
    starts_allowed_at_ms: float = math.inf  # by the host's clock, which the engine uses too

    def allow_starts(self) -> None:
        """Tolerate containers that start from now on, because the caller will detect their writes.

        Unlike containers that are already running, a new container cannot write through a memory
        mapping without changing the file's ctime.
        """
        self.starts_allowed_at_ms = time.time() * 1000


class Freezer:
    """A helper that freezes this node's containers.

    A freeze waits only for those that share a container with it, because a job chooses how long its
    own freeze may last.

    The file `journal` lists the containers while they are frozen, so that a restarted agent can
    thaw them if the guard process died too. Containers that were already paused stay paused.
    """

    def __init__(self, toolbox: Toolbox, journal: Path) -> None:
        self._toolbox = toolbox
        self._journal = journal
        self._lock = asyncio.Lock()  # held while thawing leftovers or claiming containers
        self._claims: dict[str, asyncio.Event] = {}  # by container; set when its freeze has ended
        self._keepers = 0
        self._idle_guard: Process | None = None

    @contextlib.asynccontextmanager
    async def keeping_guard(self) -> AsyncIterator[None]:
        """Reuse the guard process for the freezes during the block, because it is slow to start."""
        self._keepers += 1
        try:
            yield
        finally:
            self._keepers -= 1
            if not self._keepers and (guard := self._idle_guard) is not None:
                self._idle_guard = None
                await _stop(guard)

    async def thaw_leftovers(self) -> None:
        async with self._lock:
            await self._thaw_listed()

    @contextlib.asynccontextmanager
    async def frozen(
        self,
        volumes: Collection[str],
        tasks: Collection[TaskId],
        limit_ms: int,
        freeze: Freeze | None = None,
    ) -> AsyncIterator[None]:
        """Freeze the tasks, and any other containers that can write to the volumes, in the block.

        If the block takes longer than `limit_ms`, cancel it and raise VolumeFailed with the code
        FREEZE_TOO_LONG. The code is UNSTEADY if a container started, stopped or was thawed
        meanwhile. `freeze` gets the duration even then.
        """
        find = partial(self._users, volumes, tasks)
        async with contextlib.AsyncExitStack() as stack:
            users = await self._claim(stack, find)
            running = tuple(id_ for id_, (status, _) in users.items() if status == "running")
            guard = await self._start_guard(stack, running, limit_ms) if running else None
            too_long = VolumeFailed(FailureCode.FREEZE_TOO_LONG, str(limit_ms))
            freeze = freeze or Freeze()
            began_s = time.monotonic()
            try:
                if guard is not None:
                    _check(await _exchange(guard, b"\n", limit_ms), freeze_guard.FROZEN, too_long)
                async with asyncio.timeout(None if guard is None else limit_ms / 1000):
                    yield
                    after = await self._toolbox.call(find)
                if guard is not None:
                    _check(await _exchange(guard, b"\n"), freeze_guard.IN_TIME, too_long)
            except TimeoutError:
                raise too_long from None
            finally:
                # The guard thaws at the limit, even if this agent was stopped for much longer.
                took_ms = min(round((time.monotonic() - began_s) * 1000), limit_ms)
                freeze.duration_ms = 0 if guard is None else took_ms
            if guard is not None:
                self._unlist(running)
                if self._keepers and self._idle_guard is None:
                    self._idle_guard = guard
            after = {
                id_: (status, started)
                for id_, (status, started) in after.items()
                if id_ in users or time_ms(started) <= freeze.starts_allowed_at_ms
            }
            if after != {id_: ("paused", started) for id_, (_, started) in users.items()}:
                raise VolumeFailed(FailureCode.UNSTEADY)

    async def _claim(
        self, stack: contextlib.AsyncExitStack, find: Callable[[Client], Users]
    ) -> Users:
        """Wait until no other freeze has one of the containers, and keep them until `stack` ends."""
        while True:
            async with self._lock:
                claims = dict(self._claims)  # a freeze that ends meanwhile outdates the statuses
                await self._thaw_listed()
                users = await self._toolbox.call(find)
                other = next((claims[id_] for id_ in users if id_ in claims), None)
                if other is None:
                    ended = asyncio.Event()
                    self._claims |= dict.fromkeys(users, ended)
                    stack.callback(self._release, ended)
                    return users
            await other.wait()

    def _release(self, ended: asyncio.Event) -> None:
        self._claims = {id_: event for id_, event in self._claims.items() if event is not ended}
        ended.set()

    async def _start_guard(
        self, stack: contextlib.AsyncExitStack, containers: tuple[str, ...], limit_ms: int
    ) -> Process:
        guard, self._idle_guard = self._idle_guard, None
        try:
            self._write_journal([*self._listed(), *containers])
            if guard is None or guard.returncode is not None:
                guard = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-m", freeze_guard.__name__),
                    stdin=PIPE,
                    stdout=PIPE,
                    env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                    start_new_session=True,
                )
        except OSError as error:
            if guard is not None and guard.returncode is None:
                self._idle_guard = guard
            detail = f"cannot start the freeze guard: {error.strerror}"
            raise VolumeFailed(FailureCode.ENGINE, detail) from None
        stack.push_async_callback(self._end_guard, guard, containers)
        engine_socket = self._toolbox.engine.socket_path
        order = msgspec.json.encode(freeze_guard.Order(engine_socket, containers, limit_ms))
        if await _exchange(guard, order + b"\n") != freeze_guard.READY:
            raise VolumeFailed(FailureCode.ENGINE, "the freeze guard did not start")
        return guard

    async def _end_guard(self, guard: Process, containers: Collection[str]) -> None:
        if guard is not self._idle_guard:
            await _stop(guard)
            await self._thaw([one for one in self._listed() if one in containers])

    async def _thaw_listed(self) -> None:
        await self._thaw([one for one in self._listed() if one not in self._claims])

    async def _thaw(self, containers: Collection[str]) -> None:
        self._unlist([one for one in containers if await self._toolbox.call(partial(_thaw, one))])

    def _listed(self) -> list[str]:
        try:
            words = self._journal.read_text(errors="replace").split()
        except OSError:
            return []
        return list(filter(CONTAINER_ID.fullmatch, words))

    def _unlist(self, containers: Collection[str]) -> None:
        if not (others := [one for one in self._listed() if one not in containers]):
            self._journal.unlink(missing_ok=True)
        elif containers:
            with contextlib.suppress(OSError):  # thawing a container again does no harm
                self._write_journal(others)

    def _write_journal(self, containers: Collection[str]) -> None:
        # The journal needs no fsync, because no container is frozen after a reboot.
        new = self._journal.with_suffix(".new")
        new.write_text("\n".join(containers))
        new.replace(self._journal)

    def _users(self, volumes: Collection[str], tasks: Collection[TaskId], client: Client) -> Users:
        users = {}
        for listed in client.containers():
            labels = listed.get("Labels") or {}
            is_ours = labels.get(LABEL_CLUSTER) == self._toolbox.cluster_id
            mounts = listed.get("Mounts") or ()
            writes = any(mount.get("Name") in volumes and mount.get("RW") for mount in mounts)
            # A task's image can carry any label, so a helper container must also lack the task
            # label.
            is_tool = LABEL_TOOL in labels and LABEL_TASK not in labels
            if (writes and not is_tool) or (is_ours and labels.get(LABEL_TASK) in tasks):
                with contextlib.suppress(docker.errors.NotFound):
                    state = client.inspect_container(listed["Id"])["State"]
                    if state["Running"]:  # the list is outdated if the engine's disk is full
                        users[listed["Id"]] = (state["Status"], state["StartedAt"])
        return users


def _thaw(container: str, client: Client) -> bool:
    """Thaw a container. Return False if it hangs, which must not fail the freezes of others."""
    try:
        freeze_guard.thaw(client, container)
    except ContainerHung:
        freeze_guard.set_cgroup(container, is_frozen=False)
        return False
    return True


async def _stop(guard: Process) -> None:
    assert guard.stdin is not None
    guard.stdin.close()
    await within(GUARD_TIMEOUT_S, guard.wait())


async def _exchange(guard: Process, line: bytes, extra_ms: int = 0) -> bytes:
    """Send a line to the guard process, and return its reply, or b"" if it has died or hangs."""
    assert guard.stdin is not None
    assert guard.stdout is not None
    if not guard.stdin.is_closing():
        guard.stdin.write(line)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(GUARD_TIMEOUT_S + extra_ms / 1000):
            return await guard.stdout.readline()
    return b""


def _check(answer: bytes, expected: bytes, too_long: VolumeFailed) -> None:
    if answer == freeze_guard.TOO_LONG:
        raise too_long
    if answer == freeze_guard.NOT_FROZEN:
        raise VolumeFailed(FailureCode.UNSTEADY)
    if answer != expected:
        raise VolumeFailed(FailureCode.ENGINE, "the freeze guard failed")
