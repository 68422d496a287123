"""Translate a site's middlewares to Caddy handlers.

The job file parser has already rejected values that contain placeholders.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

from cube.model.logins import Users
from cube.model.middlewares import Middleware
from cube.sites.core.access_config import USER_NAME, Handler, guard_handlers
from cube.sites.core.header_config import aliases_of, deletion

AMBIGUOUS_PATH: Handler = {
    "handler": "static_response",
    "status_code": 400,
    "body": "ambiguous path\n",
}

# Caddy can match and replace text in a header, so redirects use this one as a variable.
_URL_HEADER = "Cube-Url"
_URL = f"{{http.request.header.{_URL_HEADER}}}"
_QUERY = "{http.request.uri.query}"
# A replacement can multiply a URL's length, so URLs of 8,000 characters or more are rejected. RE2
# limits each repetition to 1,000.
_LONG_URL = "^" + ".{1000}" * 8
_IS_LONG_URL = "cube_long_url"  # the name of a request's variable
_SET_URL: Handler = {
    "handler": "headers",
    "request": {"set": {_URL_HEADER: ["https://{http.request.hostport}{http.request.uri}"]}},
}
# These set the URL as a service may read it: decoded, and without repeated slashes.
_SET_PLAIN_URL: list[Handler] = [
    {"handler": "headers", "request": change}
    for change in (
        {"set": {_URL_HEADER: ["{http.request.uri.path}"]}},
        {"replace": {_URL_HEADER: [{"search_regexp": "//+", "replace": "/"}]}},
        {"set": {_URL_HEADER: [f"https://{{http.request.hostport}}{_URL}?{_QUERY}"]}},
        {"replace": {_URL_HEADER: [{"search_regexp": "[?]$", "replace": ""}]}},
    )
]
_DELETE_URL: Handler = deletion([_URL_HEADER])
_COMPRESS: Handler = {
    "handler": "encode",
    "encodings": {"gzip": {}, "zstd": {}},
    "prefer": ["gzip", "zstd"],
    "minimum_length": 1024,
}


def handlers(steps: Sequence[Middleware], users: Mapping[str, Users]) -> Iterator[Handler]:
    """Yield the handlers that precede the site's `reverse_proxy` handler."""
    names = {name for step in steps for name in _request_headers(step)}
    if aliases := sorted({alias for name in names for alias in aliases_of(name)}):
        yield deletion(aliases)
    for number, step in enumerate(steps):
        if step.guard:
            yield from guard_handlers(step.guard, users)
        if step.redirect_from:
            yield _redirect(step)
        if step.strip_prefixes:
            yield {
                "handler": "subroute",
                "routes": _strip_routes(step.strip_prefixes, f"strip{number}"),
            }
        if step.compress:
            yield _COMPRESS


def long_url_route(hosts: Sequence[str]) -> dict[str, object]:
    """Return the route that marks long URLs. It must precede the routes of sites with redirects.

    All sites share this route, because its pattern takes 0.5 MB of the proxy's memory.
    """
    mark = _if_url_matches(_LONG_URL, {"handler": "vars", _IS_LONG_URL: "yes"})
    steps = [_SET_URL, {"handler": "subroute", "routes": [mark]}, _DELETE_URL]
    return {"match": [{"host": list(hosts)}], "handle": steps}


def proxy_headers(steps: Sequence[Middleware], *, is_tls: bool) -> dict[str, object]:
    """Return the `headers` option of the site's `reverse_proxy` handler.

    The option takes precedence over the X-Forwarded-* headers that the handler sets. Responses pass
    through the steps in reverse order.
    """
    # Caddy would otherwise send the address of an HTTPS upstream as the host.
    host = {"host": "{http.request.hostport}"} if is_tls else {}
    changes = {
        "request": _changes([host, *map(_request_headers, steps)]),
        "response": _changes([step.response_headers for step in reversed(steps)]),
    }
    return {side: change for side, change in changes.items() if change}


def _request_headers(step: Middleware) -> dict[str, str]:
    """Return the step's headers, with the user's name, which a client could list in Connection."""
    name = step.basic_auth.user_header if step.basic_auth else ""
    return ({name: USER_NAME} if name else {}) | step.request_headers


def _changes(tables: Sequence[Mapping[str, str]]) -> dict[str, object]:
    final = {name.lower(): value for table in tables for name, value in table.items()}
    changes = {
        "set": {name: [value] for name, value in final.items() if value},
        "delete": [name for name, value in final.items() if not value],
    }
    return {kind: change for kind, change in changes.items() if change}


def _strip_routes(prefixes: Sequence[str], group: str) -> list[dict[str, object]]:
    """Return routes that strip the first matching prefix, and leave a leading slash."""
    patterns = [f"^{re.escape(prefix)}" for prefix in prefixes]
    return [
        {
            "group": group,  # at most one route of a group runs
            "match": [{"path_regexp": {"pattern": pattern}}],
            "handle": [
                {"handler": "headers", "request": {"set": {"X-Forwarded-Prefix": [prefix]}}},
                {"handler": "rewrite", "path_regexp": [{"find": f"{pattern}/?", "replace": "/"}]},
            ],
        }
        for prefix, pattern in zip(prefixes, patterns, strict=True)
    ]


def _redirect(step: Middleware) -> Handler:
    too_long = {"handler": "static_response", "status_code": 414}
    replacement = {"search_regexp": step.redirect_from, "replace": step.redirect_to}
    answer = {"handler": "static_response", "headers": {"Location": [_URL]}}
    for_get, for_others = (301, 308) if step.redirect_permanent else (302, 307)
    matched = [
        {"handle": [{"handler": "headers", "request": {"replace": {_URL_HEADER: [replacement]}}}]},
        {"match": [{"method": ["GET"]}], "handle": [answer | {"status_code": for_get}]},
        {"handle": [answer | {"status_code": for_others}]},
    ]
    routes = [
        {"match": [{"vars": {_IS_LONG_URL: ["yes"]}}], "handle": [too_long]},
        {"handle": [_SET_URL]},
        _if_url_matches(step.redirect_from, {"handler": "subroute", "routes": matched}),
        # A redirect may hide a path, so another spelling of that path must not get past it.
        {"handle": _SET_PLAIN_URL},
        _if_url_matches(step.redirect_from, AMBIGUOUS_PATH),
        {"handle": [_DELETE_URL]},
    ]
    return {"handler": "subroute", "routes": routes}


def _if_url_matches(pattern: str, handler: Handler) -> dict[str, object]:
    return {"match": [{"header_regexp": {_URL_HEADER: {"pattern": pattern}}}], "handle": [handler]}
