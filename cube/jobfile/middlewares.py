"""Declare and parse the middlewares of a group's sites.

One proxy serves all jobs and holds all site keys. These checks keep out values that it would
reject along with its whole configuration, and placeholders such as `{file.PATH}`, which it would
expand.
"""

import re
from collections.abc import Iterable
from ipaddress import IPv4Network
from itertools import accumulate

import msgspec

from cube.jobfile.section import Key, Section
from cube.jobfile.values import TEXT_MAPPING, Boolean, Custom, Text, Texts
from cube.model.job import PLAIN_JOB_BYTES_MAX, GroupSpec
from cube.model.middlewares import RESERVED_ADDRESSES, BasicAuth, Middleware
from cube.model.network.ingress import INGRESS_MAX, site_name
from cube.model.parsing.tree_reader import Table, as_text, shown
from cube.model.storage.stored_values import NAME, NAME_ACCEPTED

PREFIXES_MAX = 16
HEADERS_MAX = 32  # maximum number of request or response headers per middleware
REDIRECT_CHARS_MAX = 256
RANGES_MAX = 256  # maximum number of address ranges per allow list
# maximum number of redirects, prefixes, logins and allow lists per job, counted once for each site
PATTERNS_MAX = 256

_PREFIX = re.compile(r"/[A-Za-z0-9._~/-]{0,200}")
_HEADER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}")
_HEADER_VALUE = re.compile(r"[ -\[\]-z|~]{0,4096}")  # printable ASCII except \, { and }
# These headers describe the connection or the length of the body, so the proxy must set them.
_FRAMING_HEADERS = ("connection", "upgrade", "content-length", "transfer-encoding")
_LOCATION = re.compile(r"(\$\{[0-9]{1,2}\}|[!-\[\]-z|~])*")
# Python cannot validate the proxy's regular expressions (RE2), so only a subset is accepted.
_ATOM = (
    r"[A-Za-z0-9./:_~=&%#@,;-]|\\[./?+*()$&=:dwsS-]|\)"
    r"|\[\^?(?:a-z|A-Z|0-9|[A-Za-z0-9./_?#&=:]|\\[./dw])+-?\]"
)
_REGEX_TOKEN = re.compile(rf"(?:{_ATOM})(?:[*+?]\??)?|\((?:\?:)?|[|^$]")

BASIC_AUTH = Section(
    Key("secret", type=Text(NAME, NAME_ACCEPTED, required=True)),
    Key("user_header", type=Text(_HEADER_NAME, 'write a name such as "X-User"'), nullable=True),
    defaults=BasicAuth(),
)

MIDDLEWARE = Section(
    Key(
        "sites",
        type=Texts(INGRESS_MAX),
        help="The entries of `ingress` that the middleware applies to. By default, all of them.",
        example="[]",
    ),
    Key(
        "allow",
        type=Texts(RANGES_MAX),
        applies=lambda step: step.allow,
        help="The IPv4 addresses and ranges that may send requests. Others get status 403.",
        example='["192.0.2.0/24"]',
        default_note="everyone",
        more="../guides/domains.md#logins-and-allow-lists",
    ),
    Key(
        "basic_auth",
        type=Custom(
            json_schema=BASIC_AUTH.schema(),
            to_tree=lambda login: login and BASIC_AUTH.render(login),
            description="table",
        ),
        applies=lambda step: step.basic_auth,
        help="Asks for a password. `secret` names the secret that holds the users. The optional "
        "`user_header` names a request header that is set to the user's name.",
        example='{ secret = "staging-users" }',
        default_note="no login",
        more="../guides/domains.md#logins-and-allow-lists",
    ),
    Key(
        "redirect_from",
        type=Text(chars_max=REDIRECT_CHARS_MAX),
        nullable=True,
        help="A regular expression. Requests are redirected if it matches any part of the full URL. "
        "Groups, alternatives, simple classes, `^`, `$`, `*`, `+` and `?` are supported.",
        example='"^https://www[.](.*)"',
    ),
    Key(
        "redirect_to",
        type=Text(
            _LOCATION,
            "write a URL; braces are allowed only in references such as ${1}",
            chars_max=REDIRECT_CHARS_MAX,
        ),
        nullable=True,
        help="The text that replaces the match. `${1}` refers to the first capture group.",
        example='"https://${1}"',
    ),
    Key(
        "redirect_permanent",
        type=Boolean(),
        help="`true` redirects with status 301 instead of 302, or with 308 instead of 307 if the "
        "method is not GET.",
    ),
    Key(
        "strip_prefixes",
        type=Texts(PREFIXES_MAX, _PREFIX, 'write a path such as "/api"'),
        help="The first of these prefixes that matches is removed from the path, and sent in "
        "`X-Forwarded-Prefix`.",
        example='["/api"]',
    ),
    Key(
        "request_headers",
        type=TEXT_MAPPING,
        help="Headers to set in requests. An empty value removes the header. Values cannot contain "
        "braces or backslashes.",
        example='{ X-Script-Name = "/api" }',
    ),
    Key(
        "response_headers",
        type=TEXT_MAPPING,
        help="Headers to set in the group's responses, written like `request_headers`.",
        example='{ X-Frame-Options = "DENY" }',
    ),
    Key("compress", type=Boolean(), help="`true` compresses text responses with gzip or zstd."),
    defaults=Middleware(),
    intro="Steps that the proxy applies, in order, to the requests for the group's "
    "[sites](network.md#sites). Changing them does not restart tasks. A job can have up to "
    f"{PATTERNS_MAX} redirects, prefixes, logins and allow lists, and {PLAIN_JOB_BYTES_MAX >> 10} "
    "KiB of middlewares. A middleware counts once for each site that uses it.",
)


