"""Turn a Docker volume into a tar stream and back, with GNU tar in a helper container.

The agent holds only one chunk at a time, and a hostile archive can reach nothing but its volume.
`scripts/bench volumes --only archives` measured 3 MB of growth for a volume of 2 GB.
"""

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
from cube.volumes.core.tools import Purpose

CHUNK_BYTES = 256 << 10
STALL_S = 900.0  # tar may scan a large sparse file, or the disk may be flushed, for this long
_DATA = f"{VOLUMES}/data"
_TAR = f"tar -C {_DATA} -f - {' '.join(map(shlex.quote, GNU_TAR_OPTIONS))}"
_NOT_GNU, _EMPTY = 100, 101  # exit codes
# A script reports its result in its output and then waits, because the engine drops unread output
# soon after a container has exited, and can hang if unread input is left.
_FRAME = f"""
(
tar --version 2>/dev/null | grep -q GNU || exit {_NOT_GNU}
{{}}
)
printf '%s%3d' "$0" $?
cat >/dev/null
"""
# Device files are left out, because they would open the disks of whoever unpacks the archive. If
# find fails, tar is given a name that cannot exist, so that it fails too.
_PACK = f"""
cd {_DATA} || exit
(find . ! -type b ! -type c -print0 || printf '%s\\0' "$0") |
    {_TAR} -c --sparse --format=posix --warning=no-file-ignored --null --no-recursion -T -
"""
# tar takes any block of zeros for the end, and accepts an archive that breaks off between two
# files. --ignore-zeros and --block-number reveal both. If the archive has no entry for the volume's
# own directory, that gets the owner of the first file, so that a task can write to it.
_UNPACK = f"""
exec 2>&1
cd {_DATA} && chmod 0 . || exit
{_TAR} -x --same-owner --same-permissions --delay-directory-restore \\
    --ignore-zeros --block-number --warning=none || exit
if [ "$(stat -c %a .)" = 0 ]; then
    owner=$(find . -mindepth 1 -printf %U:%G -quit)
    [ -n "$owner" ] || exit {_EMPTY}
    chown "$owner" . && chmod 755 . || exit
fi
find . '(' -type b -o -type c ')' -printf 'tar: %P is a device file\\n' -quit
sync -f .
"""
_LAST_BLOCKS = re.compile(rb"block (\d+): \*\* Block of NULs \*\*\nblock (\d+): \*\* End of File")
_CODE_BYTES = 3
_ESCAPES = b"Removing leading"  # tar only warns about an absolute path
_ERROR = re.compile(rb"^(?:block \d+: )?tar: (.*)\n", re.MULTILINE)
_DISK_FULL = re.compile(rb"No space left on device|Disk quota exceeded|Wrote only \d+ of")


class _Script:
    """The output of one of these scripts. `result` is complete once chunks() has ended."""

    def __init__(self, tool: AttachedTool, mark: str) -> None:
        self.socket = tool.socket
        self._mark = mark.encode()
        self.result = ToolResult(-1)

    async def chunks(self, stall_s: float | None) -> AsyncIterator[bytes]:
        loop = asyncio.get_running_loop()
        frames = Frames()
        tail = b""
        errors = b""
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
        if self.result.exit_code == _NOT_GNU:
            raise VolumeFailed(FailureCode.NO_TOOLS, "GNU tar")


@contextlib.asynccontextmanager
async def _started(
    toolbox: Toolbox, purpose: Purpose, text: str, mount: ToolMount
) -> AsyncIterator[_Script]:
    mark = secrets.token_hex(16)
    tool = Tool(
        purpose=purpose,
        argv=("sh", "-c", _FRAME.format(text), mark),
        mounts=(mount,),
        programs=("tar",),
    )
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

    async with _started(toolbox, Purpose.PACK, _PACK, ToolMount(engine_name, "data")) as script:
        yield checked(script)


async def unpack(toolbox: Toolbox, engine_name: str, chunks: AsyncIterator[bytes]) -> None:
    """Fill an empty volume from an archive, and flush it. Raise VolumeFailed unless it is whole."""
    mount = ToolMount(engine_name, "data", is_writable=True)
    async with _started(toolbox, Purpose.UNPACK, _UNPACK, mount) as script:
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
    """Read tar's messages, and raise VolumeFailed at the first one that is an error."""
    tail = b""
    async for chunk in script.chunks(None):
        tail = tail[-STDERR_BYTES_MAX:] + chunk
        if _DISK_FULL.search(tail):
            raise VolumeFailed(FailureCode.NO_SPACE)
        if _ESCAPES in tail:
            raise VolumeFailed(FailureCode.BAD_ARCHIVE, "a path points outside the volume")
        if error := _ERROR.search(tail):
            detail = one_line(error[1].decode(errors="replace"), DETAIL_CHARS_MAX)
            raise VolumeFailed(FailureCode.BAD_ARCHIVE, detail)
    if script.result.exit_code == _EMPTY:
        raise VolumeFailed(FailureCode.BAD_ARCHIVE, "it contains no files")
    if script.result.exit_code:
        raise VolumeFailed(
            FailureCode.TRANSFER, ToolResult(script.result.exit_code, stderr=tail).message
        )
    end = _LAST_BLOCKS.search(tail)
    if end is None or int(end[2]) != int(end[1]) + 1:
        raise VolumeFailed(FailureCode.BAD_ARCHIVE)
