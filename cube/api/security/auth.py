"""Authenticate and authorise API requests.

These functions do no I/O. They return an Identity or raise a Problem, and cube.api.boundary calls
them. A token is read from the Authorization header or, for a browser's WebSocket, from the offered
protocols. Credentials that a browser adds automatically are never trusted.
"""

import enum
import hashlib
import hmac
import ssl
from base64 import b64decode
from collections.abc import Callable, Mapping

import msgspec
from aiohttp import web

from cube.api.errors import Problem
from cube.api.registry_errors import is_registrys
from cube.api.security.browsers import token_offered
from cube.api.security.tickets import TICKET, TICKET_LIFETIME_MS, read_ticket
from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.model.security.trust import (
    KEY_BYTES,
    TOKEN_ID_CHARS,
    ApiToken,
    CertificateIdentity,
    TokenRecord,
    TokenRole,
    TrustState,
    format_api_token,
    parse_api_token,
    secret_matches,
)
from cube.ports.trust import TicketSigner

# this header names the forwarding node and prevents the request from being forwarded again
FORWARDED = "X-Cube-Forwarded"
# When a node forwards a request under its own identity, this header holds the id of the original
# caller's token. It is used for load accounting, never for authentication.
ASKED_BY = "X-Cube-Asked-By"
IDEMPOTENCY_KEY = "Idempotency-Key"
HEADER_CHARS_MAX = 256  # maximum length of the Authorization header; a token is 78 characters long
CHALLENGE = {"WWW-Authenticate": 'Bearer realm="cube"'}
_UNKNOWN_TOKEN = "unknown API token: it was removed, or belongs to another cluster"
_TOKEN_HINT = "create one with `cube token create` and send it as Authorization: Bearer TOKEN"
_ROLE_HINT = "use a token with that role (CUBE_TOKEN or --token-file), or run `cube token create`"
_NODE_HINT = (
    "export CUBE_TOKEN=$(cube token create --role operator --lifetime 12h)\n"
    "no token is needed if you run this as root on a node, using that node's own address, "
    "with CUBE_CACERT unset"
)


class Role(enum.StrEnum):
    """The role that a caller needs to use a route. Every route declares one."""

    OPEN = "open"
    METRICS = "metrics"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    NODE = "node"


class CallerKind(enum.StrEnum):
    """The kind of caller that a request has authenticated as."""

    ANONYMOUS = "nobody"
    METRICS = "metrics"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    NODE = "node"
    TRUSTED = "trusted"  # any client of a cluster that does not use tokens


_USERS = frozenset({CallerKind.VIEWER, CallerKind.DEPLOYER, CallerKind.OPERATOR})

# Nodes have read access, because they hold the whole state anyway and forward other callers'
# requests.
MAY_USE: Mapping[Role, frozenset[CallerKind]] = {
    Role.OPEN: frozenset(CallerKind),
    Role.METRICS: frozenset(CallerKind) - {CallerKind.ANONYMOUS},
    Role.VIEWER: _USERS | {CallerKind.NODE, CallerKind.TRUSTED},
    Role.DEPLOYER: frozenset({CallerKind.DEPLOYER, CallerKind.OPERATOR, CallerKind.TRUSTED}),
    Role.OPERATOR: frozenset({CallerKind.OPERATOR, CallerKind.TRUSTED}),
    Role.NODE: frozenset({CallerKind.NODE, CallerKind.TRUSTED}),
}

_KIND_OF = {
    TokenRole.METRICS: CallerKind.METRICS,
    TokenRole.VIEWER: CallerKind.VIEWER,
    TokenRole.DEPLOYER: CallerKind.DEPLOYER,
    TokenRole.OPERATOR: CallerKind.OPERATOR,
}


_NO_NODE = NodeId("")


