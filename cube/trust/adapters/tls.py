"""Mutual TLS 1.3 between nodes, which are identified by certificates from the cluster's CA.

Python's ssl module can only load keys from files, so the keys are stored in the node's data
directory with mode 0600. After renew(), new connections use the new certificate and open
connections are unaffected.
"""

import ssl
from collections.abc import Callable
from pathlib import Path

from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.paths import CA_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE
from cube.model.security.trust import CertificateIdentity
from cube.tls import new_context, unauthenticated_context
from cube.trust.adapters.authority import read_peer

# file names in the node's data directory
CERTIFICATE = NODE_CERTIFICATE_FILE
KEY = NODE_KEY_FILE
CA = CA_FILE


class DelegatingContext(ssl.SSLContext):
    """A long-lived TLS context that delegates each new connection to the context in `now`.

    Contexts are replaced instead of modified. A context cannot drop a CA, and OpenSSL crashes if a
    context changes while another thread creates a connection from it.
    """

    now: ssl.SSLContext

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return self.now.wrap_bio(incoming, outgoing, server_side, server_hostname, session)


# Takes a peer's node id, public key hash and DER certificate. Returns why the peer is rejected, or
# an empty string if it is accepted.
RejectionCheck = Callable[[NodeId, str, bytes], str]


class NodeTls:
    """A node's TLS contexts, which last for the life of the process.

    The contexts are created at startup, but they work only after the node has obtained a
    certificate.
    """

    def __init__(
        self,
        directory: Path,
        cluster_id: ClusterId | None = None,
        rejection_reason: RejectionCheck = lambda _id, _key, _der: "",
    ) -> None:
        """Create the contexts, and call open() if `cluster_id` is given."""
        self._directory = directory
        self._cluster_id = cluster_id
        self._rejection_reason = rejection_reason
        self.server = _delegating_context(
            ssl.PROTOCOL_TLS_SERVER, _context(ssl.PROTOCOL_TLS_SERVER)
        )
        self.client = _delegating_context(
            ssl.PROTOCOL_TLS_CLIENT, _context(ssl.PROTOCOL_TLS_CLIENT)
        )
        self.api_server = _delegating_context(ssl.PROTOCOL_TLS_SERVER, _api_context())
        if cluster_id is not None:
            self.open(cluster_id)

    @property
    def raft_server(self) -> ssl.SSLContext:
        """Return the current server context for Raft connections."""
        return self.server.now

    @property
    def raft_client(self) -> ssl.SSLContext:
        return self.client.now

    def use_temporary_certificate(self, certificate: str, key: str) -> None:
        """Serve the API with a temporary certificate from these files until open() is called.

        The certificate proves nothing, but clients that skip verification can connect and learn why
        the node is not ready. Raise Unavailable if the files cannot be used.
        """
        context = _api_context()
        try:
            context.load_cert_chain(self._directory / certificate, self._directory / key)
        except (OSError, ssl.SSLError) as error:
            raise Unavailable(f"cannot use {self._directory / certificate}: {error}") from error
        self.api_server.now = context

    def open(self, cluster_id: ClusterId | None) -> None:
        """Start presenting the node's own certificate and verifying those of its peers.

        `cluster_id` is None while the node has not yet learned which cluster the CA belongs to.
        Raise Unavailable if the files are missing or do not match.
        """
        self._cluster_id = cluster_id
        self.renew()

    def renew(self) -> None:
        """Reload the node's certificate and the trusted CAs from disk, for new connections.

        CAs that are no longer in the file are not trusted. Raise Unavailable if the files cannot be
        used.
        """
        server, client = _context(ssl.PROTOCOL_TLS_SERVER), _context(ssl.PROTOCOL_TLS_CLIENT)
        api_server = _api_context()
        for context in (server, client, api_server):
            try:
                context.load_verify_locations(cafile=self._directory / CA)
            except (OSError, ssl.SSLError) as error:
                raise Unavailable(f"cannot use {self._directory / CA}: {error}") from error
            try:
                context.load_cert_chain(self._directory / CERTIFICATE, self._directory / KEY)
            except (OSError, ssl.SSLError) as error:
                raise Unavailable(f"cannot use {self._directory / CERTIFICATE}: {error}") from error
        self.server.now = server
        self.client.now = client
        self.api_server.now = api_server

    def peer(self, connection: ssl.SSLObject | ssl.SSLSocket) -> CertificateIdentity:
        """Return the identity in the peer's verified certificate.

        Raise BadPacket if the peer has no certificate, belongs to another cluster or is not the
        node it claims to be. A later call may reject a peer that was accepted before.
        """
        if self._cluster_id is None:
            raise BadPacket("this node has not joined a cluster yet")
        # Call getpeercert() without binary_form first, because only that form returns an empty
        # result for an unverified certificate.
        certificate_der = connection.getpeercert() and connection.getpeercert(binary_form=True)
        if not certificate_der:
            raise BadPacket("the peer sent no certificate")
        identity, key = read_peer(certificate_der)
        if identity.cluster_id != self._cluster_id:
            raise BadPacket("the certificate belongs to another cluster")
        rejection_reason = self._rejection_reason(identity.node_id, key, certificate_der)
        if rejection_reason:
            raise BadPacket(rejection_reason)
        return identity


def ca_only_context(ca_pem: str) -> ssl.SSLContext:
    """Return a context for a joining node. The context trusts only this CA and has no certificate."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=ca_pem)
    except (ssl.SSLError, ValueError) as error:
        raise BadPacket("not a CA certificate") from error
    return context


def unverified_context() -> ssl.SSLContext:
    """Return a context without verification, for requests that send no secret.

    A joining node uses it to fetch the cluster's CA.
    """
    context = unauthenticated_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


def _api_context() -> ssl.SSLContext:
    """Return the API's server context. Client certificates are optional, but verified if present."""
    context = _context(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def _context(protocol: int) -> ssl.SSLContext:
    return _strict(new_context(protocol), protocol)


def _delegating_context(protocol: int, now: ssl.SSLContext) -> DelegatingContext:
    """Return a delegating context with the same settings as the contexts that it wraps."""
    context = DelegatingContext(protocol)
    context.now = now
    return _strict(context, protocol)


def _strict[Kind: ssl.SSLContext](context: Kind, protocol: int) -> Kind:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Nodes are identified by the id in the certificate's URI, not by host name.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # A resumed session would skip the certificate check.
    return context
