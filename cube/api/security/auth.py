"""Who asks, and whether they may. Decisions only: values in, an Identity or a Problem out;
cube.api.boundary calls them.

A token is taken from the Authorization header, and of a page's WebSocket from its protocols: what a browser
adds by itself proves nothing.
"""

from __future__ import annotations

import enum
import ssl
from base64 import b64decode
from collections.abc import Callable, Mapping

import msgspec
from aiohttp import web

from cube.api.errors import Problem
from cube.api.registry_errors import ANONYMOUS, is_registrys
from cube.api.security.browsers import token_offered
from cube.api.security.tickets import TICKET, TICKET_MS, read_ticket
from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.model.security.trust import (
    ApiToken,
    CertificateIdentity,
    TokenRecord,
    TokenRole,
    TrustState,
    parse_api_token,
    secret_matches,
)
from cube.ports.trust import TicketSigner

FORWARDED = "X-Cube-Forwarded"  # the node that passed the request on: nobody passes it on twice
# The id of the token whose request a node passes on in its own name: it is counted, and proves nothing.
ASKED_BY = "X-Cube-Asked-By"
HEADER_CHARS_MAX = 256  # of Authorization: a token has 78
CHALLENGE = {"WWW-Authenticate": 'Bearer realm="cube"'}
_UNKNOWN_TOKEN = "unknown API token: it was removed, or belongs to another cluster"
_TOKEN_HINT = "create one with `cube token create` and send it as Authorization: Bearer TOKEN"


class Role(enum.StrEnum):
    """Who may use a route. Every route declares one."""

    OPEN = "open"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    NODE = "node"


class CallerKind(enum.StrEnum):
    """What a request has proved about its sender."""

    NOBODY = "nobody"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    NODE = "node"
    TRUSTED = "trusted"  # there are no tokens: everyone who can reach the socket


_USERS = frozenset({CallerKind.VIEWER, CallerKind.DEPLOYER, CallerKind.OPERATOR})

# A node may read: it has the whole state anyway, and passes on what others ask it.
MAY_USE: Mapping[Role, frozenset[CallerKind]] = {
    Role.OPEN: frozenset(CallerKind),
    Role.VIEWER: _USERS | {CallerKind.NODE, CallerKind.TRUSTED},
    Role.DEPLOYER: frozenset({CallerKind.DEPLOYER, CallerKind.OPERATOR, CallerKind.TRUSTED}),
    Role.OPERATOR: frozenset({CallerKind.OPERATOR, CallerKind.TRUSTED}),
    Role.NODE: frozenset({CallerKind.NODE, CallerKind.TRUSTED}),
}

_KIND_OF = {
    TokenRole.VIEWER: CallerKind.VIEWER,
    TokenRole.DEPLOYER: CallerKind.DEPLOYER,
    TokenRole.OPERATOR: CallerKind.OPERATOR,
}


_NO_NODE = NodeId("")


class Identity(msgspec.Struct, frozen=True):
    """`actor` is what the cluster's history says of who did it. `token_id`: whose right it is, where it
    is a token's. `node_id`: the node that asks, or passes on what a user asks from `remote`."""

    kind: CallerKind
    actor: str
    token_id: str = ""
    node_id: NodeId = _NO_NODE
    remote: str = ""
    app: str = ""  # the application that the token is limited to


NOBODY = Identity(CallerKind.NOBODY, "anonymous")
TRUSTED = Identity(CallerKind.TRUSTED, "anonymous")


def _no_certificate(_request: web.BaseRequest) -> CertificateIdentity | None:
    return None


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """`tokens` False: nobody is asked who they are (--insecure). `hosts`: names under which this
    node is asked, beside its loopback names and any IP address. `node_of`: whose certificate the
    connection has shown, None without one; raises BadPacket for one that is worth nothing.
    `node_tls`: how to reach other nodes, showing this node's certificate, and `peer`: whose the other
    end has shown, which raises BadPacket; None: by plain HTTP. `signer`: of tickets."""

    tokens: bool = False
    node_tls: ssl.SSLContext | None = None
    hosts: frozenset[str] = frozenset()
    node_of: Callable[[web.BaseRequest], CertificateIdentity | None] = _no_certificate
    peer: Callable[[ssl.SSLObject], CertificateIdentity] | None = None
    signer: TicketSigner | None = None


