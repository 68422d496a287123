"""Helpers for unit/api/security/test_api_auth.py, which other tests use too."""

from aiohttp import web

from cube.model.errors import BadPacket
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import (
    ApiToken,
    CertificateIdentity,
    NodeRole,
    format_api_token,
)

SECRET = b"s" * 32
# simulates a connection authenticated with the certificate of the named node
NODE_HEADER = "X-Test-Node"

# The headers that each identity sends, and the roles whose routes the identity may use.
IDS = {"viewer": "0000000a", "deployer": "0000000b", "operator": "0000000c", "expired": "0000000d"}
IDS["metrics"] = "00000009"


def bearer(id_: str, secret: bytes = SECRET) -> dict[str, str]:
    return {"Authorization": f"Bearer {format_api_token(ApiToken(id_, secret))}"}


def node_of(request: web.BaseRequest) -> CertificateIdentity | None:
    name = request.headers.get(NODE_HEADER)
    if name == "?":
        raise BadPacket("a certificate of another cluster")
    if name is None:
        return None
    return CertificateIdentity(ClusterId("cluster-1"), NodeRole.NODE, NodeId(name))
