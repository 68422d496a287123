"""Run a non-interactive command alongside a task, for a health check or a user's exec."""

import asyncio
import os
import signal

from cube.asyncutil.background_tasks import cancel_all
from cube.drivers.process.processes import ProcessWatch, drain_pipe, read_pipe
from cube.drivers.process.spawning import spawn
from cube.drivers.process.supervisor import BOOTSTRAP
from cube.model.launch import ExecResult

OUTPUT_BYTES = 4096  # maximum output kept, for stdout and stderr combined


async def run_exec(order: bytes, timeout_ms: int, label: str) -> ExecResult:
    """Run the command in `order` until it exits, or kill it at the deadline.

    This does not wait for background processes that the command leaves behind. They are killed
    along with the task.
    """
    read_fd, write_fd = os.pipe()
    try:
        pid = spawn(BOOTSTRAP, order, write_fd, write_fd, label)
        watch = ProcessWatch(os.pidfd_open(pid), lambda: None)
    except OSError:
        os.close(read_fd)
        raise
    finally:
        os.close(write_fd)
    output = bytearray()
    reading = asyncio.create_task(read_pipe(read_fd, output, OUTPUT_BYTES))
    is_in_time = False
    try:
        is_in_time = await watch.within(timeout_ms)
    finally:
        if not watch.over.is_set():
            # the process has not been reaped yet, so its pid cannot have been reused
            os.killpg(pid, signal.SIGKILL)
            await asyncio.shield(watch.over.wait())
        await cancel_all(reading)
        drain_pipe(read_fd, output, OUTPUT_BYTES)
        os.close(read_fd)
    return ExecResult(watch.exit_code if is_in_time else None, bytes(output))
