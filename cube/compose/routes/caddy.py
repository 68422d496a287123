"""Read routes from the labels of caddy-docker-proxy.

See https://github.com/lucaslorentz/caddy-docker-proxy#labels-to-caddyfile-conversion
"""

import re
from collections.abc import Iterator

from cube.compose.routes.route import (
    ALWAYS_FIRST,
    Match,
    Route,
    Service,
    scheme_of,
    scheme_problem,
    under,
)
from cube.model.parsing.tree_reader import shown

_UNVERIFIED = "Caddy would verify the service's certificate, but Cube does not"
_BLOCK = re.compile(r"caddy(_[0-9]+)?")
_ADDRESS = re.compile(r"(?:https?://)?([^:/]*)(?::80|:443)?(.*)")
_PROXY_KEY = re.compile(r"([0-9]+_)?reverse_proxy(_[0-9]+)?")
_UPSTREAMS = re.compile(
    r"(?:(?:\*|(?P<path>/[A-Za-z0-9._~/-]*)\*) +)?"
    r"\{\{ *upstreams(?: +(?P<scheme>[a-z][a-z0-9]*))?(?: +(?P<port>[0-9]+))? *\}\}"
)


def caddy_routes(service: Service) -> Iterator[Route]:
    """Yield a route for each `reverse_proxy` directive of each site block.

    Caddy merges the blocks that services declare for one host, so an unknown directive takes
    precedence over all routes to that host.
    """
    for block in filter(_BLOCK.fullmatch, service.labels):
        addresses = service.labels[block].lower().replace(",", " ").split()
        directives = under(service.labels, f"{block}.")
        proxies = [text for key, text in directives.items() if _PROXY_KEY.fullmatch(key)]
        if not proxies and (not addresses or addresses[0].startswith("(")):
            continue  # global options, or a snippet
        upstreams = [found for text in proxies if (found := _UPSTREAMS.fullmatch(text))]
        unknown = [key for key in directives if key != "tls" and not _PROXY_KEY.fullmatch(key)]
        guard = f"Cube does not implement the directive {shown(unknown[0])}" if unknown else ""
        if guard or not addresses or not proxies or len(upstreams) < len(proxies):
            yield Route(
                service.group,
                service.labels_path,
                tuple(_match(address, "") for address in addresses),
                service.port(upstreams[0]["port"] if upstreams else None),
                ALWAYS_FIRST,
                guard,
                "only a host name with `reverse_proxy: {{upstreams PORT}}` is converted",
            )
            continue
        for found in upstreams:
            path = found["path"] or ""
            yield Route(
                service.group,
                service.labels_path,
                tuple(_match(address, path) for address in addresses),
                service.port(found["port"] or "80"),
                len(path),
                problem=_UNVERIFIED
                if found["scheme"] == "https"
                else scheme_problem(found["scheme"]),
                scheme=scheme_of(found["scheme"]),
            )


def _match(address: str, path: str) -> Match:
    found = _ADDRESS.fullmatch(address)
    assert found is not None, "the pattern matches any word"
    host = found[1] if found[1] and "*" not in found[1] else None
    return Match(host, path, is_partial=bool(found[2]))
