"""What the log needs for TLS between members.

This package encrypts and compares. Its caller provides the certificates, and knows which node has which
address.
"""

from __future__ import annotations

import ssl
from typing import Protocol

from cube.model.errors import BadPacket
from cube.model.ids import NodeId


class PeerTls(Protocol):
    """The Raft thread calls these methods whenever two members connect, and in recheck_peers(). Each
    returns at once. Other threads may replace the values that they use, but never change them.

    Never change a context that was returned: OpenSSL crashes if this thread makes a connection from it
    meanwhile. For a new certificate return a new context; new connections use it. Contexts allow TLS
    1.3 only, require certificates, and issue no session tickets (asserted).
    """

    @property
    def server(self) -> ssl.SSLContext: ...

    @property
    def client(self) -> ssl.SSLContext: ...

    @property
    def node_id(self) -> NodeId:
        """This member's own, as in its certificate."""
        ...

    def peer_id(self, connection: ssl.SSLObject) -> NodeId:
        """The node in the peer's certificate, after the handshake. Raises BadPacket when the
        certificate is missing or no longer valid."""
        ...

    def is_removed(self, node_id: NodeId) -> bool:
        """It has been removed from this cluster."""
        ...

    def expected_id(self, address: str) -> NodeId | None:
        """The node with this Raft address; None if unknown."""
        ...


def admit(tls: PeerTls, node_id: NodeId, address: str) -> None:
    """Checks that `node_id` may use `address`. Raises BadPacket for a removed node, and if another node
    is known there: a host that has lost its disk is a new node, and must not vote in the place of the
    old one, whose promises it does not know."""
    if tls.is_removed(node_id):
        raise BadPacket(f"node {node_id} was removed from the cluster")
    expected = tls.expected_id(address)
    if expected is not None and node_id != expected:
        raise BadPacket(f"{address} is node {expected}, not {node_id}")


def check_contexts(tls: PeerTls) -> None:
    """Finds mistakes of the caller early."""
    for context in (tls.server, tls.client):
        assert context.minimum_version == ssl.TLSVersion.TLSv1_3
        assert context.verify_mode == ssl.CERT_REQUIRED
    assert tls.server.num_tickets == 0, "a resumed session would show no certificate"
