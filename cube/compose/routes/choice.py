"""Decide which routes become sites.

A site must not receive a request that the original proxy would have checked or sent elsewhere. A
route that cannot be converted therefore also holds back the routes that would take its requests.
"""

import re
from collections.abc import Container, Mapping, Sequence

import msgspec

from cube.compose.routes.route import Match, Route, port_name
from cube.jobfile.keys import SITE
from cube.model.middlewares import Middleware
from cube.model.network.ingress import INGRESS_MAX, SiteName, has_valid_punycode, wildcard_of
from cube.model.parsing.tree_reader import shown

_ADDRESS = re.compile(r"[0-9.]+")


class Choice(msgspec.Struct):
    """One alternative of a route. It becomes a site if `refusal` is empty."""

    route: Route
    match: Match
    refusal: str

    @property
    def backend(self) -> tuple[str, int, str]:
        return self.route.group, self.route.port, self.route.scheme

    @property
    def treatment(self) -> tuple[object, tuple[Middleware, ...]]:
        """Return a value that is equal for choices that handle a request in the same way."""
        return self.backend, self.route.middlewares


def choose(
    routes: Sequence[Route], excluded: Mapping[str, str], explicit: Container[SiteName]
) -> list[Choice]:
    """Return a choice for each alternative of each route, highest priority first.

    `excluded` maps groups that cannot get sites to the reason. `explicit` holds the sites in
    `x-cube.ingress`, which replace the routes for the same host and path.
    """
    choices = [
        Choice(route, match, excluded.get(route.group) or _refusal(route, match))
        for route in sorted(routes, key=lambda route: -route.priority)
        for match in route.matches
        if match.is_partial or match.site not in explicit
    ]
    _limit_groups(choices)
    # A refusal can cause another, so repeat until nothing changes.
    unchecked = list(choices)
    while unchecked:
        other = unchecked.pop()
        for choice in choices:
            if not choice.refusal and choice is not other and (why := _conflict(choice, other)):
                choice.refusal = why
                unchecked.append(choice)
    return [_with_final_slash(choice, choices) for choice in choices]


def _with_final_slash(choice: Choice, choices: list[Choice]) -> Choice:
    """Redirect /api to /api/ if the route is only for /api/, and /api is restricted.

    A site matches both paths.
    """
    path = choice.match.site.path
    if choice.refusal or not path or path == choice.match.path:
        return choice
    if not any(
        other.route.may_restrict
        and choice.match.overlaps(other.match)
        and path.startswith(other.match.path)
        for other in choices
    ):
        return choice
    pattern = f"^(https://[^/]+{path.replace('.', '[.]')})([?]|$)"
    steps = (Middleware(redirect_from=pattern, redirect_to="${1}/${2}"), *choice.route.middlewares)
    return Choice(msgspec.structs.replace(choice.route, middlewares=steps), choice.match, "")


def is_site(match: Match) -> bool:
    """Return True if `ingress` accepts the host and path, and a client can ask for the host by name."""
    host = match.host or ""
    is_valid = bool(SITE.fullmatch(str(match.site))) and has_valid_punycode(host)
    return is_valid and not _ADDRESS.fullmatch(host)


def _refusal(route: Route, match: Match) -> str:
    if route.guard or route.problem:
        return route.guard or route.problem
    if match.host is None or match.is_partial:
        return "a site can match only on host name and path prefix"
    if not is_site(match):
        is_unset = "" in match.host.split(".")
        hint = " (check for an unset variable)" if is_unset else ""
        return f"{shown(str(match.site))} is not a valid site name{hint}"
    return "" if route.port else "the compose file does not specify a valid port for it"


def _limit_groups(choices: list[Choice]) -> None:
    """Refuse the choices that exceed one port or INGRESS_MAX sites per group.

    The port with the shortest path and host is kept, because it is most likely the main one.
    """
    ports: dict[str, tuple[int, str]] = {}
    sites: dict[str, set[SiteName]] = {}
    for choice in sorted(choices, key=lambda c: (len(c.match.site.path), len(c.match.site.host))):
        if choice.refusal:
            continue
        group, port, scheme = choice.backend
        taken = sites.setdefault(group, set())
        if ports.setdefault(group, (port, scheme)) != (port, scheme):
            choice.refusal = (
                "all of a service's sites must use the same port, in this case "
                f"{port_name(*ports[group])}"
            )
        elif len(taken | {choice.match.site}) > INGRESS_MAX:
            choice.refusal = f"a service can have at most {INGRESS_MAX} sites"
        else:
            taken.add(choice.match.site)


def _conflict(choice: Choice, other: Choice) -> str:
    """Return the reason why `other` keeps `choice` from becoming a site, or ""."""
    if not choice.match.overlaps(other.match):
        return ""
    mine, theirs = choice.match.site, other.match.site
    is_inside = len(theirs.path) > len(mine.path)
    # Among sites, an exact name takes precedence over a wildcard, and then the longer path does.
    is_exception = mine.host != theirs.host and mine.host == wildcard_of(theirs.host)
    is_preferred = is_exception or (is_inside and mine.host == theirs.host)
    is_first = other.route.priority >= choice.route.priority
    name = shown(str(theirs)) if other.match.host else "another route"
    is_alike = other.treatment == choice.treatment
    if other.route.guard or (other.route.is_protected and other.refusal and not is_alike):
        is_exposed = is_first or is_inside or is_exception or mine == theirs
        return f"its requests could bypass the restrictions of {name}" if is_exposed else ""
    if is_alike:
        return ""
    # A site for /admin does not match /admin.php, so the outer site would get that request.
    # Only a login or an allow list also covers such paths.
    is_shared = is_inside and other.route.group == choice.route.group
    if is_shared and any(
        step.may_restrict and not step.guard and step not in choice.route.middlewares
        for step in other.route.middlewares
    ):
        return f"its requests could bypass the middlewares of {name}"
    if other.refusal:
        # On a tie, a site with a longer path is assumed to come first.
        is_tie = other.route.priority == choice.route.priority
        takes_over = is_first and not (is_tie and len(theirs.path) < len(mine.path))
        return f"it would also receive the requests for {name}" if takes_over else ""
    if is_preferred or not is_first:
        return ""
    if mine.host != theirs.host:
        return f"the route for {name} has a higher priority and matches the same requests"
    return f"service {other.route.group} has a route for the same requests"
