"""Watch whether the proxy can connect to a task. See cube.model.closed_ports.

The kernel's list of listeners usually shows that it can, without a connection that the task would
log. Otherwise a connection decides, because a sandbox or a redirection hides the listener.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container

from cube.model.closed_ports import ClosedPort
from cube.model.cluster import ClusterState
from cube.model.network.ingress import SiteName
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.prober import Prober
from cube.ports.traffic import TrafficWatcher
from cube.worker.core.inputs import SitePort
from cube.worker.core.local_task import LocalTask
from cube.worker.core.redirects import HOPS_MAX, all_sites, next_target, site_to_try
from cube.worker.core.site_ports import diagnose, is_covered, site_ports
from cube.worker.drains import meter_of

CONNECT_TIMEOUT_MS = 3_000  # as for the proxy
CLOSED_MS_MIN = 3_000  # a server may close its port for a moment, for example to reload
OPEN_PAUSE_MS = 5_000
CLOSED_PAUSE_MS_MIN = 100
CLOSED_PAUSE_MS_MAX = 1_000


async def watch_site_port(
    local: LocalTask,
    task: Task,
    driver: object,
    prober: Prober,
    clock: Clock,
    tell: Callable[[SitePort], None],
    state: ClusterState,
) -> None:
    """Tell the worker whenever the site's port of the running attempt opens or closes."""
    attempt = local.attempt
    address = local.site_address
    if not address or not isinstance(driver, TrafficWatcher):
        tell(SitePort(local.id, attempt, None))
        return
    port, outer_port = site_ports(local, task)
    told: ClosedPort | None = local.view.closed_port
    open_ms = clock.monotonic_ms()
    is_open = told is None
    meter = None
    untried = site_to_try(state, task, local.group)
    while True:
        meter = meter or await meter_of(local, driver)
        listeners = await meter.listeners() if meter else None
        if is_open:
            open_ms = clock.monotonic_ms()
        if listeners is None and told is None:
            is_open = True  # a task that cannot be examined stays in service
        elif is_covered(address, port, listeners or ()):
            is_open = True
        else:
            probed = await prober.tcp(address, outer_port, CONNECT_TIMEOUT_MS) if port else None
            is_open = probed is not None and probed.is_healthy is not False
        if is_open and untried:
            if await _is_redirecting(prober, address, outer_port, untried, all_sites(state)):
                told = ClosedPort(port, is_redirecting=True)
                tell(SitePort(local.id, attempt, told))
                await asyncio.sleep(OPEN_PAUSE_MS / 1000)
                continue
            untried = None
        closed_ms = clock.monotonic_ms() - open_ms
        if is_open or closed_ms >= CLOSED_MS_MIN:
            was_open = told is None or told.was_open
            found = None if is_open else diagnose(port, listeners or (), was_open=was_open)
            if found != told:
                told = found
                tell(SitePort(local.id, attempt, found))
        pause_ms = min(max(closed_ms // 20, CLOSED_PAUSE_MS_MIN), CLOSED_PAUSE_MS_MAX)
        await asyncio.sleep((OPEN_PAUSE_MS if is_open else pause_ms) / 1000)


async def _is_redirecting(
    prober: Prober, address: str, port: int, site: SiteName, sites: Container[SiteName]
) -> bool:
    """Return True if the site's front page leads back to a page that has been requested."""
    seen: list[str] = []
    target = f"{site.path}/"
    while target and target not in seen and len(seen) < HOPS_MAX:
        seen.append(target)
        location = await prober.redirect(address, port, site.host, target, CONNECT_TIMEOUT_MS)
        target = next_target(site, sites, target, location)
    return target in seen
