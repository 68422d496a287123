"""Protect the API from pages on other websites, and read tokens from WebSocket requests.

Only pages served by a node of this cluster may use the API. Accepting other nodes' pages lets the
dashboard fail over when its own node goes down.

Any IP address is accepted as the Host, because DNS rebinding cannot forge an IP address. A node
behind a forwarded port therefore needs no configuration. The drawback is that only the Origin
header distinguishes pages on different ports of the same address.
"""

import ipaddress
import math
import re
from base64 import urlsafe_b64decode
from collections.abc import Callable, Iterable, Mapping

from multidict import MultiMapping

from cube.api.errors import Problem
from cube.model.cluster import ClusterState, Node
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.parsing.addresses import join_address

# The protocol of the exec WebSocket. A page cannot set headers on a WebSocket, and URLs end up in
# logs. The page therefore offers its token as a second protocol: `cube.token.` followed by unpadded
# URL-safe Base64.
EXEC_PROTOCOL = "cube.exec"
_TOKEN = "cube.token."
_SCHEMES = {"http": 80, "https": 443}
PORT_DIGITS_MAX = 5
# Maximum number of nodes that a page can fail over to. More would make the header too long for some
# proxies.
PAGE_NODES_MAX = 16
# How long a dead node's pages stay trusted in a cluster without tokens. The grace period lets an
# open page keep working. It is limited so that a process that takes over the node's port cannot
# gain lasting access through a browser.
DEAD_NODE_ORIGIN_GRACE_MS = 3_600_000
# Addresses that a Content-Security-Policy can list. Browsers ignore IPv6 addresses there.
_NAMEABLE = re.compile(r"[a-zA-Z0-9.-]{1,253}:\d{1,5}")
# The response headers that another node's page may read.
_EXPOSED = (
    "X-Cube-Index, X-Cube-Time, X-Cube-Node, X-Cube-Quorum, X-Cube-CA, X-Request-Id, Date, ETag, "
    "Retry-After"
)
# The headers of the response to a CORS preflight request from another node's page.
PREFLIGHT = {
    "Access-Control-Allow-Methods": "GET, POST, PUT, DELETE",
    "Access-Control-Allow-Headers": (
        "Authorization, Content-Type, Idempotency-Key, If-Match, If-None-Match, Last-Event-ID"
    ),
    "Access-Control-Max-Age": "600",
}


def protocols_of(headers: Mapping[str, str]) -> list[str]:
    """Return the protocols that a WebSocket client offers."""
    offered = headers.get("Sec-WebSocket-Protocol", "")
    return [protocol.strip() for protocol in offered.split(",") if protocol.strip()]


def token_offered(headers: Mapping[str, str]) -> str | None:
    """Return the token among the offered WebSocket protocols, or None if there is none.

    Invalid Base64 gives "", which is later rejected as an invalid token.
    """
    tokens = [
        protocol.removeprefix(_TOKEN)
        for protocol in protocols_of(headers)
        if protocol.startswith(_TOKEN)
    ]
    if not tokens:
        return None
    try:
        return urlsafe_b64decode(tokens[0] + "=" * (-len(tokens[0]) % 4)).decode("ascii")
    except ValueError:
        return ""


class NodePages:
    """The origins of the dashboard pages that the cluster's current nodes serve.

    Removed nodes and former addresses are excluded. Pages send their own tokens, so an origin alone
    grants no access.
    """

    def __init__(
        self,
        state: Callable[[], ClusterState],
        nodes_at: Callable[[str], frozenset[NodeId]],
        scheme: str,
        now_ms: Callable[[], int],
        *,
        tokens: bool,
    ) -> None:
        """Create the lookup. `nodes_at` maps an API's `host:port` to its nodes.

        `tokens` is False if the cluster does not require tokens.
        """
        self._state = state
        self._nodes_at = nodes_at
        self._scheme = scheme
        self._now_ms = now_ms
        self._tokens = tokens

    def has(self, origin: str) -> bool:
        """Return True if an Origin header's value belongs to a node of the cluster."""
        scheme, _, authority = origin.partition("://")
        parts = _host_and_port(authority)
        if scheme != self._scheme or parts is None or len(parts[1]) > PORT_DIGITS_MAX:
            return False
        host, port = parts
        nodes = self._state().nodes
        found = self._nodes_at(join_address(host, int(port or _SCHEMES[scheme])))
        return any((node := nodes.get(id_)) is not None and self._is_open(node) for id_ in found)

    def _is_open(self, node: Node) -> bool:
        is_gone = node.status in (NodeStatus.DOWN, NodeStatus.LEFT)
        return (
            self._tokens
            or not is_gone
            or self._now_ms() - node.status_at_ms < DEAD_NODE_ORIGIN_GRACE_MS
        )

    def others(self, here: NodeId) -> tuple[str, ...]:
        """Return up to PAGE_NODES_MAX failover URLs for this node's pages, like `https://10.0.0.2:7700`."""
        nodes = sorted(self._state().nodes.values(), key=lambda node: node.name)
        origins = [
            f"{self._scheme}://{address}"
            for node in nodes
            for address in dict.fromkeys((node.facts.public_http_address, node.facts.http_address))
            if node.id != here
            and node.status not in (NodeStatus.DOWN, NodeStatus.LEFT)
            and _NAMEABLE.fullmatch(address)
        ]
        # Sample evenly, because nodes with similar names may be in the same server room.
        return tuple(origins[:: max(1, math.ceil(len(origins) / PAGE_NODES_MAX))])


