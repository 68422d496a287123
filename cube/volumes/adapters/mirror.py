"""Run cube.volumes.mirror.program in a helper container, and call its commands."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import psutil

from cube.drivers.docker.engine.frames import Frames
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.standbys import ArrivingFile, log_id
from cube.volumes.adapters.toolbox import SCRATCH, VOLUMES, AttachedTool, Tool, Toolbox, ToolMount
from cube.volumes.adapters.toolbox_image import MIRROR_MODULE, PYTHON, PYTHON_MODULES
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.core.tools import Purpose
from cube.volumes.mirror.watcher import WATCH_LIMIT, WATCHES_MAX

SILENCE_S_MAX = 1800.0  # the program is stuck if it does no work for this long
REPLY_BYTES_MAX = 64 << 10
MEMORY_PER_WATCH_BYTES = 10 << 10  # a watch takes 1 KiB, so they get a tenth of the memory at most
_PIPES = "cat /tmp/out & exec cat >/tmp/in"


class _Reply(msgspec.Struct):
    result: Any = None
    code: FailureCode | None = None
    detail: str = ""
    is_working: bool = False  # the reply is still to come
    progress: tuple[str, int, int] | None = None


class MirrorProcess:
    """The running program. It is no longer usable once a call has failed or was cancelled.

    `arriving` is the file that the program was receiving a moment ago.
    """

    def __init__(self, toolbox: Toolbox, tool: AttachedTool) -> None:
        self._toolbox = toolbox
        self._tool = tool
        self._frames = Frames()
        self._output = {"stdout": b"", "stderr": b""}
        self.is_usable = True
        self.arriving: ArrivingFile | None = None

    async def call(self, *command: object, silence_s_max: float | None = SILENCE_S_MAX) -> Any:
        """Run a command, and return its result. May raise VolumeFailed."""
        loop = asyncio.get_running_loop()
        self.is_usable = False
        try:
            await loop.sock_sendall(self._tool.socket, msgspec.json.encode(command) + b"\n")
            while (reply := await self._next_line(silence_s_max)).is_working:
                self.arriving = ArrivingFile(*reply.progress) if reply.progress else None
            self.arriving = None
        except (OSError, ValueError, msgspec.DecodeError) as error:
            detail = f"a helper container failed: {str(error) or 'timed out'}"
            raise VolumeFailed(FailureCode.ENGINE, detail) from error
        if reply.code is not None:
            raise VolumeFailed(reply.code, reply.detail)
        self.is_usable = True
        return reply.result

    async def _next_line(self, silence_s_max: float | None) -> _Reply:
        output = self._output
        while b"\n" not in output["stdout"]:
            async with asyncio.timeout(silence_s_max):
                data = await asyncio.get_running_loop().sock_recv(
                    self._tool.socket, REPLY_BYTES_MAX
                )
            if not data:
                last_line = output["stderr"].strip().rpartition(b"\n")[2]
                raise ConnectionError(last_line.decode(errors="replace") or "it has stopped")
            for stream, piece in self._frames.feed(data):
                output[stream] = output[stream][-REPLY_BYTES_MAX:] + piece
        line, _, output["stdout"] = output["stdout"].partition(b"\n")
        return msgspec.json.decode(line, type=_Reply)

    async def attach_to(self, link: Link) -> None:
        """Connect the program's pipes to those of the program at the link's other end."""
        await self.call("make_pipes")
        async with self._toolbox.execute(self._tool, "sh", "-c", _PIPES) as streams:
            link.attach(streams, may_idle=True)


def open_sender(
    toolbox: Toolbox, purpose: Purpose, mounts: tuple[ToolMount, ...]
) -> contextlib.AbstractAsyncContextManager[MirrorProcess]:
    _raise_watch_limit()
    tool = Tool(purpose=purpose, mounts=mounts, has_scratch=True, acts_as_owners=True)
    return _running(toolbox, tool, "Sending")


def _raise_watch_limit() -> None:
    """Raise the kernel's limit on inotify watches, if permitted. A small host has about 15,000."""
    wanted = min(psutil.virtual_memory().total // MEMORY_PER_WATCH_BYTES, WATCHES_MAX)
    with contextlib.suppress(OSError):
        if int(Path(WATCH_LIMIT).read_text()) < wanted:
            Path(WATCH_LIMIT).write_text(str(wanted))


def open_receiver(
    toolbox: Toolbox, mounts: tuple[ToolMount, ...]
) -> contextlib.AbstractAsyncContextManager[MirrorProcess]:
    has_logs = any(mount.parent == SCRATCH for mount in mounts)
    tool = Tool(purpose=Purpose.RECEIVE, mounts=mounts, has_scratch=not has_logs)
    return _running(toolbox, tool, "Receiving")


@contextlib.asynccontextmanager
async def _running(toolbox: Toolbox, tool: Tool, role: str) -> AsyncIterator[MirrorProcess]:
    argv = (PYTHON, "-S", "-X", "utf8", "-m", MIRROR_MODULE, role, "/")
    env = {"PYTHONHOME": "/", "PYTHONPATH": f"/{PYTHON_MODULES}", "SQLITE_TMPDIR": SCRATCH}
    async with toolbox.attach(dataclasses.replace(tool, argv=argv, env=env)) as attached:
        yield MirrorProcess(toolbox, attached)


def tool_mounts(
    volumes: Mapping[str, str], *, is_writable: bool = False, parent: str = VOLUMES
) -> tuple[ToolMount, ...]:
    """Return the mounts for `volumes`, which maps volume names to Docker names."""
    return tuple(ToolMount(found, name, is_writable, parent) for name, found in volumes.items())


def standby_mounts(names: Sequence[str], copy_id: str) -> tuple[ToolMount, ...]:
    """Return the mounts for a standby's copies and their redo logs."""
    copies = {name: engine_name(name, copy_id) for name in names}
    logs = {name: engine_name(name, log_id(copy_id)) for name in names}
    return tool_mounts(copies, is_writable=True) + tool_mounts(
        logs, is_writable=True, parent=SCRATCH
    )
