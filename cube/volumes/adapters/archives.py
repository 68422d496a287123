"""Turn a Docker volume into a tar stream and back, with GNU tar in a helper container.

The agent holds only one chunk at a time, and a hostile archive can reach nothing but its volume.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import shlex
import socket
from collections.abc import AsyncIterator

from cube.drivers.docker.engine.frames import Frames
from cube.model.errors import VolumeFailed
from cube.model.sessions import one_line
from cube.model.storage.operations import DETAIL_CHARS_MAX, GNU_TAR_OPTIONS, FailureCode
from cube.volumes.adapters.toolbox import (
    STDERR_BYTES_MAX,
    VOLUMES,
    AttachedTool,
    Tool,
    Toolbox,
    ToolMount,
    ToolResult,
)

CHUNK_BYTES = 256 << 10
STALL_S = 900.0  # tar may scan a large sparse file, or the disk may be flushed, for this long
_DATA = f"{VOLUMES}/data"
_TAR = f"tar -C {_DATA} -f - {' '.join(map(shlex.quote, GNU_TAR_OPTIONS))}"
# Each script reports its result in its output and then waits, because the engine drops unread
# output soon after a container has exited, and can hang if unread input is left.
_PACK = f"""
{_TAR} -c --sparse --format=posix --warning=no-file-ignored . </dev/null
printf '%s%3d' "$0" $?
cat >/dev/null
"""
# tar accepts an archive that breaks off between two files. Only --block-number shows that.
_UNPACK = f"""
exec 2>&1
{_TAR} -x --same-owner --same-permissions --delay-directory-restore --block-number \\
    --warning=no-timestamp --warning=no-unknown-keyword && sync -f {_DATA}
printf '%s%3d' "$0" $?
cat >/dev/null
"""
_END_OF_ARCHIVE = b"** Block of NULs **"
_CODE_BYTES = 3
_ESCAPES = b"Removing leading"  # tar only warns about an absolute path
_DISK_FULL = re.compile(rb"No space left on device|Disk quota exceeded|Wrote only \d+ of")


class _Script:
    """The output of one of these scripts. `result` is complete once chunks() has ended."""

    def __init__(self, tool: AttachedTool, mark: str) -> None:
        self.socket, self._mark = tool.socket, mark.encode()
        self.result = ToolResult(-1)

    async def chunks(self, stall_s: float | None) -> AsyncIterator[bytes]:
        loop, frames, tail, errors = asyncio.get_running_loop(), Frames(), b"", b""
        tail_bytes = len(self._mark) + _CODE_BYTES
        while len(tail) < tail_bytes or not tail.startswith(self._mark):
            await asyncio.sleep(0)  # sock_recv does not yield while there is data
            try:
                async with asyncio.timeout(stall_s):
                    data = await loop.sock_recv(self.socket, CHUNK_BYTES)
            except OSError:
                data = b""
            if not data:
                raise VolumeFailed(FailureCode.ENGINE, "a helper container has stopped")
            for stream, piece in frames.feed(data):
                if stream == "stderr":
                    errors = (errors + piece)[:STDERR_BYTES_MAX]
                else:
                    tail += piece
            if len(tail) > tail_bytes:
                yield tail[:-tail_bytes]
                tail = tail[-tail_bytes:]
        self.result = ToolResult(int(tail[-_CODE_BYTES:]), stderr=errors)


@contextlib.asynccontextmanager
async def _started(toolbox: Toolbox, text: str, mount: ToolMount) -> AsyncIterator[_Script]:
    mark = secrets.token_hex(16)
    tool = Tool(argv=("sh", "-c", text, mark), mounts=(mount,), programs=("tar",))
    async with toolbox.attach(tool) as attached:
        yield _Script(attached, mark)


@contextlib.asynccontextmanager
async def pack(toolbox: Toolbox, engine_name: str) -> AsyncIterator[AsyncIterator[bytes]]:
    """Yield an archive of a volume to which nothing writes. Reading may raise VolumeFailed."""

    async def checked(script: _Script) -> AsyncIterator[bytes]:
        async for chunk in script.chunks(STALL_S):
            yield chunk
        if script.result.exit_code:
            raise VolumeFailed(FailureCode.TRANSFER, script.result.message)

    async with _started(toolbox, _PACK, ToolMount(engine_name, "data")) as script:
        yield checked(script)


async def unpack(toolbox: Toolbox, engine_name: str, chunks: AsyncIterator[bytes]) -> None:
    """Fill an empty volume from an archive, and flush it. Raise VolumeFailed unless it is whole."""
    async with _started(toolbox, _UNPACK, ToolMount(engine_name, "data", True)) as script:
        try:
            async with asyncio.TaskGroup() as group:
                checking = group.create_task(_check_unpacking(script))
                await _send(script.socket, chunks)
                async with asyncio.timeout(STALL_S):
                    await checking
        except ExceptionGroup as failures:
            first = failures.exceptions[0]
            if isinstance(first, OSError):
                raise VolumeFailed(FailureCode.ENGINE, "a helper container has stopped") from first
            raise first from None


async def _send(streams: socket.socket, chunks: AsyncIterator[bytes]) -> None:
    loop = asyncio.get_running_loop()
    async for chunk in chunks:
        async with asyncio.timeout(STALL_S):
            await loop.sock_sendall(streams, chunk)
    streams.shutdown(socket.SHUT_WR)


async def _check_unpacking(script: _Script) -> None:
    output = b""
    async for chunk in script.chunks(None):
        output = output[-STDERR_BYTES_MAX:] + chunk
        if _DISK_FULL.search(output):
            raise VolumeFailed(FailureCode.NO_SPACE)
        if _ESCAPES in output:
            raise VolumeFailed(FailureCode.BAD_ARCHIVE, "a path leads out of the volume")
    lines = output.decode(errors="replace").splitlines()
    errors = [line.removeprefix("tar: ") for line in lines if line.startswith(("tar: ", "sync: "))]
    is_cut_off = _END_OF_ARCHIVE not in output
    if script.result.exit_code or is_cut_off:
        raise VolumeFailed(
            FailureCode.BAD_ARCHIVE, one_line(errors[0], DETAIL_CHARS_MAX) if errors else ""
        )