def connect_sources(others: Iterable[str]) -> str:
    """Return the `connect-src` value of a page's Content-Security-Policy.

    `others` is the result of NodePages.others().
    """
    return " ".join(
        ["'self'", *(f"{origin} {origin.replace('http', 'ws', 1)}" for origin in others)]
    )


def cross_origin(page: str) -> dict[str, str]:
    """Return the CORS headers that let another node's page read a response.

    Cookies and client certificates are not allowed.
    """
    return {
        "Access-Control-Allow-Origin": page,
        "Access-Control-Expose-Headers": _EXPOSED,
        "Vary": "Origin",
    }


def check_browser(
    headers: MultiMapping[str],
    hosts: frozenset[str],
    is_nodes_page: Callable[[str], bool] = lambda _: False,
) -> str:
    """Raise Problem if another site's page sent the request from a user's browser.

    Return the Origin if the page belongs to another node, or "" otherwise.

    A page from evil.example can reach a loopback port by resolving its own name to 127.0.0.1, but
    the Host header then still says evil.example (421). The page can also send an ordinary
    cross-site request, which is detected through Origin or Sec-Fetch-Site (403). Clients other than
    browsers send neither header and are not affected.
    """
    host = headers.get("Host")
    is_single = len(headers.getall("Host", ())) == 1
    if host is not None and not (is_single and is_own_host(host, hosts)):
        raise Problem(
            "misdirected",
            f"this node does not answer requests for host {host[:100]!r}",
            hint="use its address, or localhost",
        )
    origin = headers.get("Origin")
    if origin is not None:
        if host is not None and _is_same(origin, host):
            return ""
        if host is not None and is_nodes_page(origin):
            return origin
        raise Problem("foreign_origin", f"pages from {origin[:100]!r} may not use this API")
    if headers.get("Sec-Fetch-Site") in ("cross-site", "same-site") and (
        # users may follow a link from another site to the dashboard
        headers.get("Sec-Fetch-Mode") != "navigate"
    ):
        raise Problem("foreign_origin", "pages from other sites may not use this API")
    return ""


def is_own_host(header: str, hosts: frozenset[str]) -> bool:
    """Return True if the Host is a loopback name, one of `hosts`, or an IP address.

    IP addresses are safe because DNS rebinding cannot forge them.
    """
    parts = _host_and_port(header)
    if parts is None:
        return False
    host = parts[0].removesuffix(".")
    if host == "localhost" or host.endswith(".localhost") or host in hosts:
        return True
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _host_and_port(authority: str) -> tuple[str, str] | None:
    """Split an authority into its host and port, or return None if it is malformed.

    The host is lowercased and has no brackets. The port may be "".
    """
    text = authority.strip().lower()
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or ":" not in host:
            return None
    else:
        host, colon, rest = text.partition(":")
        rest = colon + rest
    port = rest.removeprefix(":")
    if not host or (rest and not rest.startswith(":")) or (port and not port.isdecimal()):
        return None
    return host, port


def _is_same(origin: str, host: str) -> bool:
    """Return True if the Origin has the same host and port as the Host header.

    The scheme is ignored, because a reverse proxy may terminate TLS.
    """
    scheme, separator, authority = origin.partition("://")
    default = _SCHEMES.get(scheme)
    origin_parts, host_parts = _host_and_port(authority), _host_and_port(host)
    if not separator or default is None or origin_parts is None or host_parts is None:
        return False
    return origin_parts[0] == host_parts[0] and (origin_parts[1] or str(default)) == (
        host_parts[1] or str(default)
    )
