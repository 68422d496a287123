"""Collect the status of this node's drivers for its NodeFacts."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from cube.asyncutil.timeouts import within
from cube.model.launch import DriverInfo
from cube.ports.driver import Driver

REFRESH_MS = 10_000  # maximum delay before the scheduler learns that an engine is down
FIRST_PAUSE_MS = 50  # initial refresh interval; doubles up to REFRESH_MS

_log = logging.getLogger(__name__)


class DriverFacts:
    """A periodically refreshed view of the status of this node's drivers.

    `infos` maps each driver name to the driver's latest status. It is empty until the first refresh
    completes, at which point `known` is set.
    """

    def __init__(
        self,
        drivers: Mapping[str, Driver],
        adjust: Callable[[DriverInfo], DriverInfo] = lambda info: info,
    ) -> None:
        """Create the view. `adjust` may adjust the status that a driver reports."""
        self._drivers = drivers
        self._adjust = adjust
        self.infos: dict[str, DriverInfo] = {}
        self.known = asyncio.Event()
        self.outdated = asyncio.Event()  # set this to bring the next refresh forward

    async def refresh(self) -> bool:
        """Query all drivers concurrently, and return True if any status has changed."""
        names = sorted(self._drivers)
        answers = await asyncio.gather(*(self._drivers[name].fingerprint() for name in names))
        infos = dict(zip(names, map(self._adjust, answers), strict=True))
        for name, info in infos.items():
            before = self.infos.get(name)
            if before is None or before.healthy != info.healthy:
                _log.info("driver name=%s healthy=%s reason=%s", name, info.healthy, info.reason)
        is_changed = infos != self.infos
        self.infos = infos
        self.known.set()
        return is_changed

    async def run(
        self,
        on_change: Callable[[dict[str, DriverInfo]], Awaitable[None]],
        refresh_ms: int = REFRESH_MS,
    ) -> None:
        """Refresh the drivers' status periodically until cancelled.

        `on_change` is called after the first refresh and after each change. The first few refreshes
        are frequent, because the drivers are still being opened.
        """
        pause_ms = FIRST_PAUSE_MS
        while True:
            if await self.refresh():
                await on_change(self.infos)
            await within(pause_ms / 1000, self.outdated.wait())
            self.outdated.clear()
            pause_ms = min(pause_ms * 2, refresh_ms)
