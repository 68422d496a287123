"""Execute an interactive command alongside a running task.

This code runs in the process that spawn() created, and uses only the standard library (see
supervisor.py). The command's input is descriptor 3, which is the terminal if there is one.
"""

# see supervisor.py for why the private _signal module is imported
import _signal as signal  # type: ignore[import-not-found]
import fcntl
import os
import termios

from cube.drivers.process.command import PR_SET_PDEATHSIG, STDIN_FD, exec_command, prctl
from cube.drivers.process.wire import Order, first, write_file

NOT_EXECUTABLE, NOT_FOUND = 126, 127  # the exit codes that shells use


def run_attached(order: Order) -> None:
    """Replace this process with the requested command. Never returns."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if order.get("tty"):
        fcntl.ioctl(STDIN_FD, termios.TIOCSCTTY, 0)
    try:
        for directory in order.get("cgroup", []):
            write_file(os.fsdecode(directory) + "/cgroup.procs", b"0")
    except OSError:  # the task has exited, and its cgroup is gone
        os._exit(NOT_EXECUTABLE)
    os.dup2(STDIN_FD, 0)
    os.close(STDIN_FD)
    code, message, _ = exec_command(order)
    text = f"cube: {message}\n" if not first(order, "tty") else f"cube: {message}\r\n"
    os.write(2, text.encode("utf-8", "replace"))
    os._exit(NOT_FOUND if code == "command_not_found" else NOT_EXECUTABLE)