def identify(
    authorization: str | None, node: CertificateIdentity | None, trust: TrustState, now_ms: int
) -> Identity:
    """Whom the request proves to come from. A certificate counts before a token. Raises Problem
    (401) for a token that opens nothing: that is an error of the sender, not a visit of nobody."""
    if node is not None:
        _check_not_removed(node.node_id, trust)
        return Identity(CallerKind.NODE, f"node:{node.node_id}", node_id=node.node_id)
    if authorization is None:
        return NOBODY
    token = token_of(authorization)
    record = _record(token.id, trust, now_ms)
    if not secret_matches(token.secret, record.hash):
        raise _refused(_UNKNOWN_TOKEN)
    return _user(record)


def authorization_of(request: web.BaseRequest) -> str | None:
    """The header; None for nobody. Tools for images send a token as the password of any user, and for
    nobody what this node has told them to."""
    shown = request.headers.get("Authorization")
    if shown is None:
        offered = token_offered(request.headers)
        return None if offered is None else f"Bearer {offered}"
    if not is_registrys(request):
        return shown
    scheme, _, text = shown.partition(" ")
    if scheme.lower() != "basic":
        return None if text == ANONYMOUS else shown
    try:
        return f"Bearer {b64decode(text, validate=True).decode().partition(':')[2]}"
    except ValueError:
        return shown  # is refused as it is


def _check_not_removed(node_id: NodeId, trust: TrustState) -> None:
    if trust.is_removed(node_id):
        raise Problem("node_removed", "this node was removed from the cluster")


def token_of(authorization: str) -> ApiToken:
    """What the header shows. Raises Problem."""
    scheme, _, text = authorization.partition(" ")
    if len(authorization) > HEADER_CHARS_MAX or scheme.lower() != "bearer":
        raise _refused("Authorization must be a Bearer token")
    try:
        return parse_api_token(text.strip())
    except ValueError as error:
        raise _refused(str(error)) from None


def _record(token_id: str, trust: TrustState, now_ms: int) -> TokenRecord:
    """Raises Problem."""
    record = trust.tokens.get(token_id)
    if record is None:
        raise _refused(_UNKNOWN_TOKEN)
    if record.is_expired(now_ms):
        raise _refused("this token has expired")
    return record


def _user(record: TokenRecord, by: NodeId = _NO_NODE, remote: str = "") -> Identity:
    return Identity(_KIND_OF[record.role], f"token:{record.id}", record.id, by, remote, record.app)


def identify_by_ticket(
    access: Access, text: str, node: CertificateIdentity, request: web.BaseRequest, here: NodeId,
    trust: TrustState, now_ms: int,
) -> Identity:  # fmt: skip
    """The user whose request this node passes on to us. Raises Problem."""
    _check_not_removed(node.node_id, trust)
    try:
        shown = read_ticket(text)
    except ValueError as error:
        raise Problem("forbidden", str(error)) from None
    ticket = shown.ticket
    asked = (node.node_id, here, request.method, request.rel_url.raw_path)
    if (ticket.by, ticket.to, ticket.method, ticket.path) != asked:
        raise Problem("forbidden", "the ticket is for another request")
    if abs(now_ms - ticket.made_at_ms) > TICKET_MS:
        raise Problem(
            "forbidden",
            f"the clocks of nodes {ticket.by} and {here} differ by "
            f"{abs(now_ms - ticket.made_at_ms) // 1000}s",
            hint="synchronize both with NTP",
        )
    record = _record(ticket.token, trust, now_ms)
    if not record.key:
        raise Problem("behind", "this node has not received this token yet", hint="ask again")
    if access.signer is None or not shown.is_signed(access.signer, record.key):
        raise Problem("forbidden", "the ticket is not signed with the token that it names")
    return _user(record, ticket.by, ticket.remote)


