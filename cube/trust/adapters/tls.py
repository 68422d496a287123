"""TLS 1.3 between nodes: both sides show a certificate of the cluster's CA, and who they are is
read from it.

Python's TLS can take keys from files only; they are in the node's data directory (0600). After
renew() new connections show the new certificate; those that are open stay as they are.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.paths import CA_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE
from cube.model.security.trust import CertificateIdentity
from cube.tls import new_context
from cube.trust.adapters.authority import read_peer

CERTIFICATE, KEY, CA = NODE_CERTIFICATE_FILE, NODE_KEY_FILE, CA_FILE  # in the data directory


class LastingContext(ssl.SSLContext):
    """What a server or a client is given once: each of its connections is made with the context that is
    in `now` at that moment. A context cannot forget a CA, and OpenSSL crashes when one is changed while
    another thread makes a connection of it; so none is ever changed."""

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


_Kind = TypeVar("_Kind", bound=ssl.SSLContext)

# (node id, hash of the public key that its certificate shows, the certificate as DER) → why it is not
# this node, or none that may speak; empty: it may.
Objection = Callable[[NodeId, str, bytes], str]


class NodeTls:
    """One node's contexts, for as long as its process lives. They are there from the start, and
    good once the node has a certificate."""

    def __init__(
        self,
        directory: Path,
        cluster_id: ClusterId | None = None,
        objection: Objection = lambda _id, _key, _der: "",
    ) -> None:
        """With a cluster as after open(), which see."""
        self._directory = directory
        self._cluster_id = cluster_id
        self._objection = objection
        self.server = _lasting(ssl.PROTOCOL_TLS_SERVER, _context(ssl.PROTOCOL_TLS_SERVER))
        self.client = _lasting(ssl.PROTOCOL_TLS_CLIENT, _context(ssl.PROTOCOL_TLS_CLIENT))
        self.api_server = _lasting(ssl.PROTOCOL_TLS_SERVER, _api_context())
        if cluster_id is not None:
            self.open(cluster_id)

    @property
    def raft_server(self) -> ssl.SSLContext:
        """Of this moment."""
        return self.server.now

    @property
    def raft_client(self) -> ssl.SSLContext:
        return self.client.now

    def show_meanwhile(self, certificate: str, key: str) -> None:
        """Until open() the API shows the certificate of these files of the directory, which proves
        nothing: it says why the node is not ready to whoever asks without looking. Raises
        Unavailable."""
        context = _api_context()
        try:
            context.load_cert_chain(self._directory / certificate, self._directory / key)
        except (OSError, ssl.SSLError) as error:
            raise Unavailable(f"cannot use {self._directory / certificate}: {error}") from error
        self.api_server.now = context

    def open(self, cluster_id: ClusterId | None) -> None:
        """The node's own certificate is shown, and the others' are verified. None: of whatever
        cluster the CA is (the node is about to learn which). Raises Unavailable when the files are
        not there or do not fit each other."""
        self._cluster_id = cluster_id
        self.renew()

    def renew(self) -> None:
        """New connections show the certificate that is in the file now, and believe the CAs that are in
        theirs, no others. Raises Unavailable."""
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
        self.server.now, self.client.now, self.api_server.now = server, client, api_server

    def peer(self, connection: ssl.SSLObject | ssl.SSLSocket) -> CertificateIdentity:
        """Who is at the other end, whose certificate the handshake has verified. Asked again later, it
        may be nobody any more. Raises BadPacket when it showed none, is of another cluster, or is not
        the node that it says."""
        if self._cluster_id is None:
            raise BadPacket("this node belongs to no cluster yet")
        # The first is empty for what was not verified, the second is not.
        shown = connection.getpeercert() and connection.getpeercert(binary_form=True)
        if not shown:
            raise BadPacket("a peer without a certificate")
        identity, key = read_peer(shown)
        if identity.cluster_id != self._cluster_id:
            raise BadPacket("a certificate of another cluster")
        objection = self._objection(identity.node_id, key, shown)
        if objection:
            raise BadPacket(objection)
        return identity


def ca_only_context(ca_pem: str) -> ssl.SSLContext:
    """For a joiner: it has no certificate yet, and talks only to who has one of this CA."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=ca_pem)
    except (ssl.SSLError, ValueError) as error:
        raise BadPacket("not a CA certificate") from error
    return context


def unverified_context() -> ssl.SSLContext:
    """For the one question that needs no trust: which CA do you have? Nothing secret is sent."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _api_context() -> ssl.SSLContext:
    """A user's client shows no certificate; who shows one must show one of this cluster."""
    context = _context(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def _context(protocol: int) -> ssl.SSLContext:
    return _strict(new_context(protocol), protocol)


def _lasting(protocol: int, now: ssl.SSLContext) -> LastingContext:
    """It says of itself what is true of those that its connections are made with."""
    context = LastingContext(protocol)
    context.now = now
    return _strict(context, protocol)


def _strict(context: _Kind, protocol: int) -> _Kind:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Nodes are known by id, not by host name: the URI in the certificate says who it is.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # a session that is resumed would skip the look at the certificate
    return context
