"""What a browser may be tricked into, which pages may use this node's API, and how their WebSockets say who
asks. Decisions only.

A page is of whoever served it. Those that may use a node's API are its own and those of the cluster's
other nodes: so a page goes on with another node when its own has gone.

Any IP address counts as this node's own Host, because no name server can redirect one. So a node behind a
forwarded port needs no configuration. Cost: only Origin tells apart two pages of one address and two
ports.
"""

from __future__ import annotations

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

# Of the WebSocket of handlers/task_exec. A page can set no header there, and a URL is written down in many
# places: it offers a second protocol, `cube.token.` and its token in Base64 for URLs without padding.
EXEC_PROTOCOL = "cube.exec"
_TOKEN = "cube.token."
_SCHEMES = {"http": 80, "https": 443}
PORT_DIGITS_MAX = 5
# Other nodes that a page may turn to: with more, the header would be too long for some proxies.
PAGE_NODES_MAX = 16
# Where nobody is asked for a token, whoever listens at a dead node's port could have a browser of that host
# use the API. A page that is open goes on for so long.
HEIR_MS = 3_600_000
# What a policy can name: browsers ignore addresses of IPv6 there.
_NAMEABLE = re.compile(r"[a-zA-Z0-9.-]{1,253}:\d{1,5}")
# Headers of answers that a page of another node may read.
_EXPOSED = (
    "X-Cube-Index, X-Cube-Time, X-Cube-Node, X-Cube-Quorum, X-Cube-CA, X-Request-Id, Date, ETag, "
    "Retry-After"
)
# Of the answer to the question that a browser asks before a request of a page of another node.
PREFLIGHT = {
    "Access-Control-Allow-Methods": "GET, POST, PUT, DELETE",
    "Access-Control-Allow-Headers": (
        "Authorization, Content-Type, Idempotency-Key, If-Match, If-None-Match, Last-Event-ID"
    ),
    "Access-Control-Max-Age": "600",
}


def protocols_of(headers: Mapping[str, str]) -> list[str]:
    """Those that a WebSocket's client offers."""
    offered = headers.get("Sec-WebSocket-Protocol", "")
    return [one.strip() for one in offered.split(",") if one.strip()]


def token_offered(headers: Mapping[str, str]) -> str | None:
    """Among the protocols; None: there is none. What is not Base64 comes back empty, which is no token."""
    found = [one.removeprefix(_TOKEN) for one in protocols_of(headers) if one.startswith(_TOKEN)]
    if not found:
        return None
    try:
        return urlsafe_b64decode(found[0] + "=" * (-len(found[0]) % 4)).decode("ascii")
    except ValueError:
        return ""


class NodePages:
    """Pages that the nodes of the cluster have served, by the state: of no node that was removed or that is
    elsewhere now. They bring their tokens themselves, so that an address is worth nothing without one."""

    def __init__(
        self,
        state: Callable[[], ClusterState],
        nodes_at: Callable[[str], frozenset[NodeId]],
        scheme: str,
        now_ms: Callable[[], int],
        *,
        tokens: bool,
    ) -> None:
        """`nodes_at`: by `host:port` of their API. `tokens` False: nobody is asked for one."""
        self._state = state
        self._nodes_at = nodes_at
        self._scheme = scheme
        self._now_ms = now_ms
        self._tokens = tokens

    def has(self, origin: str) -> bool:
        """`origin`: as a browser writes it."""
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
        return self._tokens or not is_gone or self._now_ms() - node.status_at_ms < HEIR_MS

    def others(self, here: NodeId) -> tuple[str, ...]:
        """Where a page of this node may go on: `https://10.0.0.2:7700`, of PAGE_NODES_MAX nodes at most."""
        nodes = sorted(self._state().nodes.values(), key=lambda node: node.name)
        found = [
            f"{self._scheme}://{node.facts.http_address}"
            for node in nodes
            if node.id != here
            and node.status not in (NodeStatus.DOWN, NodeStatus.LEFT)
            and _NAMEABLE.fullmatch(node.facts.http_address)
        ]
        # Not the first by name: those may be of one room.
        return tuple(found[:: max(1, math.ceil(len(found) / PAGE_NODES_MAX))])


def connect_sources(others: Iterable[str]) -> str:
    """Of a page's Content-Security-Policy: what may follow `connect-src`. `others`: see NodePages."""
    return " ".join(["'self'", *(f"{one} {one.replace('http', 'ws', 1)}" for one in others)])


def cross_origin(page: str) -> dict[str, str]:
    """Headers by which a browser gives the answer to this page, which is another node's. It sends no
    cookies, and no certificates."""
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
    """The request was not sent by another site's page in somebody's browser. The Origin where it was a page
    of another node, else empty. Raises Problem.

    A page of evil.example reaches a loopback port by making its own name mean 127.0.0.1: then the
    Host header still says evil.example (421). Or it sends a request to us as it may to anyone: then
    Origin or Sec-Fetch-Site says so (403). Programs send neither; nothing here stops them.
    """
    host = headers.get("Host")
    is_one = len(headers.getall("Host", ())) == 1
    if host is not None and not (is_one and is_own_host(host, hosts)):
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
        raise Problem("foreign_origin", f"pages of {origin[:100]!r} may not use this API")
    if headers.get("Sec-Fetch-Site") in ("cross-site", "same-site") and (
        headers.get("Sec-Fetch-Mode") != "navigate"  # a link to the dashboard is fine
    ):
        raise Problem("foreign_origin", "pages of other sites may not use this API")
    return ""


def is_own_host(header: str, hosts: frozenset[str]) -> bool:
    """An address (no name server can bend it), a loopback name, or one of `hosts`."""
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
    """Lower case, without brackets; None for what is no authority. An absent port is ""."""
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
    """Host and port agree. The scheme may differ: a proxy before us may speak TLS."""
    scheme, separator, authority = origin.partition("://")
    default = _SCHEMES.get(scheme)
    theirs, ours = _host_and_port(authority), _host_and_port(host)
    if not separator or default is None or theirs is None or ours is None:
        return False
    return theirs[0] == ours[0] and (theirs[1] or str(default)) == (ours[1] or str(default))