class Identity(msgspec.Struct, frozen=True):
    """The authenticated caller of a request.

    `actor` is the name recorded in the cluster's history. `token_id` is the token that grants
    access, if any. `node_id` is the node that sent the request, either on its own behalf or on
    behalf of a user at the address `remote`.
    """

    kind: CallerKind
    actor: str
    token_id: str = ""
    node_id: NodeId = _NO_NODE
    remote: str = ""
    app: str = ""  # the application that the token is limited to


ANONYMOUS = Identity(CallerKind.ANONYMOUS, "anonymous")
TRUSTED = Identity(CallerKind.TRUSTED, "anonymous")
# the local Docker Engine, which pulls images on behalf of this node's agent
ENGINE = Identity(CallerKind.VIEWER, "engine")


def _no_certificate(_request: web.BaseRequest) -> CertificateIdentity | None:
    return None


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """The API's access control settings.

    `tokens` is False with --insecure, where callers are not authenticated. `hosts` lists the
    accepted host names other than loopback names and IP addresses. `signer` signs and verifies
    tickets.

    `node_tls` is the TLS context for calling other nodes, or None for plain HTTP. `peer` returns
    the identity of the node being called. `node_of` returns the identity in a client's certificate,
    or None if there is no certificate. Both functions raise BadPacket for an invalid certificate.
    """

    tokens: bool = False
    node_tls: ssl.SSLContext | None = None
    hosts: frozenset[str] = frozenset()
    node_of: Callable[[web.BaseRequest], CertificateIdentity | None] = _no_certificate
    peer: Callable[[ssl.SSLObject], CertificateIdentity] | None = None
    signer: TicketSigner | None = None


def identify(
    authorization: str | None, node: CertificateIdentity | None, trust: TrustState, now_ms: int
) -> Identity:
    """Return the authenticated identity of a request. A certificate takes precedence over a token.

    An invalid token raises Problem (401) instead of being treated as an anonymous request.
    """
    if node is not None:
        _check_not_removed(node.node_id, trust)
        return Identity(CallerKind.NODE, f"node:{node.node_id}", node_id=node.node_id)
    if authorization is None:
        return ANONYMOUS
    token = token_of(authorization)
    record = _record(token.id, trust, now_ms)
    if not secret_matches(token.secret, record.hash):
        raise _unauthenticated(_UNKNOWN_TOKEN)
    return _user(record)


def authorization_of(request: web.BaseRequest) -> str | None:
    """Return the request's credentials as an Authorization value, or None if the request is anonymous.

    Registry clients send the token as the Basic password, with any user name.
    """
    header = request.headers.get("Authorization")
    if header is None:
        offered = token_offered(request.headers)
        return None if offered is None else f"Bearer {offered}"
    if not is_registrys(request):
        return header
    scheme, _, text = header.partition(" ")
    if scheme.lower() != "basic":
        return header
    try:
        return f"Bearer {b64decode(text, validate=True).decode().partition(':')[2]}"
    except ValueError:
        return header  # return a malformed header unchanged; it is rejected later


def _check_not_removed(node_id: NodeId, trust: TrustState) -> None:
    if trust.is_removed(node_id):
        raise Problem("node_removed", "this node was removed from the cluster")


def token_of(authorization: str) -> ApiToken:
    """Parse the API token in an Authorization header. Raise Problem if it is malformed."""
    scheme, _, text = authorization.partition(" ")
    if len(authorization) > HEADER_CHARS_MAX or scheme.lower() != "bearer":
        raise _unauthenticated("Authorization must be a Bearer token")
    try:
        return parse_api_token(text.strip())
    except ValueError as error:
        raise _unauthenticated(str(error)) from None


