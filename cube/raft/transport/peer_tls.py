"""The interface through which Raft members obtain TLS credentials and verify each other.

This package encrypts traffic and compares identities. The caller provides the certificates and
knows which node has which address.
"""

import ssl
from typing import Protocol

from cube.model.errors import BadPacket
from cube.model.ids import NodeId


class PeerTls(Protocol):
    """A provider of TLS contexts and peer identities for the Raft transport.

    These methods must not block, because the Raft thread calls them whenever two members connect
    and after recheck_peers(). Other threads may replace the underlying values but must never
    mutate them.

    Never modify a context after returning it: OpenSSL crashes if the Raft thread creates a
    connection from the context at the same time. To change the certificate, return a new context,
    which new connections will use. Contexts must allow only TLS 1.3, require certificates and issue
    no session tickets. An assertion checks these settings.
    """

    @property
    def server(self) -> ssl.SSLContext: ...

    @property
    def client(self) -> ssl.SSLContext: ...

    @property
    def node_id(self) -> NodeId:
        """Return this member's node id, as stated in its certificate."""
        ...

    def peer_id(self, connection: ssl.SSLObject) -> NodeId:
        """Return the node id in the peer's certificate, after the handshake.

        Raise BadPacket if the certificate is missing or no longer valid.
        """
        ...

    def is_removed(self, node_id: NodeId) -> bool:
        """Return True if the node has been removed from this cluster."""
        ...

    def expected_id(self, address: str) -> NodeId | None:
        """Return the id of the node with this Raft address, or None if it is unknown."""
        ...


def admit(tls: PeerTls, node_id: NodeId, address: str) -> None:
    """Raise BadPacket if the node was removed or `address` belongs to another node.

    A host that has lost its disk is a new node. It must not vote in place of the old node, because
    it does not know the old node's earlier votes and acknowledgements.
    """
    if tls.is_removed(node_id):
        raise BadPacket(f"node {node_id} was removed from the cluster")
    expected = tls.expected_id(address)
    if expected is not None and node_id != expected:
        raise BadPacket(f"{address} is node {expected}, not {node_id}")


def check_contexts(tls: PeerTls) -> None:
    """Assert that the TLS contexts are configured correctly, to catch mistakes early."""
    for context in (tls.server, tls.client):
        assert context.minimum_version == ssl.TLSVersion.TLSv1_3
        assert context.verify_mode == ssl.CERT_REQUIRED
    assert tls.server.num_tickets == 0, "a resumed session would show no certificate"
