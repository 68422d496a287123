"""Limit the requests that arrive through the dashboard's site, and find their visitors' addresses.

The site is public even where the API's port is not. The proxy marks each request with a header. A
client gains nothing by sending that header itself, because it only narrows what the client may do.
"""

from aiohttp import web

from cube.api.errors import Problem
from cube.model.cluster import ClusterState
from cube.model.entry_nodes import proxy_addresses
from cube.model.ids import NodeId
from cube.model.network.forwarded import forwarded_client
from cube.model.network.ingress import DASHBOARD_HEADER
from cube.model.site_clients import trusted_proxies


def check_route(request: web.BaseRequest, path: str) -> None:
    """Raise Problem if the request came through the site, and the route is not one for users."""
    is_for_users = path == "/" or path.startswith(("/ui", "/v1/"))
    if DASHBOARD_HEADER in request.headers and (not is_for_users or "/internal/" in path):
        hint = "use a node's own address"
        raise Problem("not_found", "this route is not available on the dashboard's site", hint=hint)


def client_address(request: web.BaseRequest, state: ClusterState, here: NodeId) -> str:
    """Return the client's address, as this node's proxy and any trusted balancers report it."""
    address = request.remote or ""
    if DASHBOARD_HEADER not in request.headers or address not in proxy_addresses(state, here):
        return address
    forwarded_for = request.headers.get("X-Forwarded-For", "")
    return forwarded_client(forwarded_for, trusted_proxies(state)) or address
