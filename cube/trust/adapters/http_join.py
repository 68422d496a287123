"""The HTTPS client (ports.trust.JoinRemote) that a host uses to join a cluster."""

import ssl

import aiohttp
import msgspec

from cube.cluster.adapters.http_peers import read_body
from cube.model.errors import BadPacket, Unavailable
from cube.model.parsing.addresses import split_address
from cube.model.security.trust import shared_envelope_key
from cube.ports.cluster import BootstrapView
from cube.ports.trust import (
    CallBackReport,
    CallBackRequest,
    EnrolGrant,
    EnrolRefusal,
    EnrolRequest,
    bootstrap_purpose,
)
from cube.trust.adapters.envelope import open_envelope
from cube.trust.adapters.tls import ca_only_context, unverified_context

CALL_TIMEOUT_S = 5.0
# a response with a new node's credentials (EnrolGrant) is only a few kilobytes
RESPONSE_BYTES_MAX = 64 << 10

CA_PATH = "/v1/internal/ca"  # GET returns the CA certificate as PEM, without authentication
BOOTSTRAP_PATH = "/v1/internal/bootstrap"  # GET with a nonce returns a sealed BootstrapView
# POST with an EnrolRequest returns 200 with an EnrolGrant, or 403 with an EnrolRefusal
ENROL_PATH = "/v1/internal/enrol"
# POST with a CallBackRequest returns 200 with a CallBackReport, or 403 with an EnrolRefusal
CALL_BACK_PATH = "/v1/internal/call-back"


class HttpJoin:
    """An HTTPS client for the requests that a host makes while joining a cluster.

    Each call opens its own session, because calls are rare and need different TLS settings. The
    cluster's CA issues certificates only to nodes, so any server accepted by a ca_only_context is a
    node.
    """

    def __init__(self, *, is_insecure: bool = False) -> None:
        """Create a client. If `is_insecure` is True, use plain HTTP (intended for loopback only)."""
        self._scheme = "http" if is_insecure else "https"

    async def bootstrap(self, address: str, shared: bytes, nonce: str) -> BootstrapView:
        """Return the bootstrap view of the node at `address`.

        Raise Unavailable unless the response matches this request's nonce and proves that the node
        has the same shared secret.
        """
        path = f"{BOOTSTRAP_PATH}?nonce={nonce}"
        status, body = await self._call("GET", address, path, b"", unverified_context())
        if status != 200:
            raise Unavailable(f"{address} returned HTTP status {status}")
        try:
            opened = open_envelope(shared_envelope_key(shared), bootstrap_purpose(nonce), body)
            return msgspec.json.decode(opened, type=BootstrapView)
        except BadPacket:
            raise Unavailable(f"{address} has a different [cluster] secret_file") from None
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise Unavailable(f"{address} is not a Cube agent of this release") from error

    async def ca(self, address: str) -> str:
        status, body = await self._call("GET", address, CA_PATH, b"", unverified_context())
        if status != 200:
            raise Unavailable(f"{address} has no CA (HTTP status {status})")
        try:
            return body.decode("ascii")
        except UnicodeDecodeError as error:
            raise BadPacket("not a CA certificate") from error

    async def enrol(
        self, address: str, ca_pem: str, request: EnrolRequest
    ) -> EnrolGrant | EnrolRefusal:
        data = msgspec.json.encode(request)
        status, body = await self._call("POST", address, ENROL_PATH, data, ca_only_context(ca_pem))
        return _answer_or_refusal(address, status, body, EnrolGrant)

    async def call_back(
        self, address: str, ca_pem: str, request: CallBackRequest
    ) -> CallBackReport | EnrolRefusal:
        """Ask a node of this CA to call back."""
        data = msgspec.json.encode(request)
        context = ca_only_context(ca_pem)
        status, body = await self._call("POST", address, CALL_BACK_PATH, data, context)
        return _answer_or_refusal(address, status, body, CallBackReport)

    async def _call(
        self, method: str, address: str, path: str, data: bytes, context: ssl.SSLContext
    ) -> tuple[int, bytes]:
        """Send a request and return the status and body. Raise Unavailable if it fails."""
        try:
            split_address(address)
            timeout = aiohttp.ClientTimeout(total=CALL_TIMEOUT_S)
            connector = aiohttp.TCPConnector(ssl=context, limit=1, force_close=True)
            async with (
                aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
                session.request(
                    method,
                    f"{self._scheme}://{address}{path}",
                    data=data,
                    headers={"Content-Type": "application/json"},
                    allow_redirects=False,
                ) as response,
            ):
                return response.status, await read_body(response, RESPONSE_BYTES_MAX)
        except TimeoutError as error:
            raise Unavailable(f"no response from {address} within {CALL_TIMEOUT_S}s") from error
        except (aiohttp.ClientError, ssl.SSLError, OSError, ValueError) as error:
            raise Unavailable(f"cannot reach {address}: {error}") from error


def _answer_or_refusal[T](
    address: str, status: int, body: bytes, kind: type[T]
) -> T | EnrolRefusal:
    try:
        if status == 200:
            return msgspec.json.decode(body, type=kind)
        if status == 403:
            return msgspec.json.decode(body, type=EnrolRefusal)
    except msgspec.MsgspecError, ValueError, RecursionError:
        # Drop the original exception, because it might quote a key.
        raise Unavailable(f"{address} is not a Cube agent of this release") from None
    raise Unavailable(f"{address} returned HTTP status {status}")
