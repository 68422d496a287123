"""Connect to other nodes, verifying each peer's identity before any data is sent."""

import ssl
from collections.abc import Callable, Collection

import aiohttp
from aiohttp.connector import Connection
from aiohttp.tracing import Trace

from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.model.security.trust import CertificateIdentity


class WrongNode(aiohttp.ClientConnectionError):
    """Raised before sending anything if the peer is the wrong node or cannot prove its identity."""


class NodeConnector(aiohttp.TCPConnector):
    """A connector that checks each peer's certificate against the nodes registered at the peer's address.

    `peer` returns the identity in a connection's certificate, or raises BadPacket. `nodes_at`
    returns the nodes that may respond at `host:port`.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        peer: Callable[[ssl.SSLObject], CertificateIdentity],
        nodes_at: Callable[[str], Collection[NodeId]],
        *,
        limit: int,
    ) -> None:
        super().__init__(limit=limit, ssl=tls)
        self._peer = peer
        self._nodes_at = nodes_at

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Open a connection, and raise WrongNode if the peer is not the expected node."""
        connection = await super().connect(req, traces, timeout)
        try:
            self._check(connection, f"{req.url.host_subcomponent}:{req.url.port}")
        except BadPacket as error:
            connection.close()
            raise WrongNode(str(error)) from None
        return connection

    def _check(self, connection: Connection, address: str) -> None:
        ssl_object = (
            connection.transport.get_extra_info("ssl_object") if connection.transport else None
        )
        if ssl_object is None:
            raise BadPacket(f"{address} presented no certificate")
        node_id = self._peer(ssl_object).node_id
        if node_id not in self._nodes_at(address):
            raise BadPacket(f"node {node_id} responded at {address}, which is not its address")
