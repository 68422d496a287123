"""One node's part of the cluster's trust: whom it believes, and the certificate that it shows."""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
from aiohttp import web

from cube.agent.runtime.fatal_errors import EXIT_FOREIGN_DATA, Ended
from cube.api.lookup import NodesAt
from cube.api.node_connector import NodeConnector
from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.state_feed import StateFeed
from cube.config import Config
from cube.host import entropy
from cube.host.file_disk import FileDisk
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.security.rotation import NO_KEY_FACTS, NodeKeyFacts
from cube.model.security.trust import (
    CertificateIdentity,
    NodeCertificate,
    NodeRole,
    key_id,
)
from cube.statemachine.handlers.rotation import objection
from cube.trust.adapters.authority import (
    X509Certificates,
    certificate_facts,
    is_for,
    is_issued_by,
    read_node_certificate,
)
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.adapters.tls import CERTIFICATE, NodeTls
from cube.trust.admission import Admission, Consensus
from cube.trust.joining.certificates import (
    CA,
    KEY,
    NAMES_MAX,
    EnrolDesk,
    Renewal,
)
from cube.trust.joining.keyring import Keyring
from cube.trust.joining.token_issuer import KeyringTokenIssuer

MEANWHILE_CERTIFICATE, MEANWHILE_KEY = "meanwhile.crt", "meanwhile.key"
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?|[0-9A-Fa-f:.]+")


