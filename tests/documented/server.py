"""A fork server that runs the CLI for test shells without starting an interpreter each time.

The server imports everything once and forks for each command. The `cube` function in preamble.sh is
its client.

    python -m tests.documented.server FIFO

Each line written to FIFO names a request file. The file holds these NUL-terminated fields: the
reply FIFO, a pid, the argument count, the arguments and the environment. The command uses the open
files and working directory of the process with that pid. The reply is the child's pid, followed by
its exit code.
"""

import contextlib
import gc
import os
import signal
import sys
import traceback
from pathlib import Path

from cube.cli import root
from cube.cli.usage import tree
from cube.client import client  # noqa: F401 - every command needs it

# the shell keeps copies of stdin, stdout and stderr in three descriptors, starting at this one
FIRST_STDIO_FD = 7


def serve(fifo: Path) -> None:
    tree(root.make_root())  # Building the command tree imports the module of every command.
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with os.fdopen(os.open(fifo, os.O_RDWR)) as requests:
        for line in requests:
            if os.fork() == 0:
                _run(Path(line.rstrip("\n")).read_bytes().decode().split("\0")[:-1])


def _run(request: list[str]) -> None:
    reply, pid, count, *rest = request
    arguments, environment = rest[: int(count)], rest[int(count) :]
    with open(reply, "w", buffering=1) as reply_pipe:
        reply_pipe.write(f"{os.getpid()}\n")
        os.chdir(f"/proc/{pid}/cwd")
        for number, flags in enumerate(
            (os.O_RDONLY, os.O_WRONLY | os.O_APPEND, os.O_WRONLY | os.O_APPEND)
        ):
            file = os.open(f"/proc/{pid}/fd/{FIRST_STDIO_FD + number}", flags)
            os.dup2(file, number)
            os.close(file)
        # Open new streams, because the inherited ones may have been set up for regular files and
        # would try to seek on a pipe.
        sys.stdin = os.fdopen(0, closefd=False)
        sys.stdout, sys.stderr = (os.fdopen(item, "w", 1, closefd=False) for item in (1, 2))
        os.environ.clear()
        for item in environment:
            name, _, value = item.partition("=")
            os.environ[name] = value
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        sys.argv = ["cube", *arguments]
        code = 1
        try:
            code = root.run(arguments)
        except BaseException:  # noqa: BLE001 - print it, as the interpreter would
            traceback.print_exc()
        finally:
            with contextlib.suppress(OSError):  # The client may have stopped waiting.
                sys.stdout.flush()
                reply_pipe.write(f"{code}\n")
            os._exit(code)


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
