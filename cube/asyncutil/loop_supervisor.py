"""Restart background loops that crash, so that a bug in one loop does not stop the node."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

# delay before restarting a loop after its first crash; doubles after each further crash
RESTART_S = 1.0
RESTART_MAX_S = 30.0
STABLE_AFTER_S = 60.0  # a loop's crash history is reset once it has run for this long

_log = logging.getLogger(__name__)


class LoopSupervisor:
    """A supervisor that restarts crashed loops.

    It also tracks repeated crashes, which would otherwise go unnoticed.
    """

    def __init__(self) -> None:
        # maps each loop's name to the root cause of its first crash
        self._failing: dict[str, BaseException] = {}

    @property
    def failing(self) -> str:
        """Describe the loops that crashed twice in a row, or return "" if there are none.

        An example is `leader loop: libopenblas.so: file too short`.
        """
        return "; ".join(
            f"{name} loop: {_one_line(cause)}" for name, cause in self._failing.items()
        )

    @property
    def lacks_library(self) -> bool:
        """Return True if a loop keeps crashing because a library cannot be imported.

        In that case another node could take over. A bug, by contrast, would affect every node.
        """
        return any(isinstance(cause, ImportError) for cause in self._failing.values())

    def forget(self, name: str) -> None:
        """Stop reporting a loop that has ended or recovered."""
        self._failing.pop(name, None)

    async def keep_running(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """Call `run()`, and restart it after a pause whenever it raises. Crashes are logged as CRITICAL.

        Use this only for loops that start with a full pass over the state and leave no work half
        done. The leader's loop is one example: a job that crashes the scheduler must not take down
        one leader after another. A bug in any other kind of loop exits the process, and the service
        manager restarts the agent.
        """
        pause_s = RESTART_S
        first: BaseException | None = None
        loop = asyncio.get_running_loop()
        while True:
            started_s = loop.time()
            reset_timer = loop.call_later(STABLE_AFTER_S, self.forget, name)
            try:
                await run()
            except Exception as error:
                if loop.is_closed():
                    raise  # the garbage collector is closing this coroutine
                if loop.time() - started_s > STABLE_AFTER_S:
                    pause_s = RESTART_S
                    first = None
                _log.critical("loop_died name=%s restart_in_s=%g", name, pause_s, exc_info=True)
                if first is None:
                    first = _root_cause(error)
                else:
                    self._failing[name] = first
            else:
                return
            finally:
                reset_timer.cancel()
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RESTART_MAX_S)


def _root_cause(error: BaseException) -> BaseException:
    """Return an exception's root cause.

    Libraries often wrap the original exception in another one with a lengthy message.
    """
    while error.__cause__ is not None:
        error = error.__cause__
    return error


def _one_line(cause: BaseException) -> str:
    """Return an exception's message on one line, omitting directory names from import errors."""
    message = " ".join(str(cause).split()) or type(cause).__name__
    return message.rpartition("/")[2] if isinstance(cause, ImportError) else message
