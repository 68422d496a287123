"""The proxy's configuration for load balancers: a health check, and service for trusted ones."""

from collections.abc import Sequence

from cube.model.broken_paths import isolated_nodes
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.network.ingress import ALIVE_PATH, DIRECTORY, HEALTH_FILE, HEALTH_PATH

Route = dict[str, object]

# The first value is the visitor's protocol. Traefik sends `wss` for WebSockets.
_WAS_ENCRYPTED = {"X-Forwarded-Proto": {"pattern": r"(?i)^(https|wss)\s*(,|$)"}}


def wants_visitors(state: ClusterState, node_id: NodeId) -> bool:
    """Return True if the node's health check should pass while its proxy runs.

    The quorum does not count. A node that is cut off sees the same as the last survivor does, so
    every node would fail the check whenever the quorum is lost.
    """
    node = state.nodes.get(node_id)
    if node is None or node_id in isolated_nodes(state):
        return False
    return node.drain_deadline_ms is None and node.shutdown is None


def health_route(*, is_forwarded: bool) -> Route:
    """Return the route that answers health checks, for any client and host name.

    The answer depends on a file, so that a drain does not reload the proxy. A check that another
    node has forwarded always fails, because that node has no healthy proxy.
    """
    passing = {
        "match": [{"file": {"root": DIRECTORY, "try_files": [HEALTH_FILE]}}],
        "handle": [_answer(200, "ok")],
    }
    why = "this node has no healthy proxy" if is_forwarded else "this node is out of service"
    routes = [*([] if is_forwarded else [passing]), {"handle": [_answer(503, why)]}]
    return _subroute({"path": [HEALTH_PATH]}, routes)


def alive_route() -> Route:
    """Return the route that answers the proxy's own check."""
    return {"match": [{"path": [ALIVE_PATH]}], "handle": [_answer(200, "ok")], "terminal": True}


def _answer(status: int, text: str) -> dict[str, object]:
    return {
        "handler": "static_response",
        "status_code": status,
        "headers": {"Cache-Control": ["no-store"]},
        "body": f"{text}\n",
    }


def decrypted_routes(trusted_proxies: Sequence[str], https_routes: Sequence[Route]) -> list[Route]:
    """Return the routes that treat plain HTTP as HTTPS if a trusted balancer has decrypted it.

    Its other requests are still redirected, because their visitors did not use HTTPS.
    """
    match = {"remote_ip": {"ranges": list(trusted_proxies)}, "header_regexp": _WAS_ENCRYPTED}
    return [_subroute(match, https_routes)] if trusted_proxies else []


def nameless_policies(trusted_proxies: Sequence[str], host: str) -> list[dict[str, object]]:
    """Return the TLS policies that show `host`'s certificate to a trusted balancer.

    They must come last, and then apply if the handshake names no site. Other clients are refused,
    so a scan of the node's address reveals no names.
    """
    policy: dict[str, object] = {
        "match": {"remote_ip": {"ranges": list(trusted_proxies)}},
        "certificate_selection": {"any_tag": [host]},
    }
    return [policy] if trusted_proxies else []


def _subroute(match: object, routes: Sequence[object]) -> Route:
    handler = {"handler": "subroute", "routes": list(routes)}
    return {"match": [match], "handle": [handler], "terminal": True}
