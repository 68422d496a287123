"""Compare an abandoned copy with the current one, and bring its files over a transfer's link.

The full listings stay in the helper containers. The agent reads only their differences.
"""

import asyncio
import contextlib

from cube.data.recovery.abandoned_copies import AbandonedCopy
from cube.drivers.docker.engine.frames import Frames
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.ports.clock import Clock
from cube.volumes.adapters.tool_shell import ToolShell, numbers_of, open_shell
from cube.volumes.adapters.toolbox import Toolbox, ToolMount, ToolResult
from cube.volumes.adapters.transfer_target import Receiver
from cube.volumes.core import transfer as t
from cube.volumes.core import transfer_scripts as scripts
from cube.volumes.core.moves import space_needed_bytes
from cube.volumes.core.salvage import (
    FALSE_LANDMARKS,
    LANDMARKS,
    Selection,
    parse_differences,
    select,
    without_partial,
)
from cube.volumes.core.tools import Purpose

DIFFERENCES_BYTES_MAX = 64 << 20  # about 200,000 files
CHUNK_BYTES = 256 << 10
SCRIPT_TIMEOUT_S = 1800.0
CLOCK_MARGIN_MS = 1_000  # some file systems round their times down to a second


async def salvage(
    copy: AbandonedCopy, receiver: Receiver, toolbox: Toolbox, clock: Clock, *, is_dry_run: bool
) -> Selection:
    """Choose the files that come back and, except in a dry run, add them to the current copy."""
    mount = ToolMount(copy.current.engine_name, scripts.SALVAGED, is_writable=not is_dry_run)
    opening = open_shell(toolbox, Purpose.SALVAGE, (mount,), has_scratch=True)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(receiver.close)
        await stack.enter_async_context(receiver.connected())
        shell = await stack.enter_async_context(opening)
        listed = await receiver.exchange(t.ListFiles(), shell, scripts.RECEIVE_LISTING)
        # Correct only for a slow clock: a fast clock may have been accurate before the reboot.
        behind_ms = max(0, clock.now_ms() - listed.wall_ms) + CLOCK_MARGIN_MS
        since_s = (copy.status.since_ms - behind_ms) / 1000
        compared = await _run(toolbox, shell, scripts.COMPARE, LANDMARKS, FALSE_LANDMARKS)
        try:
            differences = await asyncio.to_thread(parse_differences, compared.stdout)
        except ValueError:
            raise VolumeFailed(FailureCode.TRANSFER, compared.message) from None
        selection = await asyncio.to_thread(select, differences, since_s)
        if is_dry_run or not selection.files:
            return selection
        await _fetch(selection, receiver, toolbox, shell)
        if selection.partial:
            unreplaced = await _run(toolbox, shell, scripts.LIST_UNREPLACED)
            differences = without_partial(differences, set(unreplaced.stdout.split(b"\0")))
            selection = await asyncio.to_thread(select, differences, since_s)
        return selection


async def _fetch(
    selection: Selection, receiver: Receiver, toolbox: Toolbox, shell: ToolShell
) -> None:
    [free_bytes] = numbers_of(await shell.run(scripts.FREE, timeout_s=SCRIPT_TIMEOUT_S), 1)
    if (needed_bytes := space_needed_bytes(selection.size_bytes)) > free_bytes:
        raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
    lists = {scripts.STORE_WANTED: selection.paths, scripts.STORE_PARTIAL: selection.partial}
    for script, paths in lists.items():
        records = b"".join(b"%b/%b\0" % (scripts.SALVAGED.encode(), path) for path in paths)
        await _run(toolbox, shell, script, str(len(records)), stdin=records)
    await receiver.exchange(t.WantFiles(), shell, scripts.SEND_WANTED)
    try:
        fetch = scripts.fetch_script(len(selection.files))
        await receiver.exchange(t.Send(), shell, fetch)
    finally:
        with contextlib.suppress(VolumeFailed):  # the next attempt removes them
            await shell.run(scripts.REMOVE_ARRIVALS, timeout_s=SCRIPT_TIMEOUT_S)


async def _run(
    toolbox: Toolbox, shell: ToolShell, script: str, *arguments: str, stdin: bytes = b""
) -> ToolResult:
    """Run a script whose data has null bytes, which ToolShell forbids. Its exit code is unknown."""
    loop = asyncio.get_running_loop()
    frames = Frames()
    output = {"stdout": bytearray(), "stderr": bytearray()}
    try:
        async with (
            asyncio.timeout(SCRIPT_TIMEOUT_S),
            toolbox.execute(shell.tool, "sh", "-ec", script, "salvage", *arguments) as streams,
        ):
            if stdin:
                await loop.sock_sendall(streams, stdin)
            while data := await loop.sock_recv(streams, CHUNK_BYTES):
                for stream, piece in frames.feed(data):
                    output[stream] += piece
                if sum(map(len, output.values())) > DIFFERENCES_BYTES_MAX:
                    raise VolumeFailed(FailureCode.TRANSFER, "the copies differ in too many files")
    except OSError as error:
        raise VolumeFailed(FailureCode.ENGINE, "a helper container has stopped") from error
    return ToolResult(-1, bytes(output["stdout"]), bytes(output["stderr"]))