def successor_of(request: web.BaseRequest) -> ApiToken | None:
    """Derive the caller's next token, or return None without a token or an idempotency key.

    The successor depends on nothing in the cluster, so any node can give it to a retry, even after
    a rotation. Raise Problem if the request's token is malformed.
    """
    authorization = authorization_of(request)
    key = request.headers.get(IDEMPOTENCY_KEY)
    if authorization is None or key is None:
        return None
    seed = f"{request.path}\0{key}".encode(errors="replace")
    secret = token_of(authorization).secret
    derived = hashlib.blake2b(seed, key=secret, person=b"cube-successor").digest()
    return ApiToken(derived[KEY_BYTES:].hex()[:TOKEN_ID_CHARS], derived[:KEY_BYTES])


def _after_replacement(request: web.BaseRequest, trust: TrustState) -> str | None:
    """Return the request's credentials, or their successor if the request has replaced them."""
    authorization = authorization_of(request)
    successor = successor_of(request)
    if authorization is None or successor is None or successor.id not in trust.tokens:
        return authorization
    is_replaced = token_of(authorization).id not in trust.tokens
    return f"Bearer {format_api_token(successor)}" if is_replaced else authorization


def _record(token_id: str, trust: TrustState, now_ms: int) -> TokenRecord:
    """Return a token's record. Raise Problem if the token is unknown or has expired."""
    record = trust.tokens.get(token_id)
    if record is None:
        raise _unauthenticated(_UNKNOWN_TOKEN)
    if record.is_expired(now_ms):
        raise _unauthenticated("this token has expired")
    return record


def _user(record: TokenRecord, by: NodeId = _NO_NODE, remote: str = "") -> Identity:
    return Identity(_KIND_OF[record.role], f"token:{record.id}", record.id, by, remote, record.app)


def identify_by_ticket(
    access: Access,
    text: str,
    node: CertificateIdentity,
    request: web.BaseRequest,
    here: NodeId,
    trust: TrustState,
    now_ms: int,
) -> Identity:
    """Verify a forwarded request's ticket and return the original user. May raise Problem."""
    _check_not_removed(node.node_id, trust)
    try:
        presented = read_ticket(text)
    except ValueError as error:
        raise Problem("forbidden", str(error)) from None
    ticket = presented.ticket
    expected = (node.node_id, here, request.method, request.rel_url.raw_path)
    if (ticket.by, ticket.to, ticket.method, ticket.path) != expected:
        raise Problem("forbidden", "the ticket is for a different request")
    if abs(now_ms - ticket.made_at_ms) > TICKET_LIFETIME_MS:
        raise Problem(
            "forbidden",
            f"the clocks of nodes {ticket.by} and {here} differ by "
            f"{abs(now_ms - ticket.made_at_ms) // 1000}s",
            hint="synchronize both with NTP",
        )
    record = _record(ticket.token, trust, now_ms)
    if access.signer is None or not presented.is_signed(access.signer, record.key):
        raise Problem("forbidden", "the ticket is not signed with the specified token")
    return _user(record, ticket.by, ticket.remote)


def recheck_access(
    identity: Identity, role: Role, trust: TrustState, now_ms: int, app_role: Role | None = None
) -> None:
    """Check the caller's credentials again, so that a stream cannot outlive its token.

    Raise Problem if they are no longer valid.
    """
    if identity.node_id:
        _check_not_removed(identity.node_id, trust)
    if identity.token_id:
        authorise(_user(_record(identity.token_id, trust, now_ms)), role, app_role)


def authorise(identity: Identity, role: Role, app_role: Role | None = None) -> None:
    """Raise Problem (401 or 403) unless the identity may use a route that requires `role`.

    An application token needs `app_role` instead. If `app_role` is None, application tokens are
    rejected.
    """
    if identity.app:
        if app_role is None:
            raise Problem(
                "forbidden",
                f"{identity.actor} is limited to application {identity.app}, "
                "but this request requires cluster-wide access",
                hint="use a token that was created without --app",
                actor=identity.actor,
            )
        role = app_role
    if identity.kind in MAY_USE[role]:
        return
    if identity.kind is CallerKind.ANONYMOUS:
        raise _unauthenticated("no API token was sent")
    raise Problem(
        "forbidden",
        _missing_role_message(identity, role, app_role),
        hint=_NODE_HINT if identity.kind is CallerKind.NODE else _ROLE_HINT,
        actor=identity.actor,
    )


