"""Read routes from the environment variables of nginx-proxy.

See https://github.com/nginx-proxy/nginx-proxy/tree/main/docs
"""

from collections.abc import Iterator

from cube.compose.routes.route import (
    Match,
    Route,
    Service,
    scheme_of,
    scheme_problem,
    split_list,
    under,
)
from cube.model.middlewares import Middleware

_SCHEMES = {"grpc": "h2c", "grpcs": "https"}
# the ranges in nginx-proxy's network_internal.conf
_INTERNAL = Middleware(allow=("127.0.0.0/8", "10.0.0.0/8", "192.168.0.0/16", "172.16.0.0/12"))


def nginx_proxy_routes(service: Service) -> Iterator[Route]:
    """Yield the route in VIRTUAL_HOST, unless the variable seems to be meant for the service itself."""
    env = service.env
    path = f"{service.path}.environment.VIRTUAL_HOST"
    if env.get("VIRTUAL_HOST_MULTIPORTS"):
        yield Route(
            service.group, path, (), problem="Cube does not support VIRTUAL_HOST_MULTIPORTS"
        )
        return
    has_other_proxy = any(key.startswith(("traefik.", "caddy")) for key in service.labels)
    # Pi-hole reads a variable of the same name.
    is_own = "pihole" in service.image and not env.get("VIRTUAL_PORT")
    if "VIRTUAL_HOST" not in env or has_other_proxy or is_own:
        return
    prefix = env.get("VIRTUAL_PATH", "")
    is_plain = not prefix or prefix.startswith("/")
    matches = tuple(
        Match(
            None if host.startswith("~") or "*" in host or "/" in host else host,
            prefix if is_plain else "",
            is_partial=not is_plain,
        )
        for host in split_list(env["VIRTUAL_HOST"].lower()) or [""]
    )
    guard = ""
    access = env.get("NETWORK_ACCESS", "external")
    if access not in ("external", "internal"):
        guard = "NETWORK_ACCESS is neither internal nor external"
    elif under(service.labels, "com.github.nginx-proxy.nginx-proxy.ssl_verify_client"):
        guard = "Cube does not check client certificates"
    scheme = scheme_of(env.get("VIRTUAL_PROTO"))
    problem = scheme_problem(scheme := _SCHEMES.get(scheme, scheme))
    if env.get("VIRTUAL_DEST"):
        problem = "Cube does not support path rewriting with VIRTUAL_DEST"
    port = service.port(env.get("VIRTUAL_PORT"))
    remark = ""
    if not port and not env.get("VIRTUAL_PORT"):
        port = 80
        remark = "to use a different port, set VIRTUAL_PORT"
    priority = len(prefix.rstrip("/"))
    steps = (_INTERNAL,) if access == "internal" else ()
    yield Route(service.group, path, matches, port, priority, guard, problem, remark, scheme, steps)