def read_middleware(table: Table) -> Middleware:
    """Parse one middleware, recording every error in `table`."""
    step = Middleware(
        **MIDDLEWARE.read_all(
            table,
            sites=tuple(str(site_name(site)) for site in MIDDLEWARE.read(table, "sites")),
            request_headers=lambda: _headers(table.table("request_headers")),
            response_headers=lambda: _headers(table.table("response_headers")),
            allow=lambda: _ranges(table),
            basic_auth=lambda: _login(table) if table.has("basic_auth") else None,
        )
    )
    if not _is_simple_regex(step.redirect_from):
        hint = "accepted: text, groups, |, simple classes, ^, $, *, + and ?"
        table.error("redirect_from", "is not a supported regular expression", hint)
    is_incomplete = bool(step.redirect_from) != bool(step.redirect_to)
    if is_incomplete and table.ok("redirect_from", "redirect_to"):
        table.error("redirect_to", "must be set together with redirect_from")
    table.close()
    return step


def check_proxy_load(root: Table, groups: Iterable[GroupSpec]) -> None:
    """Record an error if a job's middlewares would take too much of the proxy's time and memory.

    The proxy has a copy of a middleware for each site, so a small job can multiply its size.
    """
    patterns = size_bytes = 0
    for group in groups:
        for step in group.middlewares:
            copies = sum(map(step.applies_to, group.ingress))
            patterns += copies * (bool(step.redirect_from) + len(step.strip_prefixes))
            patterns += copies * (bool(step.allow) + bool(step.basic_auth))
            size_bytes += copies * len(msgspec.json.encode(step))
    for found, limit, unit in (
        (patterns, PATTERNS_MAX, "redirects, prefixes, logins and allow lists"),
        (size_bytes, PLAIN_JOB_BYTES_MAX, "bytes"),
    ):
        if found > limit:
            root.errors.add(
                "groups",
                f"the middlewares contain {found} {unit}, counted once for each site; the maximum "
                f"is {limit}",
                "use fewer middlewares, or set `sites` to limit each middleware to the sites that "
                "need it",
            )


def _ranges(table: Table) -> tuple[str, ...]:
    """Read an allow list, and return its ranges in CIDR notation."""
    if table.raw("allow") in ([], ()):
        table.error("allow", "is empty", "list the addresses, or remove the key to allow everyone")
    ranges = []
    for text in MIDDLEWARE.read(table, "allow"):
        try:
            network = IPv4Network(text, strict=False)
        except ValueError:
            hint = (
                "allow lists do not support IPv6 addresses"
                if ":" in text
                else "write a range such as 192.0.2.0/24"
            )
            table.error("allow", f"{shown(text)} is not an IPv4 address or range", hint)
            continue
        if network.subnet_of(RESERVED_ADDRESSES):
            hint = "any IPv6 client can appear to come from this range"
            table.error("allow", f"{shown(text)} is a reserved address", hint)
        ranges.append(str(network))
    return tuple(ranges)


def _login(step: Table) -> BasicAuth:
    table = step.table("basic_auth")
    login = BasicAuth(**BASIC_AUTH.read_all(table))
    if login.user_header.lower() in _FRAMING_HEADERS:
        table.error("user_header", "is not a header that a site can set")
    table.close()
    return login


def _headers(table: Table) -> dict[str, str]:
    headers: dict[str, str] = {}
    for name, value in table.entries(HEADERS_MAX, "headers"):
        text = as_text(value)
        if not _HEADER_NAME.fullmatch(name) or name.lower() in _FRAMING_HEADERS:
            table.error(name, "is not a header that a site can set")
        elif text is None or not _HEADER_VALUE.fullmatch(text):
            table.error(name, "must be at most 4096 ASCII characters, without {, } or \\")
        else:
            headers[name] = text
    return headers


def _is_simple_regex(text: str) -> bool:
    tokens = _REGEX_TOKEN.findall(text)
    depths = [0, *accumulate({"(": 1, ")": -1}.get(token[0], 0) for token in tokens)]
    return "".join(tokens) == text and min(depths) == depths[-1] == 0