_ROLE_REQUIREMENTS: Mapping[Role, str] = {
    Role.VIEWER: "reading anything but metrics and scrape targets requires a viewer's token",
    Role.DEPLOYER: "changing jobs and images requires a deployer's token",
    Role.OPERATOR: "this requires an operator's token",
    Role.NODE: "only cluster nodes can use this route",
}


def _missing_role_message(identity: Identity, role: Role, app_role: Role | None) -> str:
    """Return a message that names the required role and the caller's actual role."""
    required = _ROLE_REQUIREMENTS[role]
    if role is Role.OPERATOR and app_role is Role.DEPLOYER:
        required += ", or a deployer's token for the job's application (--app)"
    if identity.kind is CallerKind.NODE:
        return f"{required}; without one, this host has read-only access"
    return f"{required}; {identity.actor} has role {identity.kind}"


def identity_of(
    access: Access,
    role: Role,
    request: web.BaseRequest,
    here: NodeId,
    trust: TrustState,
    now_ms: int,
    app_role: Role | None = None,
    engine_password: str = "",
    *,
    allows_own_node: bool = False,
    replaces_token: bool = False,
) -> Identity:
    """Authenticate and authorise a request to the node `here`, and return its identity.

    Raise Problem if the caller may not use a route that requires `role`. `engine_password` is
    empty except on the registry's loopback port. `allows_own_node` also admits a client that holds
    this node's own key. `replaces_token` admits the retry of a request that revoked its own token.
    """
    if not access.tokens:
        return TRUSTED
    if role is Role.OPEN:
        return ANONYMOUS  # a stale token must not cause a load balancer's health check to fail
    node = check_node(access, request)
    ticket = request.headers.get(TICKET)
    if node is not None and ticket is not None:
        identity = identify_by_ticket(access, ticket, node, request, here, trust, now_ms)
    elif engine_password and _has_password(request, engine_password):
        identity = ENGINE
    elif replaces_token:
        identity = identify(_after_replacement(request, trust), node, trust, now_ms)
    else:
        identity = identify(authorization_of(request), node, trust, now_ms)
    # An agent presents its certificate for other callers too, but marks those requests as forwarded.
    is_node = identity.kind is CallerKind.NODE and FORWARDED not in request.headers
    if not (allows_own_node and is_node and identity.node_id == here):
        authorise(identity, role, app_role)
    return identity


def _has_password(request: web.BaseRequest, password: str) -> bool:
    sent = authorization_of(request) or ""
    return sent.isascii() and hmac.compare_digest(sent, f"Bearer {password}")


def share_of(identity: Identity, headers: Mapping[str, str], trust: TrustState) -> tuple[str, bool]:
    """Return the token that a request counts against, and whether it has operator priority.

    The token is "" for a node's own requests, in clusters without tokens, and on routes that need
    no authentication.
    """
    token_id = identity.token_id
    if identity.kind is CallerKind.ANONYMOUS:
        return "", False
    if identity.kind is CallerKind.NODE:
        token_id = headers.get(ASKED_BY, "")
    record = trust.tokens.get(token_id)
    return ("", True) if record is None else (token_id, record.role is TokenRole.OPERATOR)


def check_node(access: Access, request: web.BaseRequest) -> CertificateIdentity | None:
    """Return the node identity in the connection's certificate, or None if there is no certificate.

    Raise Problem if the certificate is not valid, even if it was valid when the connection was
    opened.
    """
    try:
        return access.node_of(request)
    except BadPacket as error:
        raise Problem("forbidden", str(error)) from None


def _unauthenticated(detail: str) -> Problem:
    return Problem("unauthenticated", detail, hint=_TOKEN_HINT, headers=CHALLENGE)