def check_still_good(
    identity: Identity, role: Role, trust: TrustState, now_ms: int, app_role: Role | None = None
) -> None:
    """Whoever asked could ask again: what lasts may outlast its token, and would be worth as much.
    Raises Problem."""
    if identity.node_id:
        _check_not_removed(identity.node_id, trust)
    if identity.token_id:
        authorise(_user(_record(identity.token_id, trust, now_ms)), role, app_role)


def authorise(identity: Identity, role: Role, app_role: Role | None = None) -> None:
    """Check that the identity may use a route of this role. Raises Problem: 401 or 403.

    A token of an application needs `app_role` instead, and is refused if that is None.
    """
    if identity.app:
        if app_role is None:
            raise Problem(
                "forbidden",
                f"{identity.actor} is limited to application {identity.app}, "
                "and this concerns the whole cluster",
                hint="use a token that was created without --app",
                actor=identity.actor,
            )
        role = app_role
    if identity.kind in MAY_USE[role]:
        return
    if identity.kind is CallerKind.NOBODY:
        raise _refused("this cluster requires an API token")
    raise Problem(
        "forbidden",
        _lacking(identity, role),
        hint="use a token with that role (CUBE_TOKEN or --token-file); `cube token create` creates one",
        actor=identity.actor,
    )


_OF_ROLE: Mapping[Role, str] = {
    Role.DEPLOYER: "changing jobs and images requires a deployer's token",
    Role.OPERATOR: "this requires an operator's token",
    Role.NODE: "this is for nodes of the cluster only",
}


def _lacking(identity: Identity, role: Role) -> str:
    """What somebody known may not do, and what they are."""
    if identity.kind is CallerKind.NODE:
        return f"{_OF_ROLE[role]}; without one, this host may only read"
    return f"{_OF_ROLE[role]}; {identity.actor} has role {identity.kind}"


def identity_of(
    access: Access,
    role: Role,
    request: web.BaseRequest,
    here: NodeId,
    trust: TrustState,
    now_ms: int,
    app_role: Role | None = None,
) -> Identity:
    """The request's identity, which may use a route of this role. `here`: this node. Raises Problem."""
    if not access.tokens:
        return TRUSTED
    if role is Role.OPEN:
        return NOBODY  # a load balancer's question does not fail over a stale token
    node = check_node(access, request)
    ticket = request.headers.get(TICKET)
    if node is not None and ticket is not None:
        identity = identify_by_ticket(access, ticket, node, request, here, trust, now_ms)
    else:
        identity = identify(authorization_of(request), node, trust, now_ms)
    authorise(identity, role, app_role)
    return identity


def share_of(identity: Identity, headers: Mapping[str, str], trust: TrustState) -> tuple[str, bool]:
    """The token that the request counts for, and whether an operator asks. Empty where there is none: for a
    node that asks for itself, where nobody is asked for a token, and for who needs none."""
    token_id = identity.token_id
    if identity.kind is CallerKind.NOBODY:
        return "", False
    if identity.kind is CallerKind.NODE:
        token_id = headers.get(ASKED_BY, "")
    record = trust.tokens.get(token_id)
    return ("", True) if record is None else (token_id, record.role is TokenRole.OPERATOR)


def check_node(access: Access, request: web.BaseRequest) -> CertificateIdentity | None:
    """The node whose certificate the connection has shown; None: it showed none. What proved something
    once may prove nothing now. Raises Problem."""
    try:
        return access.node_of(request)
    except BadPacket as error:
        raise Problem("forbidden", str(error)) from None


def _refused(detail: str) -> Problem:
    return Problem("unauthenticated", detail, hint=_TOKEN_HINT, headers=CHALLENGE)
