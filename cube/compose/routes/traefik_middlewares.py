"""Translate the middlewares that a project's Traefik labels define to those of sites.

A middleware is translated only if all of its options are known, because any other option may
restrict access. See https://doc.traefik.io/traefik/middlewares/http/overview/
"""

import re
from collections.abc import Sequence
from typing import Any

from cube.compose.routes.route import Service, by_name, split_list, under
from cube.compose.routes.traefik_access import KNOWN, Options, access_tree, named
from cube.jobfile.middlewares import read_middleware
from cube.model.middlewares import MIDDLEWARES_MAX, Middleware
from cube.model.parsing.tree_reader import Errors, Table
from cube.model.units import whole_number

CHAIN_DEPTH_MAX = 4  # maximum nesting of chain middlewares
OWN_PROVIDER = re.compile(r"@(docker|swarm)$")
TRUE = ("true", "1", "t")

# what every site does: redirect to HTTPS, and tell the service that the client used HTTPS
_IMPLIED = re.compile(
    r"redirectscheme\.(scheme=https|permanent=.*|port=443)|headers\.ssl(temporary)?redirect=.*"
    r"|headers\.(customrequestheaders|sslproxyheaders)\.x-forwarded-proto=https"
    r"|headers\.forcestsheader=.*|stripprefix\.forceslash=.*"
)
# Later entries of these two tables take precedence.
_HEADER_FLAGS = {
    "framedeny": ("x-frame-options", "DENY"),
    "contenttypenosniff": ("x-content-type-options", "nosniff"),
    "browserxssfilter": ("x-xss-protection", "1; mode=block"),
}
_HEADER_VALUES = {
    "customframeoptionsvalue": "x-frame-options",
    "custombrowserxssvalue": "x-xss-protection",
    "contentsecuritypolicy": "content-security-policy",
    "contentsecuritypolicyreportonly": "content-security-policy-report-only",
    "referrerpolicy": "referrer-policy",
    "permissionspolicy": "permissions-policy",
}
_STS_FLAGS = {"stsincludesubdomains": "; includeSubDomains", "stspreload": "; preload"}
_KNOWN = re.compile(
    r"compress|stripprefix\.prefixes|redirectregex\.(regex|replacement|permanent)"
    r"|headers\.(custom(request|response)headers\..+|stsseconds|"
    + "|".join([*_HEADER_FLAGS, *_HEADER_VALUES, *_STS_FLAGS])
    + f")|{KNOWN}"
)

Definitions = dict[str, Options]  # by name; an unusable definition is empty


def definitions_in(services: Sequence[Service]) -> Definitions:
    """Return the project's middlewares. Traefik discards one that has conflicting definitions."""
    found: Definitions = {}
    for service in services:
        for name, options in by_name(service.labels, "traefik.http.middlewares.").items():
            own = named(options, service.project, name)
            found[name] = own if found.get(name, own) == own else {}
    return found


def middleware_names(text: str) -> list[str]:
    return [OWN_PROVIDER.sub("", name) for name in split_list(text.lower())]


def expand(names: list[str], definitions: Definitions) -> list[Options]:
    """Return the options of these middlewares in order, following chains. Unknown ones are empty."""
    for _ in range(CHAIN_DEPTH_MAX):
        if len(names) <= MIDDLEWARES_MAX:
            names = [inner for name in names for inner in _members(name, definitions)]
    return [definitions.get(name, {}) for name in names] if len(names) <= MIDDLEWARES_MAX else [{}]


def _members(name: str, definitions: Definitions) -> list[str]:
    options = definitions.get(name, {})
    is_chain = options.keys() == {"chain.middlewares"}
    return middleware_names(options["chain.middlewares"]) if is_chain else [name]


def translate(used: Sequence[Options]) -> tuple[Middleware, ...] | None:
    """Return the equivalent middlewares of a site, or None if there are none."""
    steps = []
    for options in used:
        tree = _tree(options)
        errors = Errors()
        step = read_middleware(Table(errors, "", tree or {}))
        if tree is None or errors.found:
            return None
        steps.append(step)
    return tuple(step for step in steps if step != Middleware())


def _tree(written: Options) -> dict[str, Any] | None:
    """Return a middleware as a table of a job file, or None if it has an unknown option."""
    options = {
        key: value
        for key, value in written.items()
        if not _IMPLIED.fullmatch(f"{key}={value.lower()}")
    }
    kinds = {key.partition(".")[0] for key in written}
    headers = under(options, "headers.")
    sts_seconds = whole_number(headers.get("stsseconds", "0"), 18)
    if len(kinds) != 1 or not all(map(_KNOWN.fullmatch, options)) or sts_seconds is None:
        return None
    if kinds == {"redirectregex"} and not options.get("redirectregex.regex"):
        return None
    removed = {"authorization": ""} if _is_true(options, "basicauth.removeheader") else {}
    return access_tree(options) | {
        "redirect_from": options.get("redirectregex.regex") or None,
        "redirect_to": options.get("redirectregex.replacement") or None,
        "redirect_permanent": _is_true(options, "redirectregex.permanent"),
        "strip_prefixes": split_list(options.get("stripprefix.prefixes", "")),
        "request_headers": under(headers, "customrequestheaders.") | removed,
        "response_headers": _security_headers(headers, sts_seconds)
        | under(headers, "customresponseheaders."),
        "compress": _is_true(options, "compress"),
    }


def _security_headers(options: Options, sts_seconds: int) -> dict[str, str]:
    headers = dict(header for key, header in _HEADER_FLAGS.items() if _is_true(options, key))
    headers |= {name: options[key] for key, name in _HEADER_VALUES.items() if options.get(key)}
    if sts_seconds:
        flags = "".join(text for key, text in _STS_FLAGS.items() if _is_true(options, key))
        headers["strict-transport-security"] = f"max-age={sts_seconds}{flags}"
    return headers


def _is_true(options: Options, key: str) -> bool:
    return options.get(key, "").lower() in TRUE
