"""Parse the rule of a Traefik router into the hosts and paths that it may match.

The result never covers fewer requests than the rule, so that a protected route is not overlooked.
See https://doc.traefik.io/traefik/reference/routing-configuration/http/routing/rules-and-priority/
"""

import re
from collections import deque

from cube.compose.routes.route import ANYTHING, Match
from cube.compose.routes.traefik_hosts import host_matches

RULE_CHARS_MAX = 4_096
DEPTH_MAX = 16  # maximum nesting of parentheses and negations
MATCHES_MAX = 64  # maximum number of alternatives that a rule may expand to

_TOKEN = re.compile(r'`[^`]*`|"[^"\\]*"|&&|\|\||\w+|\S')
_PLAIN_PATH = re.compile(r"/[A-Za-z0-9._~/-]*")


def parse_rule(rule: str) -> tuple[Match, ...]:
    """Return the alternatives of a version 2 or 3 rule. An invalid rule may match anything."""
    if len(rule) > RULE_CHARS_MAX:
        return (ANYTHING,)
    tokens = deque(_TOKEN.findall(rule))
    try:
        matches = _any_of(tokens, 0)
    except ValueError, IndexError:
        return (ANYTHING,)
    return tuple(matches) if matches and not tokens else (ANYTHING,)


def parse_v1_rule(rule: str) -> tuple[Match, ...]:
    """Return the alternatives of a version 1 rule, such as `Host:a.org,b.org;PathPrefix:/api`."""
    matches = [Match()]
    try:
        for part in filter(str.strip, rule[:RULE_CHARS_MAX].split(";")):
            name, _, values = part.partition(":")
            found = [
                m for value in values.split(",") for m in _matcher(name.strip(), value.strip())
            ]
            matches = _both(matches, _limited(found))
    except ValueError:
        return (ANYTHING,)
    return tuple(matches) if matches and len(rule) <= RULE_CHARS_MAX else (ANYTHING,)


def _any_of(tokens: deque[str], depth: int) -> list[Match]:
    matches = _all_of(tokens, depth)
    while _take(tokens, "||"):
        matches = _limited(matches + _all_of(tokens, depth))
    return matches


def _all_of(tokens: deque[str], depth: int) -> list[Match]:
    matches = _operand(tokens, depth)
    while _take(tokens, "&&"):
        matches = _both(matches, _operand(tokens, depth))
    return matches


def _operand(tokens: deque[str], depth: int) -> list[Match]:
    if depth > DEPTH_MAX:
        raise ValueError("the rule is nested too deeply")
    if _take(tokens, "!"):
        _operand(tokens, depth + 1)
        return [ANYTHING]
    if _take(tokens, "("):
        matches = _any_of(tokens, depth + 1)
    else:
        name = tokens.popleft()
        matches = []
        while _take(tokens, "," if matches else "("):
            text = tokens.popleft()
            if len(text) < 2 or text[0] not in '`"':
                raise ValueError("expected a string")
            matches += _matcher(name, text[1:-1])
    if not _take(tokens, ")"):
        raise ValueError("expected a closing parenthesis")
    return _limited(matches)


def _take(tokens: deque[str], token: str) -> bool:
    """Consume the next token and return True if it is the given one."""
    return bool(tokens) and tokens[0] == token and bool(tokens.popleft())


def _matcher(name: str, value: str) -> list[Match]:
    name = name.lower()
    if name == "hostregexp":
        return host_matches(value)
    if name == "host" and value.startswith("*."):
        return host_matches("{label}" + value[1:])
    if name in ("host", "hostheader") and "*" not in value and "/" not in value:
        return [Match(host=value.lower())]
    if name in ("path", "pathprefix", "pathprefixstrip") and _PLAIN_PATH.fullmatch(value):
        return [Match(path=value, is_partial=name != "pathprefix")]
    return [ANYTHING]


def _both(left: list[Match], right: list[Match]) -> list[Match]:
    """Return the intersection of two sets of alternatives."""
    if any(a.host and b.host and (a.pattern or b.pattern) for a in left for b in right):
        raise ValueError("HostRegexp cannot be combined with another host using &&")
    return _limited(
        [
            Match(
                b.host if a.host is None else a.host,
                max(a.path, b.path, key=len),
                a.is_partial or b.is_partial,
                a.pattern or b.pattern,
            )
            for a in left
            for b in right
            if a.overlaps(b)
        ]
    )


def _limited(matches: list[Match]) -> list[Match]:
    if len(matches) > MATCHES_MAX:
        raise ValueError("the rule has too many alternatives")
    return list(dict.fromkeys(matches))
