"""Keep a command from seeing the end of its input when the agent dies.

The kernel closes a dead agent's descriptors, and a command such as `psql --single-transaction` would
commit what it has read so far. A small process therefore shares the descriptor until the input is
complete. If the agent dies first, the process kills the command if it can. Otherwise, it keeps the
input open until the next agent has stopped the command.
"""

import os
import signal
import sys
import threading

from cube.model.errors import DriverFailed

# Descriptor 0 reaches its end when the agent dies, and descriptor 1 leads to the command. Output
# that arrives there is discarded, because an engine cannot stop a container whose reader is stuck.
_CODE = """
import os, select, sys
os.read(0, 1)
if group := int(sys.argv[2]):
    os.killpg(group, 9)
while select.select([1], [], []) and os.read(1, 65536):
    pass
"""


class InputGuard:
    """The process that guards one command's input."""

    def __init__(self, fd: int, process_group: int = 0) -> None:
        """Guard the socket or pipe `fd`. May raise DriverFailed."""
        try:
            lifeline, self._lifeline = os.pipe()
        except OSError as error:
            raise _failed(error) from None
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", "-c", _CODE, "cube-input", str(process_group)],
                {},
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, lifeline, 0),
                    (os.POSIX_SPAWN_DUP2, fd, 1),
                    # Let go of the agent's log. The single file's Python can only duplicate.
                    (os.POSIX_SPAWN_DUP2, lifeline, 2),
                ],
                setsid=True,
            )
        except OSError as error:
            os.close(self._lifeline)
            raise _failed(error) from None
        finally:
            os.close(lifeline)

    def release(self) -> None:
        """End the process, so that closing the descriptor ends the input. This is idempotent."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            os.close(self._lifeline)
            self._pid = 0

    def abandon(self) -> None:
        """Let the process act as if the agent had died, unless it was released."""
        if self._pid:
            os.close(self._lifeline)
            threading.Thread(target=os.waitpid, args=(self._pid, 0), daemon=True).start()
            self._pid = 0


def _failed(error: OSError) -> DriverFailed:
    return DriverFailed("start_failed", f"cannot start a process: {error.strerror}", transient=True)
