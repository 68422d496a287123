"""Remove the request headers with which a visitor could pose as the proxy.

PHP and other servers in the style of CGI read `_` and `.` in a header's name as `-`. Such *aliases*
of the proxy's own headers are removed too (GHSA-f59h-q822-g45g and GHSA-49wc-4hcv-v58q).
"""

import itertools
import re
from collections.abc import Iterable, Sequence

from cube.sites.core.access_config import Handler

SEPARATORS_MAX = 4  # a longer name has too many aliases to list, so their beginnings are matched
# After an upgrade to another version of HTTP, or to HTTP over TLS (RFC 2817), the proxy would relay
# further requests without checking them. A server may ignore any upgrade (RFC 9110, section 7.8).
_HTTP_UPGRADE = {"Upgrade": {"pattern": r"(?i)(^|[\s,])(h[0-9]|(http|tls)([^a-z-]|$))"}}
# Traefik discards these headers of a client, so applications that were written for it trust them.
# Caddy itself guards only X-Forwarded-For, -Host and -Proto.
_PROXY_ONLY = tuple(
    f"X-Forwarded-{name}" for name in ("Method", "Port", "Prefix", "Server", "Tls*", "Uri")
)
_FORWARDED_ALIASES = "x_forwarded*", "x.forwarded*", "x-forwarded_*", "x-forwarded.*"


def header_routes(trusted_proxies: Sequence[str]) -> list[dict[str, object]]:
    """Return the routes that must precede those of all sites."""
    # A trusted proxy passes aliases on, so they are removed from its requests too.
    aliases = deletion([*_FORWARDED_ALIASES, *aliases_of("X-Real-Ip")])
    upgrade = deletion(["Upgrade", "Http2-Settings"])
    return [
        {"handle": [aliases]},
        _untrusted_client_route(trusted_proxies),
        {"match": [{"header_regexp": _HTTP_UPGRADE}], "handle": [upgrade]},
    ]


def aliases_of(name: str) -> list[str]:
    """Return the other spellings of a header's name. A final `*` stands for any text."""
    first, *rest = re.split("[-_.]", name.lower())
    ending = "*" if len(rest) > SEPARATORS_MAX else ""
    choices = ([separator + word for separator in "-_."] for word in rest[:SEPARATORS_MAX])
    spellings = (first + "".join(words) + ending for words in itertools.product(*choices))
    return [spelling for spelling in spellings if spelling != name.lower()]


def deletion(names: Iterable[str]) -> Handler:
    """Return the handler that removes these headers from a request."""
    return {"handler": "headers", "request": {"delete": list(names)}}


def _untrusted_client_route(trusted_proxies: Sequence[str]) -> dict[str, object]:
    """Return the route that replaces or removes the headers that only a proxy may send."""
    changes = {
        "set": {"X-Real-Ip": ["{http.request.remote.host}"]},
        "delete": list(_PROXY_ONLY),
        # `reverse_proxy` drops the headers that Connection names, even those that earlier handlers
        # have set. The replacement is not empty, so that the remaining text cannot form a name.
        "replace": {
            "Connection": [{"search_regexp": "(?i)x-(real-ip|forwarded-)", "replace": "_"}]
        },
    }
    route: dict[str, object] = {"handle": [{"handler": "headers", "request": changes}]}
    if trusted_proxies:
        route["match"] = [{"not": [{"remote_ip": {"ranges": list(trusted_proxies)}}]}]
    return route
