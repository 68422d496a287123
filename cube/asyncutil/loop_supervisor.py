"""Loops that may die of a bug without taking the node with them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

RESTART_S = 1.0  # after the first death; doubles up to
RESTART_MAX_S = 30.0
CALM_S = 60.0  # lived for longer than this: the next death counts as the first

_log = logging.getLogger(__name__)


class LoopSupervisor:
    """Knows which of an agent's loops keep dying: elsewhere all looks well."""

    def __init__(self) -> None:
        self._failing: dict[str, BaseException] = {}  # by loop, what it died of first

    @property
    def failing(self) -> str:
        """`leader loop: libopenblas.so: file too short`; empty: no loop has died twice in a row."""
        return "; ".join(f"{name} loop: {_said(cause)}" for name, cause in self._failing.items())

    @property
    def lacks_library(self) -> bool:
        """This node cannot do what another one may: a bug would follow the work."""
        return any(isinstance(cause, ImportError) for cause in self._failing.values())

    async def keep_running(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """`run()` for ever: when it raises, it is told at CRITICAL and begun anew after a pause.

        Only for loops that begin with a full pass over the state and keep nothing that a death could
        leave half done: the leader's. A job that the scheduler cannot digest must not end one leader
        after the other; every other loop's bug ends the process, and whatever started it starts it
        again.
        """
        pause_s = RESTART_S
        first: BaseException | None = None
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            calm = loop.call_later(CALM_S, self._failing.pop, name, None)
            try:
                await run()
            except Exception as error:  # noqa: BLE001 - a named boundary (DESIGN.md)
                if loop.time() - began_s > CALM_S:
                    pause_s, first = RESTART_S, None
                _log.critical("loop_died name=%s restart_in_s=%g", name, pause_s, exc_info=True)
                if first is None:
                    first = _root(error)
                else:
                    self._failing[name] = first
            else:
                return
            finally:
                calm.cancel()
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RESTART_MAX_S)


def _root(error: BaseException) -> BaseException:
    """What libraries wrap in a page of advice."""
    while error.__cause__ is not None:
        error = error.__cause__
    return error


def _said(cause: BaseException) -> str:
    """In a line, without the directories of a file."""
    words = " ".join(str(cause).split()) or type(cause).__name__
    return words.rpartition("/")[2] if isinstance(cause, ImportError) else words
