"""Configure the proxy's access log, and parse its lines.

The proxy removes credentials before it writes a line. Any header or query parameter may be one, so
it removes them all, also from the errors that it prints.
"""

import re
from collections.abc import Iterator

import msgspec

from cube.model.ids import JobId
from cube.model.network.forwarded import forwarded_client
from cube.model.network.ingress import ADMIN_DIRECTORY, HEALTH_PATH
from cube.model.network.site_traffic import SiteRequest
from cube.sites.core.access_config import USER_NAME
from cube.sites.core.site_claims import SiteClaims

SPOOL_NAME = "requests"  # the proxy appends `.log`, or a time and `.log` after a rotation
# The proxy's own files only have to last until the agent reads them. They hold 100,000 requests.
SPOOL_FILE_MIB = 8
SPOOL_FILES_MAX = 4
PATH_CHARS_MAX = 400
FIELD_CHARS_MAX = 300
CLIENT_LEFT = 499  # the status that nginx logs if the client did not wait for the response
_ACCESS_LOGGER = "http.log.access"

# Keeps the path, and the character that starts its query, fragment or `;parameters`. An absolute
# URL loses its authority, which may hold a password. Go uses its fast matcher only for patterns of
# up to 500 instructions, and `{0,N}` would take 2N.
_URI = rf"(?s)^(?:[^/?#]*://)?[^/?#]*([^?#;]{{{PATH_CHARS_MAX}}}|[^?#;]*[?#;]?).*"
_CUT = {"filter": "regexp", "regexp": f"(?s)^(.{{{FIELD_CHARS_MAX}}}).*", "value": "$1"}
_DELETED = (
    "request>headers",
    "request>client_ip",
    "request>remote_port",
    "request>tls",
    "request>transfer_encoding",
    "resp_headers",
)
_ENCODER = {
    "format": "filter",
    "wrap": {"format": "json"},
    "fields": {
        **{name: {"filter": "delete"} for name in _DELETED},
        "request>uri": {"filter": "regexp", "regexp": _URI, "value": "$1"},
        "request>host": _CUT,
        "request>method": _CUT,
        "user_id": _CUT,
    },
}
LOGGING: dict[str, object] = {
    "logs": {
        "default": {"encoder": _ENCODER, "exclude": [_ACCESS_LOGGER]},
        "requests": {
            "encoder": _ENCODER,
            "include": [_ACCESS_LOGGER],
            # A socket would hold up requests while the agent is busy, and stdout while Docker is.
            "writer": {
                "output": "file",
                "filename": f"{ADMIN_DIRECTORY}/{SPOOL_NAME}.log",
                "roll_size_mb": SPOOL_FILE_MIB,
                "roll_keep": SPOOL_FILES_MAX - 1,
                "roll_gzip": False,
            },
        },
    }
}
# Caddy 2.6 can neither keep only some headers nor add a field. These therefore share the field for
# the user's name. No header or name can contain a newline.
_VISITOR = USER_NAME + "".join(
    f"\n{{http.request.header.{name}}}" for name in ("X-Forwarded-For", "User-Agent", "Upgrade")
)
VISITOR_ROUTE: dict[str, object] = {
    "handle": [{"handler": "map", "destinations": ["{http.auth.user.id}"], "defaults": [_VISITOR]}]
}


class _Request(msgspec.Struct, gc=False):
    remote_ip: str
    method: str
    host: str
    uri: str


class _Line(msgspec.Struct, gc=False):
    ts: float
    request: _Request
    duration: float
    size: int
    status: int
    user_id: str = ""


_CHALLENGE = re.compile(r"/\.well-known/acme-challenge/[\w-]+")
_LINE = msgspec.json.Decoder(_Line)


def parse_requests(
    data: bytes, claims: SiteClaims, trusted_proxies: tuple[str, ...]
) -> Iterator[tuple[JobId, SiteRequest]]:
    """Yield the requests in these lines with their jobs.

    Damaged lines, unknown sites, the health checks of load balancers and Cube's own probes before
    it orders a certificate are skipped.
    """
    for text in data.splitlines():
        try:
            line = _LINE.decode(text)
        except ValueError, RecursionError:
            continue
        asked = line.request
        user, forwarded_for, user_agent, upgrade = _fields(line.user_id)
        # Caddy logs 0 if it sent no response, and version 2.6 also does for a WebSocket.
        status = line.status or (101 if upgrade else CLIENT_LEFT)
        if not (0 <= line.duration <= line.ts < 2**33 and status >= 100):
            continue
        claim = claims.find(asked.host, asked.uri, int((line.ts - line.duration) * 1000))
        if claim is None or asked.uri == HEALTH_PATH:
            continue
        if status == 200 and _CHALLENGE.fullmatch(asked.uri) and user_agent == "cube":
            continue
        client = asked.remote_ip
        if forwarded_for and trusted_proxies:
            client = forwarded_client(f"{forwarded_for},{client}", trusted_proxies)
        request = SiteRequest(
            int(line.ts * 1000),
            claim.host + claim.path,
            claim.group,
            client,
            asked.method,
            asked.host,
            asked.uri,
            status,
            line.size,
            round(line.duration * 1000, 3),
            user,
            user_agent,
        )
        yield claim.job_id, request


def _fields(user_id: str) -> list[str]:
    """Return the user's name and the logged headers, of which the last may have been cut off."""
    parts = user_id.split("\n")
    if len(parts) == 2:  # only the end of X-Forwarded-For could be trusted
        parts.pop()
    return [*parts, "", "", ""][:4]
