"""A route to a service, in a form that does not depend on the proxy it was written for."""

import math
import re

import msgspec

from cube.model.middlewares import Middleware, guards_of
from cube.model.network.ingress import SiteName, site_name, wildcard_of
from cube.model.parsing.addresses import PORT_MAX
from cube.model.parsing.tree_reader import shown
from cube.model.units import whole_number

IMAGE_PORT = -1  # stands for the lowest TCP port that the image exposes
USERS_FILE = ".usersfile"  # ends the name of a secret that the user must store for a login
ALWAYS_FIRST = math.inf  # the priority of a route that may take precedence over any other

_SCHEMES = {"http": "", "https": " (HTTPS, with any certificate)", "h2c": " (h2c)"}


class Match(msgspec.Struct, frozen=True):
    """The requests for a host whose path starts with a prefix. A host of None matches any host.

    If `is_partial` is True, the route matches only some of these requests. If it also matches
    other hosts, `pattern` is a regular expression that finds all of them.
    """

    host: str | None = None
    path: str = ""
    is_partial: bool = False
    pattern: str = ""

    @property
    def site(self) -> SiteName:
        return site_name(f"{self.host or ''}{self.path}")

    def overlaps(self, other: Match) -> bool:
        """Return True if a request for this site could match `other`, whatever its path's case."""
        if self.host is not None and other.host is not None:
            host = self.host.removesuffix(".")
            other_host = other.host.removesuffix(".")
            is_shared = host in (other_host, wildcard_of(other_host))
            if not is_shared and not (other.pattern and re.search(other.pattern, host)):
                return False
        mine = self.site.path.lower()
        theirs = other.site.path.lower()
        return mine.startswith(theirs) or theirs.startswith(mine)


ANYTHING = Match(is_partial=True)


class Service(msgspec.Struct, frozen=True):
    """The parts of a compose service that routes depend on.

    `labels` combines `labels` and `deploy.labels`, with names in lower case. `ports` lists the TCP
    ports in `expose` and `ports`.
    """

    project: str
    group: str
    path: str
    image: str
    labels: dict[str, str]
    labels_path: str
    env: dict[str, str]
    ports: tuple[int, ...]

    def port(self, written: str | None) -> int:
        """Return the port that was written, or else the service's only port, or else 0."""
        if not written:
            return self.ports[0] if len(self.ports) == 1 else 0
        number = whole_number(written, 5) or 0
        return number if number <= PORT_MAX else 0

    def lowest_port(self, written: str | None) -> int:
        """Return the port that was written, or else the lowest in the file, or else IMAGE_PORT."""
        return self.port(written) if written else min(self.ports, default=IMAGE_PORT)


class Route(msgspec.Struct, frozen=True):
    """A route to a group's port, declared at `path` in the compose file.

    `guard` describes a feature that may restrict access, and `problem` gives any other reason why a
    site cannot replace the route. Of the routes that match a request, the one with the highest
    `priority` gets it. `port` is 0 if it is unknown.
    """

    group: str
    path: str
    matches: tuple[Match, ...]
    port: int = 0
    priority: float = 0
    guard: str = ""
    problem: str = ""
    remark: str = ""  # an assumption that the user should check
    scheme: str = "http"  # or "https" or "h2c"
    middlewares: tuple[Middleware, ...] = ()
    sticky_cookie: str = ""
    users: dict[str, bytes] = {}  # the values of its logins' secrets; empty if the user stores one

    @property
    def is_protected(self) -> bool:
        """Return True if the route has a login or an allow list."""
        return bool(guards_of(self.middlewares))

    @property
    def may_restrict(self) -> bool:
        return bool(self.guard) or any(step.may_restrict for step in self.middlewares)


def under(labels: dict[str, str], prefix: str) -> dict[str, str]:
    """Return the labels that start with the prefix, without the prefix."""
    return {key[len(prefix) :]: text for key, text in labels.items() if key.startswith(prefix)}


def by_name(labels: dict[str, str], prefix: str) -> dict[str, dict[str, str]]:
    """Group labels of the form PREFIX + NAME.OPTION by name."""
    found: dict[str, dict[str, str]] = {}
    for key, text in under(labels, prefix).items():
        name, _, option = key.partition(".")
        found.setdefault(name, {})[option] = text
    return found


def split_list(text: str) -> list[str]:
    """Split a comma-separated list, dropping empty items."""
    return [item.strip() for item in text.split(",") if item.strip()]


def scheme_of(written: str | None) -> str:
    return (written or "http").lower()


def scheme_problem(scheme: str | None) -> str:
    """Return the reason why a site cannot use this protocol to reach a service, or ""."""
    if scheme_of(scheme) in _SCHEMES:
        return ""
    return f"the service expects {shown(scheme)}, but sites support only HTTP, HTTPS and h2c"


def port_name(port: int, scheme: str) -> str:
    """Describe where a route leads, for a message."""
    name = "the lowest port that the image exposes" if port == IMAGE_PORT else f"port {port}"
    return name + _SCHEMES[scheme]
