"""TLS identities for Raft members in tests, issued by a test CA."""

import ssl
from pathlib import Path

from cube.model.ids import ClusterId, NodeId
from cube.trust.adapters.tls import NodeTls
from tests.support.trust.node_tls import Authority

__all__ = ["Authority", "MemberTls", "Roster"]


class Roster:
    """A record of the members' node ids and of the removed nodes.

    A real agent reads this information from the cluster state.
    """

    def __init__(self) -> None:
        self.ids: dict[str, NodeId] = {}
        self.removed: set[NodeId] = set()


class MemberTls:
    """A PeerTls implementation for one test member."""

    def __init__(self, directory: Path, authority: Authority, name: str, roster: Roster) -> None:
        self.node = NodeTls(authority.node(directory, name), ClusterId(authority.cluster))
        self.node_id = NodeId(name)
        self.roster = roster

    @property
    def server(self) -> ssl.SSLContext:
        return self.node.raft_server

    @property
    def client(self) -> ssl.SSLContext:
        return self.node.raft_client

    def peer_id(self, connection: ssl.SSLObject) -> NodeId:
        return self.node.peer(connection).node_id

    def is_removed(self, node_id: NodeId) -> bool:
        return node_id in self.roster.removed

    def expected_id(self, address: str) -> NodeId | None:
        return self.roster.ids.get(address)
