"""Watch whether the proxy can connect to a task. See cube.model.closed_ports.

The kernel's list of listeners usually shows that it can, without a connection that the task would
log. Otherwise a connection decides, because a sandbox or a redirection hides the listener.
"""

import asyncio
from collections.abc import Callable

from cube.model.closed_ports import ClosedPort
from cube.model.cluster import ClusterState
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.prober import Prober
from cube.ports.traffic import TrafficWatcher
from cube.worker.core.inputs import SitePort
from cube.worker.core.local_task import LocalTask
from cube.worker.core.redirects import HOPS_MAX, Routes, follow, routes_to_try
from cube.worker.core.site_ports import diagnose, is_covered, site_ports, visited_ports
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
    port, _ = site_ports(local, task)
    told: ClosedPort | None = local.view.closed_port
    open_ms = clock.monotonic_ms()
    is_open = told is None
    meter = None
    ports = visited_ports(local, task)
    # A team's own proxy may open its second port only once it has a certificate.
    sufficient = set(ports.values()) if local.group.own_sites else {port}
    untried = routes_to_try(state, task, local.group, ports)
    while True:
        meter = meter or await meter_of(local, driver)
        listeners = await meter.listeners() if meter else None
        if is_open:
            open_ms = clock.monotonic_ms()
        if listeners is None and told is None:
            is_open = True  # a task that cannot be examined stays in service
        elif any(is_covered(address, one, listeners or ()) for one in sufficient):
            is_open = True
        else:
            probes = [
                await prober.tcp(address, one, CONNECT_TIMEOUT_MS)
                for one in sorted(set(ports.values()))
                if port
            ]
            is_open = any(probed.is_healthy is not False for probed in probes)
        if is_open and untried:
            pages = untried.front_pages()
            if any([await _is_redirecting(prober, address, untried, url) for url in pages]):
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


async def _is_redirecting(prober: Prober, address: str, routes: Routes, url: str) -> bool:
    """Return True if a browser would give up following the task's redirects from `url`."""
    cookies: dict[str, str] = {}
    for _ in range(HOPS_MAX):
        visit = routes.visit(url, cookies)
        redirect = await prober.redirect(address, visit, CONNECT_TIMEOUT_MS) if visit else None
        if redirect is None:
            return False
        url, cookies = follow(url, cookies, redirect)
    return True
