"""Detect whether this host is shutting down or rebooting."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path

from cube.model.paths import SYSTEMD_BOOTED_DIR

RESPONSE_TIMEOUT_S = 1.0  # systemd normally responds within milliseconds


async def is_host_shutting_down(
    program: str = "systemctl", booted: Path = Path(SYSTEMD_BOOTED_DIR)
) -> bool:
    """Return True if systemd reports a shutdown. Return False if systemd is absent or unresponsive."""
    if not booted.is_dir():
        return False
    try:
        process = await asyncio.create_subprocess_exec(
            program,
            "is-system-running",
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError:
        return False
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            answer, _ = await process.communicate()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            # Kill the whole process group, because child processes also hold the output pipe open.
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()  # unlike wait(), this also waits for the pipe to close
        return False
    return answer.strip() == b"stopping"
