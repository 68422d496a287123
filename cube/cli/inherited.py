"""Repair the standard streams, signal state and PATH that the process inherited."""

import io
import os
import signal
import sys
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


def reset_signals() -> None:
    """Unblock all signals and stop ignoring SIGCHLD. Call this before starting any thread.

    A blocked SIGTERM never arrives, and while SIGCHLD is ignored the kernel discards the exit codes of
    child processes. Other ignored signals stay ignored, as `nohup` and a shell's `&` intend.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def drop_relative_path_entries() -> None:
    """Remove relative and empty entries from PATH, for this process and its children.

    Such an entry would find programs in the current directory, which may be an untrusted project.
    """
    entries = filter(os.path.isabs, os.get_exec_path())
    os.environ["PATH"] = os.pathsep.join(entries) or os.defpath


def ignore_write_errors(name: Literal["stdout", "stderr"]) -> None:
    """Replace a standard stream with a line-buffered stream that discards text it cannot write.

    Use this for diagnostics, which must not change a command's result when the terminal is closed,
    the pipe is broken or the disk is full. An ordinary stream keeps unwritten text in its buffer
    and fails again when Python exits, which changes the exit code to 120.
    """
    stream = getattr(sys, name)
    # the stream is closed or was replaced
    if stream is None or stream is not getattr(sys, f"__{name}__"):
        return
    buffer = io.BufferedWriter(_LossyFile(stream.fileno(), "w", closefd=False))
    setattr(sys, name, io.TextIOWrapper(buffer, stream.encoding, "replace", line_buffering=True))


class _LossyFile(io.FileIO):
    def write(self, data: ReadableBuffer, /) -> int:
        try:
            return super().write(data)
        except OSError:
            return memoryview(data).nbytes
