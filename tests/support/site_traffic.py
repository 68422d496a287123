"""A node's real request log in a directory, fed with lines like those that Caddy writes."""

import json
from pathlib import Path

from cube.model.ids import NodeId
from cube.model.network.site_traffic import SiteRequest
from cube.ports.clock import Clock
from cube.ports.site_traffic import LogPosition
from cube.sites.adapters.request_files import RequestFiles
from cube.sites.adapters.request_spool import CaddySpool
from cube.sites.core.proxy_config import SitePlanner
from cube.sites.traffic_loop import TrafficLoop
from tests.fakes.served import Served
from tests.support.builders import Machine


def access_line(url: str, at_ms: int, *, method: str = "GET", **fields: object) -> bytes:
    """Return a line of the access log. `url` has no scheme."""
    host, _, path = url.partition("/")
    request = {"remote_ip": "192.0.2.7", "method": method, "host": host, "uri": f"/{path}"}
    line = {
        "level": "info",
        "ts": at_ms / 1000 + 0.0001,
        "logger": "http.log.access",
        "msg": "handled request",
        "request": request,
        "user_agent": "curl/8",
        "duration": 0,
        "size": 12,
        "status": 200,
    }
    return json.dumps(line | fields).encode() + b"\n"


class NodeTraffic:
    """The traffic loop of one node, which a test drives by hand."""

    def __init__(self, world: Machine, clock: Clock, data_dir: Path) -> None:
        self._world, self._clock, self._data_dir = world, clock, data_dir
        self.spool = data_dir / "proxy" / "admin" / "requests.log"
        self.spool.parent.mkdir(parents=True, exist_ok=True)
        self.loop = self.restart()

    def restart(self) -> TrafficLoop:
        """Replace the loop, as a restart of the agent does."""
        spool, store = CaddySpool(self._data_dir), RequestFiles(self._data_dir)
        self.loop = TrafficLoop(states=self._world, spool=spool, store=store, clock=self._clock)
        self.update_sites()
        return self.loop

    def update_sites(self) -> None:
        state = self._world.state
        self.loop.on_sites(state, SitePlanner(NodeId("")).plan(state))

    def write(self, *lines: bytes) -> None:
        with self.spool.open("ab") as file:
            file.writelines(lines)

    async def collect(self, *lines: bytes) -> None:
        """Log these lines, and then collect everything that is waiting."""
        if lines:
            self.write(*lines)
        while await self.loop.collect():
            pass

    def stored(self, job: str) -> list[SiteRequest]:
        found, position = [], LogPosition()
        while page := self.loop.log.read(self._world.state.job_names[job], position):
            found += page.requests
            position = page.end
        return found

    def counts(self) -> dict[str, int]:
        return {key.site: sum(tally.statuses) for key, tally in self.loop.totals().items()}


def attach_traffic(api: Served, data_dir: Path) -> NodeTraffic:
    """Give a node's API a request log for the sites that exist now."""
    traffic = NodeTraffic(api.world, api.clock, data_dir)
    api.shared.traffic = traffic.loop
    return traffic
