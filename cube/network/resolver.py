"""Names for this node's tasks, and for those of nodes whose agent is away."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.network.addressing import gateway
from cube.network.core.dns_interface import NameServer
from cube.network.core.names import Forward, NameTable, answer, failed
from cube.network.core.values import NodeNetwork
from cube.network.network_loop import NetworkLoop

UPSTREAMS_MAX = 3  # as every resolver: the third is the last that is tried
RETRY_S = 5.0  # the port may be another program's for a while

_log = logging.getLogger(__name__)


class Resolver:
    """Answers at the gateway's address from the newest plan, and asks upstream for everything else."""

    def __init__(
        self,
        loop: NetworkLoop,
        server: NameServer,
        state: Callable[[], ClusterState],
        upstreams: tuple[str, ...],
    ) -> None:
        """`upstreams`: whom to ask; none: whom the host asks."""
        self._loop = loop
        self._server = server
        self._state = state
        self._upstreams = upstreams
        self._table: tuple[NodeNetwork, NameTable] | None = None
        self.obstacle = ""  # why nobody is answered here

    async def run(self) -> None:
        """Listens wherever the network has its gateway now."""
        real: NodeNetwork | None = None
        address = ""
        try:
            while True:
                wanted = "" if real is None else gateway(real.range, real.number)
                if wanted != address and not await self._move(wanted):
                    await asyncio.sleep(RETRY_S)
                    real = self._loop.real
                    continue
                address = wanted
                real = await self._loop.changed(real)
        finally:
            await self._server.close()

    async def _move(self, address: str) -> bool:
        if not address:
            await self._server.close()
            return True
        try:
            await self._server.listen(address, self.answer)
        except Unavailable as error:
            if str(error) != self.obstacle:  # other nodes answer meanwhile
                _log.warning("names_not_answered cause=%s", error)
            self.obstacle = str(error)
            return False
        self.obstacle = ""
        _log.info("names_answered address=%s", address)
        return True

    async def answer(self, packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        """See cube.network.core.dns_interface.Answer."""
        network = self._loop.wanted
        if network is None:
            return None
        if self._table is None or self._table[0] is not network:
            before = None if self._table is None else self._table[1]
            self._table = (network, NameTable(network, before))
        found = answer(packet, client, self._table[1], is_tcp=is_tcp)
        if not isinstance(found, Forward):
            return found
        for server in self._upstreams_of(network, client)[:UPSTREAMS_MAX]:
            try:
                return await self._server.ask(server, packet, is_tcp=is_tcp)
            except Unavailable as error:
                _log.debug("upstream_failed cause=%s", error)
        return failed(packet)

    def _upstreams_of(self, network: NodeNetwork, client: str) -> tuple[str, ...]:
        """`docker.dns` of a group counts before the node's."""
        task = network.clients.get(client)
        job = None if task is None else self._state().jobs.get(task.job_id)
        group = None if job is None or task is None else job.spec.groups.get(task.group)
        own = () if group is None else group.docker.dns
        return own or self._upstreams or self._server.upstreams()
