"""Examine a database's server from a shell that stays in its container."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from cube.model.errors import VolumeFailed
from cube.model.launch import PAUSED, RunState
from cube.model.storage.streams import ServerFault
from cube.postgres.adapters.task_shell import Script, TaskShell, limited
from cube.postgres.core import scripts
from cube.postgres.core.health import Reading

ANSWER_BYTES_MAX = 200
FINISH_TIMEOUT_S = 3.0
_FAULTS = {"working": None} | {fault.value: fault for fault in ServerFault}


class ShellProbe:
    """The implementation of cube.postgres.core.interface.Probe.

    A command that hangs is waited for, and never repeated or killed. More of them would pile up, and
    PostgreSQL takes a killed process that it inherits for a crashed backend.
    """

    def __init__(self, shell: TaskShell) -> None:
        self._shell = shell
        self._running: tuple[Script, AsyncIterator[bytes]] | None = None
        self._asking: asyncio.Task[Reading | None] | None = None
        self._has_begun = False  # until the shell has printed something, silence is the engine's

    async def examine(self, *, pings: bool, timeout_s: float | None = None) -> Reading | None:
        asking = self._asking = self._asking or asyncio.create_task(self._ask(pings))
        await asyncio.wait([asking], timeout=timeout_s)
        if asking.done():
            self._asking = None
            if reading := asking.result():
                return reading
        try:
            container = await self._shell.inspect()
        except VolumeFailed:
            return None  # the server may well outlive its engine
        if container.state is not RunState.RUNNING:
            return Reading(ServerFault.DOWN)
        if container.reason == PAUSED:
            return Reading(ServerFault.PAUSED)
        return Reading(ServerFault.HUNG) if self._has_begun and not asking.done() else None

    async def _ask(self, pings: bool) -> Reading | None:
        answer = b""
        with contextlib.suppress(VolumeFailed):
            if self._running is None:
                script = await self._shell.start(scripts.PROBE)
                self._running = script, script.chunks()
            script, chunks = self._running
            async with limited(None):
                await script.session.write(b"ping\n" if pings else b"\n")
                while len(answer) <= ANSWER_BYTES_MAX and (chunk := await anext(chunks, None)):
                    self._has_begun = True
                    answer += chunk
                    if answer.endswith(b"\n") and len(answer) <= ANSWER_BYTES_MAX:
                        word, _, progress = answer.decode(errors="replace").strip().partition(" ")
                        return Reading(_FAULTS[word], progress) if word in _FAULTS else None
        await self._end_shell()
        return None

    async def _end_shell(self) -> None:
        if running := self._running:
            self._running = None
            self._has_begun = False
            await running[0].session.end_input()
            await running[0].session.close()

    async def aclose(self) -> None:
        try:
            if self._asking is not None:
                await asyncio.wait([self._asking], timeout=FINISH_TIMEOUT_S)
        finally:
            if self._asking is not None:
                self._asking.cancel()
                await asyncio.wait([self._asking])
            await self._end_shell()
