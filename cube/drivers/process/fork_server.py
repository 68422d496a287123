"""The fork server, a process that imports the supervisor's code once and forks supervisors.

Forked supervisors share most of the interpreter's memory. Each one also inherits everything that
the server has ever read, so the server only passes descriptors on and never reads a launch order.

Descriptor 3 is a socket to the agent (see forking.py). A request consists of a label and the
supervisor's descriptors 0, 1 and 2. The new supervisor replies with a pidfd for itself. Like the
supervisor, this module uses only small parts of the standard library.
"""

# see supervisor.py for why the private modules are imported
import _signal as signal  # type: ignore[import-not-found]
import _socket
import gc
import os
import sys

from cube.drivers.process import supervisor
from cube.drivers.process.command import PR_SET_PDEATHSIG, STDIN_FD, prctl
from cube.drivers.process.host import read_text
from cube.drivers.process.wire import ignoring

BOOTSTRAP = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from cube.drivers.process.fork_server import main; main()"
)
LABEL_BYTES_MAX = 256
FDS_MAX = 3  # per message
FD_BYTES = 4  # the size of a C int
# Index of the arg_start field in /proc/PID/stat, relative to the first field after the process
# name. The next field is arg_end.
ARGUMENTS_AT = 45


def send(channel: _socket.socket, label: bytes, fds: list[int]) -> None:
    rights = b"".join(fd.to_bytes(FD_BYTES, sys.byteorder) for fd in fds)
    channel.sendmsg([label], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])


def receive(channel: _socket.socket) -> tuple[bytes, list[int]]:
    """Return the label and the descriptors of the next message. Both are empty at EOF."""
    label, controls, _, _ = channel.recvmsg(
        LABEL_BYTES_MAX, _socket.CMSG_LEN(FDS_MAX * FD_BYTES), _socket.MSG_CMSG_CLOEXEC
    )
    return label, [fd for _, _, rights in controls for fd in memoryview(rights).cast("i")]


def main() -> None:
    """Fork a supervisor for each request, until the agent closes the socket or dies."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # children do not inherit this
    supervisor.close_from(STDIN_FD + 1)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the supervisors
    channel = _socket.socket(fileno=STDIN_FD)
    null = os.open(os.devnull, os.O_WRONLY)
    gc.freeze()  # a collection in a supervisor would write to the shared pages, and so copy them
    while True:
        label, fds = receive(channel)
        if len(fds) != FDS_MAX:
            return
        if os.fork() == 0:
            _become_supervisor(channel, label, fds)
            supervisor.main()
            os._exit(0)
        for fd in fds:
            os.close(fd)
        # Until the first fork has succeeded, errors go to the log of the attempt that waits for it.
        os.dup2(null, 1)
        os.dup2(null, 2)


def _become_supervisor(channel: _socket.socket, label: bytes, fds: list[int]) -> None:
    """Set this process up as spawning.spawn() would, and reply to the agent.

    If the agent has given up on this server, the reply fails and the task is not started.
    """
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, fd in enumerate(fds):
        os.dup2(fd, number)
    _set_title(b"cube-supervisor " + label)
    send(channel, label, [os.pidfd_open(os.getpid())])
    channel.close()


def _set_title(title: bytes) -> None:
    """Replace this process's arguments in the host's process list, if the kernel allows it."""
    with ignoring(OSError, ValueError):
        fields = read_text("/proc/self/stat").rpartition(")")[2].split()
        start, end = map(int, fields[ARGUMENTS_AT : ARGUMENTS_AT + 2])
        memory = os.open("/proc/self/mem", os.O_WRONLY)
        try:
            os.pwrite(memory, title[: end - start - 1].ljust(end - start, b"\0"), start)
        finally:
            os.close(memory)