class NodeTrust:
    """Keys and certificates of this node's data directory, and what is done with them."""

    def __init__(
        self,
        config: Config,
        disk: FileDisk,
        keyring: Keyring,
        node_id: NodeId,
        clock: ClusterClock,
        cluster: Consensus,
    ) -> None:
        self.is_insecure = config.insecure
        self._config = config
        self._disk = disk
        self._keyring = keyring
        self._node_id = node_id
        self._clock = clock
        self._state = state = cluster.state
        self._nodes_at = NodesAt(state)
        self.certificates = X509Certificates()
        self.tls = NodeTls(Path(config.node.data_dir), objection=self._objection)
        self.tokens = KeyringTokenIssuer(
            state, keyring, self.certificates, seal_envelope, entropy.secret
        )
        self.desk = EnrolDesk(
            state,
            keyring,
            self.certificates,
            open_envelope,
            clock,
            None if config.insecure else Admission(cluster, f"node:{node_id}", clock),
        )

    # Names

    @property
    def names(self) -> tuple[str, ...]:
        return host_names(self._config)

    # What the API shows

    @property
    def has_certificate(self) -> bool:
        return self._disk.read(CERTIFICATE) is not None

    def show_meanwhile(self) -> None:
        """The API can listen: with the node's certificate, or, before it has one, with another that
        proves nothing. Raises Unavailable."""
        if self.is_insecure:
            return
        if self.has_certificate:
            self.tls.open(self.cluster_id())
            return
        key = self.certificates.make_key()
        made = self.certificates.make_ca(ClusterId("none yet"), key, self._clock.now_ms())
        self._disk.replace(MEANWHILE_KEY, key.encode())
        self._disk.replace(MEANWHILE_CERTIFICATE, made.encode())
        self.tls.show_meanwhile(MEANWHILE_CERTIFICATE, MEANWHILE_KEY)

    def open(self) -> ClusterId:
        """TLS works in both directions, in the cluster that this is. Raises Unavailable, BadPacket."""
        cluster_id = self.cluster_id()
        self.tls.open(cluster_id)
        for name in (MEANWHILE_KEY, MEANWHILE_CERTIFICATE):
            self._disk.delete(name)
        return cluster_id

    def cluster_id(self) -> ClusterId:
        return self.certificate().cluster_id

    def certificate(self) -> NodeCertificate:
        """This node's. Raises Unavailable, BadPacket."""
        data = self._disk.read(CERTIFICATE)
        if data is None:
            raise Unavailable(
                f"this data directory belongs to a cluster and has no {CERTIFICATE}; put the file "
                "back, or start with an empty data directory as a new node"
            )
        return read_node_certificate(data.decode("ascii", "replace"))

    def node_of(self, request: web.BaseRequest) -> CertificateIdentity | None:
        """See cube.api.security.auth.Access."""
        shown = request.get_extra_info("ssl_object")
        if shown is None or not shown.getpeercert():
            return None
        return self.tls.peer(shown)

    def connector(self, connections_max: int) -> NodeConnector:
        """Connections on which the node answers that is registered at the address."""
        return NodeConnector(self.tls.client, self.tls.peer, self._nodes_at, limit=connections_max)

    def _objection(self, node_id: NodeId, key: str, shown: bytes) -> str:
        """See NodeTls. On any thread."""
        is_issuer = partial(is_issued_by, shown)
        try:
            return objection(self._state(), node_id, key, is_issuer, self.trusted_cas)
        except Unavailable as error:
            return str(error)

    # What Raft asks (cube.raft.transport.peer_tls.PeerTls), on its own thread

    @property
    def server(self) -> ssl.SSLContext:
        return self.tls.raft_server

    @property
    def client(self) -> ssl.SSLContext:
        return self.tls.raft_client

    @property
    def node_id(self) -> NodeId:
        return self._node_id

    def peer_id(self, connection: ssl.SSLObject) -> NodeId:
        return self.tls.peer(connection).node_id

    def is_removed(self, node_id: NodeId) -> bool:
        return self._state().trust.is_removed(node_id)

    def expected_id(self, address: str) -> NodeId | None:
        nodes = self._state().nodes.values()
        return next((node.id for node in nodes if node.facts.member == address), None)

    def ca_fingerprint(self) -> str:
        """Of this node's cluster; empty before it has one."""
        ca_pem = self._disk.read(CA)
        if ca_pem is None:
            return ""
        return self.certificates.fingerprint(ca_pem.decode("ascii", "replace"))

    # Afterwards

    async def watch_trust(self, feed: StateFeed, on_change: Callable[[], None]) -> None:
        """For ever: `on_change` is called when somebody may not be let in any more: after nodes were
        removed from the cluster, or its CA was replaced."""
        index, seen = -1, feed.state.trust
        while True:
            state = await feed.changed(index)
            index = state.index
            if state.trust is not seen:
                seen = state.trust
                on_change()

    def renewal(self) -> Renewal:
        return Renewal(
            self._clock,
            self.certificate,
            self.certify,
            lambda: is_for(self._own_certificate(), self.names),
            lambda: self._clock.is_sure,
        )

    def certify(self) -> None:
        """Every node can sign: this one signs for itself, and keeps its key. Raises Unavailable."""
        key = self._disk.read(KEY)
        if key is None:
            raise Unavailable(f"there is no {KEY} in the data directory")
        identity = CertificateIdentity(self.cluster_id(), NodeRole.NODE, self._node_id)
        request = self.certificates.make_request(key.decode("ascii", "replace"))
        answer = self.desk.renew(identity, request, self.names)
        if not isinstance(answer, str):
            raise Unavailable(answer.message)
        self._disk.replace(CERTIFICATE, answer.encode())
        self.tls.renew()

    # trust.ca_rotation.NodeFiles

    def trusted_cas(self) -> tuple[str, ...]:
        data = self._disk.read(CA) or b""
        return tuple(f"{pem}\n" for pem in _CERTIFICATE.findall(data.decode("ascii", "replace")))

    def trust_cas(self, certificate_pems: tuple[str, ...]) -> None:
        self._disk.replace(CA, "".join(certificate_pems).encode())
        self.tls.renew()

    def is_certified_by(self, ca_certificate_pem: str) -> bool:
        return certificate_facts(self._own_certificate(), (ca_certificate_pem,)).ca != ""

    def key_facts(self) -> NodeKeyFacts:
        """What the cluster is told of this node's keys."""
        try:
            facts = certificate_facts(self._own_certificate(), self.trusted_cas())
        except (Unavailable, BadPacket):
            return NO_KEY_FACTS  # then nobody can tell the cluster anything, either
        keys = self._keyring.known.cluster_keys
        return msgspec.structs.replace(facts, cluster_keys=tuple(map(key_id, keys)))

    def _own_certificate(self) -> str:
        return (self._disk.read(CERTIFICATE) or b"").decode("ascii", "replace")


def host_names(config: Config) -> tuple[str, ...]:
    """The hosts at which HTTPS clients find this node."""
    bind = config.bind
    own = [bind.advertise or bind.address, bind.address, "127.0.0.1", "localhost"]
    own += [config.node.name, socket.gethostname(), "::1"]
    valid = [name for name in own if _NAME.fullmatch(name) and name not in ("0.0.0.0", "::")]
    return tuple(dict.fromkeys(valid))[:NAMES_MAX]


def check_cluster(found: ClusterId, wanted: str) -> None:
    """Raises Ended: the files of two data directories are mixed."""
    if found != wanted:
        raise Ended(
            "the data directory has files of two clusters",
            f"{CERTIFICATE} is of cluster {found}, node.json of {wanted}",
            "put back the files of one; or start with an empty data directory as a new node",
            EXIT_FOREIGN_DATA,
        )
