"""Manage a node's own certificate and decide which peers it trusts."""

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
from cube.model.cluster import nodes_by_member
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.security.rotation import NO_KEY_FACTS, NodeKeyFacts
from cube.model.security.trust import (
    CertificateIdentity,
    NodeCertificate,
    NodeRole,
    key_id,
)
from cube.statemachine.handlers.rotation import rejection_reason
from cube.trust.adapters.authority import (
    X509Certificates,
    certificate_facts,
    covers_hosts,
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
    EnrolmentService,
    Renewal,
)
from cube.trust.joining.keyring import Keyring
from cube.trust.joining.token_issuer import KeyringTokenIssuer

TEMPORARY_CERTIFICATE = "meanwhile.crt"
TEMPORARY_KEY = "meanwhile.key"
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?|[0-9A-Fa-f:.]+")


class NodeTrust:
    """The keys and certificates in this node's data directory, and the operations that use them."""

    def __init__(
        self,
        *,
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
        self.tls = NodeTls(Path(config.node.data_dir), rejection_reason=self._rejection_reason)
        self.tokens = KeyringTokenIssuer(
            state=state,
            keyring=keyring,
            certificates=self.certificates,
            seal_envelope=seal_envelope,
            random_bytes=entropy.secret,
        )
        self.enrolment = EnrolmentService(
            state=state,
            keyring=keyring,
            certificates=self.certificates,
            open_envelope=open_envelope,
            clock=clock,
            admission=None if config.insecure else Admission(cluster, f"node:{node_id}", clock),
        )

    # Host names

    @property
    def names(self) -> tuple[str, ...]:
        return host_names(self._config)

    # The API's certificate

    @property
    def has_certificate(self) -> bool:
        return self._disk.read(CERTIFICATE) is not None

    def use_temporary_certificate(self) -> None:
        """Load a certificate so that the API can start listening. May raise Unavailable.

        A node that has no certificate yet uses a temporary self-signed one.
        """
        if self.is_insecure:
            return
        if self.has_certificate:
            self.tls.open(self.cluster_id())
            return
        key = self.certificates.make_key()
        certificate = self.certificates.make_ca(ClusterId("none yet"), key, self._clock.now_ms())
        self._disk.replace(TEMPORARY_KEY, key.encode())
        self._disk.replace(TEMPORARY_CERTIFICATE, certificate.encode())
        self.tls.use_temporary_certificate(TEMPORARY_CERTIFICATE, TEMPORARY_KEY)

    def open(self) -> ClusterId:
        """Enable mutual TLS and return the cluster's id. May raise Unavailable or BadPacket."""
        cluster_id = self.cluster_id()
        self.tls.open(cluster_id)
        for name in (TEMPORARY_KEY, TEMPORARY_CERTIFICATE):
            self._disk.delete(name)
        return cluster_id

    def cluster_id(self) -> ClusterId:
        return self.certificate().cluster_id

    def certificate(self) -> NodeCertificate:
        """Read this node's certificate. Raise Unavailable if it is missing, or BadPacket if damaged."""
        data = self._disk.read(CERTIFICATE)
        if data is None:
            raise Unavailable(
                f"this data directory belongs to a cluster, but {CERTIFICATE} is missing; restore "
                "the file, or start as a new node with an empty data directory"
            )
        return read_node_certificate(data.decode("ascii", "replace"))

    def node_of(self, request: web.BaseRequest) -> CertificateIdentity | None:
        """Return the identity in the client's certificate, or None. See cube.api.security.auth.Access."""
        ssl_object = request.get_extra_info("ssl_object")
        if ssl_object is None or not ssl_object.getpeercert():
            return None
        return self.tls.peer(ssl_object)

    def connector(self, connections_max: int) -> NodeConnector:
        """Return a connector that checks each peer against the node registered at the peer's address."""
        return NodeConnector(self.tls.client, self.tls.peer, self._nodes_at, limit=connections_max)

    def _rejection_reason(self, node_id: NodeId, key: str, shown: bytes) -> str:
        """Return the reason to reject a peer's certificate, or "" if it is acceptable.

        NodeTls may call this from any thread.
        """
        is_issuer = partial(is_issued_by, shown)
        try:
            return rejection_reason(self._state(), node_id, key, is_issuer, self.trusted_cas)
        except Unavailable as error:
            return str(error)

    # Implementation of cube.raft.transport.peer_tls.PeerTls, called on the Raft thread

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
        nodes = nodes_by_member(self._state().nodes).get(address)
        return nodes[0].id if nodes else None

    def ca_fingerprint(self) -> str:
        """Return the fingerprint of the cluster's CA, or "" if this node has no cluster yet."""
        ca_pem = self._disk.read(CA)
        if ca_pem is None:
            return ""
        return self.certificates.fingerprint(ca_pem.decode("ascii", "replace"))

    # Maintenance after joining

    async def watch_trust(self, feed: StateFeed, on_change: Callable[[], None]) -> None:
        """Call `on_change` whenever the cluster's trust data changes, until cancelled.

        Connected peers may lose access after a node is removed or the CA is replaced.
        """
        index = -1
        last_trust = feed.state.trust
        while True:
            state = await feed.changed(index)
            index = state.index
            if state.trust is not last_trust:
                last_trust = state.trust
                on_change()

    def renewal(self) -> Renewal:
        return Renewal(
            clock=self._clock,
            present=self.certificate,
            renew=self.certify,
            fits=lambda: covers_hosts(self._own_certificate(), self.names),
            is_synced=lambda: self._clock.is_synced,
        )

    def certify(self) -> None:
        """Renew this node's certificate for its existing key. May raise Unavailable.

        Every node has the CA's key, so the node signs its own certificate.
        """
        key = self._disk.read(KEY)
        if key is None:
            raise Unavailable(f"{KEY} is missing from the data directory")
        identity = CertificateIdentity(self.cluster_id(), NodeRole.NODE, self._node_id)
        request = self.certificates.make_request(key.decode("ascii", "replace"))
        answer = self.enrolment.renew(identity, request, self.names)
        if not isinstance(answer, str):
            raise Unavailable(answer.message)
        self._disk.replace(CERTIFICATE, answer.encode())
        self.tls.renew()

    # Implementation of trust.ca_rotation.NodeFiles

    def trusted_cas(self) -> tuple[str, ...]:
        data = self._disk.read(CA) or b""
        return tuple(f"{pem}\n" for pem in _CERTIFICATE.findall(data.decode("ascii", "replace")))

    def trust_cas(self, certificate_pems: tuple[str, ...]) -> None:
        self._disk.replace(CA, "".join(certificate_pems).encode())
        self.tls.renew()

    def is_certified_by(self, ca_certificate_pem: str) -> bool:
        return certificate_facts(self._own_certificate(), (ca_certificate_pem,)).ca != ""

    def key_facts(self) -> NodeKeyFacts:
        """Return the information about this node's keys that is reported to the cluster."""
        try:
            facts = certificate_facts(self._own_certificate(), self.trusted_cas())
        except Unavailable, BadPacket:
            # without a valid certificate, the node cannot reach the cluster anyway
            return NO_KEY_FACTS
        keys = self._keyring.known.cluster_keys
        return msgspec.structs.replace(facts, cluster_keys=tuple(map(key_id, keys)))

    def _own_certificate(self) -> str:
        return (self._disk.read(CERTIFICATE) or b"").decode("ascii", "replace")


def host_names(config: Config) -> tuple[str, ...]:
    """Return the host names and addresses at which HTTPS clients can reach this node."""
    bind = config.bind
    own = [bind.advertise or bind.address, bind.public, config.local_address, bind.address]
    own += ["127.0.0.1", "localhost", config.node.name, socket.gethostname(), "::1"]
    valid = [name for name in own if _NAME.fullmatch(name) and name not in ("0.0.0.0", "::")]
    return tuple(dict.fromkeys(valid))[:NAMES_MAX]


def check_cluster(found: ClusterId, wanted: str) -> None:
    """Raise Ended if the data directory mixes files from two different clusters."""
    if found != wanted:
        raise Ended(
            "the data directory contains files from two clusters",
            f"{CERTIFICATE} belongs to cluster {found}, but node.json belongs to {wanted}",
            "restore the files of one cluster, or start as a new node with an empty data directory",
            EXIT_FOREIGN_DATA,
        )
