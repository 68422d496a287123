"""Whether this host is being shut down or rebooted."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path

from cube.model.paths import BOOTED

ANSWER_S = 1.0  # systemd answers in milliseconds


async def is_host_ending(program: str = "systemctl", booted: Path = Path(BOOTED)) -> bool:
    """False as well where there is no systemd, or where it does not answer."""
    if not booted.is_dir():
        return False
    try:
        asked = await asyncio.create_subprocess_exec(
            program, "is-system-running",
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            start_new_session=True,
        )  # fmt: skip
    except OSError:
        return False
    try:
        async with asyncio.timeout(ANSWER_S):
            answer, _ = await asked.communicate()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(asked.pid, signal.SIGKILL)  # what it has started keeps its output open, too
        await asked.wait()
        return False
    return answer.strip() == b"stopping"
