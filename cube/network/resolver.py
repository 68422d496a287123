"""Serve DNS to this node's tasks, and to the tasks of nodes whose agent is down."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.ids import JobId
from cube.model.job import DriverName
from cube.model.network.addressing import gateway
from cube.model.parsing.addresses import is_node_loopback
from cube.model.security import privileges
from cube.model.security.apps import NameKind, owner_of
from cube.network.core import dns
from cube.network.core.dns_interface import NameServer
from cube.network.core.names import Forward, NameTable, answer, failed
from cube.network.core.values import NodeNetwork
from cube.network.network_loop import NetworkLoop
from cube.network.upstreams import Upstreams

RETRY_S = 5.0  # another program may hold the port for a while
REFUSED_MAX = 256  # the groups whose refused queries are remembered

_log = logging.getLogger(__name__)


class Resolver:
    """A DNS server on the gateway's address.

    It answers queries from the newest network plan or forwards them upstream.
    """

    def __init__(
        self,
        loop: NetworkLoop,
        server: NameServer,
        state: Callable[[], ClusterState],
        upstreams: tuple[str, ...],
    ) -> None:
        """Set up the resolver. If `upstreams` is empty, the host's name servers are used."""
        self._loop = loop
        self._server = server
        self._state = state
        self._upstreams = upstreams
        self._forwarder = Upstreams(server)
        self._table: tuple[NodeNetwork, NameTable] | None = None
        # why the resolver cannot listen for queries; empty if there is no problem
        self.obstacle = ""
        self._refused: deque[tuple[JobId, str]] = deque(maxlen=REFUSED_MAX)

    def refused_groups(self, job_id: JobId) -> set[str]:
        """Return the job's internal groups that have asked for a name outside the cluster."""
        return {group for id_, group in self._refused if id_ == job_id}

    async def run(self) -> None:
        """Listen on the gateway's address, and rebind whenever that address changes."""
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
            self._forwarder.close()
            await self._server.close()

    async def _move(self, address: str) -> bool:
        if not address:
            await self._server.close()
            return True
        try:
            await self._server.listen(address, self.answer)
        except Unavailable as error:
            if str(error) != self.obstacle:  # other nodes answer queries in the meantime
                _log.warning("names_not_answered cause=%s", error)
            self.obstacle = str(error)
            return False
        self.obstacle = ""
        _log.info("names_answered address=%s", address)
        return True

    async def answer(self, packet: bytes, client: str, is_tcp: bool) -> bytes | None:
        """Return the reply to a query. See cube.network.core.dns_interface.Answer."""
        network = self._loop.wanted
        if network is None:
            return None
        if self._table is None or self._table[0] is not network:
            before = None if self._table is None else self._table[1]
            self._table = (network, NameTable(network, before))
        reply = answer(packet, client, self._table[1], is_tcp=is_tcp)
        if not isinstance(reply, Forward):
            return reply
        table = self._table[1]
        task = network.clients.get(client)
        public = None
        # As in Docker, an internal task's queries stay here, since a name could carry data out.
        if task is None or not task.is_internal:
            servers = self._upstreams_of(network, table, client)
            job_id = "" if task is None else task.job_id
            public = await self._forwarder.ask(job_id, servers, packet, is_tcp=is_tcp)
        elif (task.job_id, task.group) not in self._refused:
            self._refused.append((task.job_id, task.group))
        if reply is Forward.UPSTREAM_FIRST and self._may_replace(public, packet, client, table):
            reply = answer(packet, client, table, is_tcp=is_tcp, is_public=False)
            if isinstance(reply, bytes):
                return reply
        return public or failed(packet)

    def _may_replace(
        self, public: bytes | None, packet: bytes, client: str, table: NameTable
    ) -> bool:
        """Return True if another job's name may be used instead of the upstream's reply.

        Without a reply, the name may be public. It is then used only within one application, so
        that an outage does not let one application pose as a public host to another.
        """
        if public is not None:
            return dns.code_of(public) == dns.Code.NO_SUCH_NAME
        apps = self._state().apps
        jobs = table.jobs_involved(packet, client)
        return len({owner_of(apps, NameKind.JOB.of(job)) for job in jobs}) == 1

    def _upstreams_of(self, network: NodeNetwork, table: NameTable, client: str) -> tuple[str, ...]:
        """Return the upstream DNS servers to use for this client.

        A group's `docker.dns` setting overrides the node's servers.
        """
        task = network.clients.get(client)
        job = None if task is None else self._state().jobs.get(task.job_id)
        group = None if job is None or task is None else job.spec.groups.get(task.group)
        chosen = () if group is None else group.docker.dns
        group_servers = tuple(
            server
            for server in chosen
            if table.may_forward(client, server)
            or (is_node_loopback(server) and job and self._may_use_host(job.name))
        )
        return group_servers or self._upstreams or self._server.upstreams()

    def _may_use_host(self, job: str) -> bool:
        """Return True if the job could reach the host's loopback addresses anyway."""
        state = self._state()
        node = state.nodes.get(self._loop.node_id)
        docker = None if node is None else node.facts.drivers.get(DriverName.DOCKER)
        allowed = "" if docker is None else docker.attributes.get(privileges.ALLOW, "")
        is_in_app = owner_of(state.apps, NameKind.JOB.of(job))
        return not is_in_app and not privileges.missing_privileges(("host_network",), allowed)
