"""Interfaces for joining by token, issuing certificates, and signing forwarded requests."""

import enum
from collections.abc import Sequence
from typing import Annotated, Protocol

import msgspec

from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import CertificateIdentity, NodeKeys


class EnrolRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A new node's request for a certificate.

    `secret` comes from the join token. `request_pem` is a signing request for the node's key.
    `names` lists the host names and addresses at which the node will be reached.
    """

    node_id: NodeId
    secret: bytes
    request_pem: str
    names: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"EnrolRequest({self.node_id})"


class EnrolGrant(msgspec.Struct, frozen=True, kw_only=True):
    """The credentials of a new node: its certificate and the keys that all nodes share."""

    certificate_pem: str
    keys: NodeKeys

    def __repr__(self) -> str:
        return "EnrolGrant()"


class RefusalCode(enum.StrEnum):
    WRONG_SECRET = "wrong_secret"
    REMOVED = "removed"  # the node id was removed from the cluster
    TAKEN = "taken"  # the node id belongs to a registered node
    INVALID = "invalid"  # the request is malformed
    LIMITED = "limited"  # too many wrong secrets from this address; retry later
    NOT_READY = "not_ready"  # this node cannot sign yet; retry later or on another node


class EnrolRefusal(msgspec.Struct, frozen=True):
    code: RefusalCode
    message: str

    @property
    def is_final(self) -> bool:
        """Return True if retrying would not help."""
        return self.code not in (RefusalCode.LIMITED, RefusalCode.NOT_READY)


Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class AgentPorts(msgspec.Struct, frozen=True):
    """The address and ports at which other nodes connect to an agent."""

    host: Annotated[str, msgspec.Meta(min_length=1, max_length=253)]
    http: Port
    raft: Port
    gossip: Port


class CallBackRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A new node's request to be called at `at`, where each port answers with `nonce`.

    `secret` comes from the join token, which this request does not use up.
    """

    node_id: NodeId
    secret: bytes
    at: AgentPorts
    nonce: Annotated[bytes, msgspec.Meta(min_length=1, max_length=64)]

    def __repr__(self) -> str:
        return f"CallBackRequest({self.node_id})"


class CallBackReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of calling a new node back. Ports are written like `7700/tcp`."""

    caller: str  # the name of the node that called
    caller_at: AgentPorts
    silent: tuple[str, ...]  # the ports that did not answer at the requested address
    source: str = ""  # the address that the request came from, if it was tried too
    silent_at_source: tuple[str, ...] = ()


def bootstrap_purpose(nonce: str) -> str:
    """Return the label that binds an encrypted BootstrapView to the request with this nonce.

    The label is the `purpose` argument for sealing and opening the envelope.
    """
    return f"bootstrap {nonce}"


class JoinRemote(Protocol):
    """A client for joining a cluster through the node at a given host:port.

    Every method has a timeout and raises Unavailable on failure.
    """

    async def ca(self, address: str) -> str:
        """Return the CA certificate that the peer claims to have, as PEM.

        The peer is not authenticated, and nothing is revealed to it.
        """
        ...

    async def enrol(
        self, address: str, ca_pem: str, request: EnrolRequest
    ) -> EnrolGrant | EnrolRefusal:
        """Request a certificate, but only after the peer presents a node certificate from this CA.

        Raise Unavailable if the peer has no such certificate.
        """
        ...


class Certificates(Protocol):
    """Operations on PEM keys and certificates. Malformed input raises BadPacket."""

    def make_ca(self, cluster_id: ClusterId, key_pem: str, now_ms: int) -> str:
        """Create a self-signed CA certificate."""
        ...

    def make_key(self) -> str: ...

    def make_request(self, key_pem: str) -> str: ...

    def fingerprint(self, certificate_pem: str) -> str: ...

    def token_key(self, secret: bytes) -> bytes:
        """Derive the public key of an API token from its secret. See TicketSigner."""
        ...

    def verify_issued(self, certificate_pem: str, ca_pem: str, key_pem: str) -> None:
        """Verify that the certificate was issued by this CA and for this key."""
        ...

    def node_of(self, certificate_pem: str) -> CertificateIdentity:
        """Return the identity of the node named in the certificate."""
        ...

    def issue(
        self,
        ca_pem: str,
        ca_key_pem: str,
        request_pem: str,
        identity: CertificateIdentity,
        names: Sequence[str],
        now_ms: int,
    ) -> str:
        """Issue a node certificate."""
        ...


class TicketSigner(Protocol):
    """A ticket signer that uses an API token's secret.

    Signing never raises an exception. Signatures are verified with the public key derived from that
    secret (Certificates.token_key).
    """

    def sign(self, secret: bytes, message: bytes) -> bytes: ...

    def is_signed(self, key: bytes, message: bytes, signature: bytes) -> bool: ...
