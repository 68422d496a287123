"""Helpers for testing requests that one node forwards to another, with tokens enabled.

The tests use a header to simulate a connection authenticated with the forwarding node's
certificate.
"""

from collections.abc import Callable

from aiohttp import web
from multidict import CIMultiDictProxy

from cube.api.security.auth import FORWARDED, Access
from cube.model import commands as c
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import CertificateIdentity, NodeRole, TokenRole, secret_hash
from cube.trust.adapters.tickets import Ed25519Tickets, token_key
from tests.support.api.auth import IDS, SECRET

OnHeaders = Callable[[CIMultiDictProxy[str]], None]


def forwarding_access(on_headers: OnHeaders = lambda _: None) -> Access:
    def node_of(request: web.BaseRequest) -> CertificateIdentity | None:
        on_headers(request.headers)
        forwarder = request.headers.get(FORWARDED)
        if forwarder is None:
            return None
        return CertificateIdentity(ClusterId("cluster-1"), NodeRole.NODE, NodeId(forwarder))

    return Access(tokens=True, node_of=node_of, signer=Ed25519Tickets())


def create_token(role: TokenRole, secret: bytes = SECRET, id_: str = "") -> c.CreateToken:
    return c.CreateToken(id_ or IDS[role], secret_hash(secret), role, key=token_key(secret))
