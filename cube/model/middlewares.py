"""Middlewares, which change or answer a site's requests before they reach its group."""

from collections.abc import Iterable
from ipaddress import IPv4Network
from typing import NamedTuple

import msgspec

MIDDLEWARES_MAX = 32  # maximum number of middlewares per group
EVERYONE = "0.0.0.0/0"  # the only range that also admits IPv6 clients
# Relayed IPv6 clients appear in this block, at an address that they can choose.
RESERVED_ADDRESSES = IPv4Network("240.0.0.0/4")


class BasicAuth(msgspec.Struct, frozen=True):
    """A login. `secret` holds its users (see cube.model.logins)."""

    secret: str = ""
    user_header: str = ""  # the request header that gets the user's name


class Guard(NamedTuple):
    """The part of a middleware that controls access."""

    allow: tuple[str, ...]
    login: BasicAuth | None


class Middleware(msgspec.Struct, frozen=True):
    """One step in the handling of a request.

    `allow` and `basic_auth` apply first, and then the other actions in the order of the fields.
    `sites` selects entries of the group's `ingress`, or all of them if it is empty. An empty header
    value removes the header.
    """

    sites: tuple[str, ...] = ()
    redirect_from: str = ""
    redirect_to: str = ""
    redirect_permanent: bool = False
    strip_prefixes: tuple[str, ...] = ()
    request_headers: dict[str, str] = {}
    response_headers: dict[str, str] = {}
    compress: bool = False
    allow: tuple[str, ...] = ()  # IPv4 ranges in CIDR notation
    basic_auth: BasicAuth | None = None

    def applies_to(self, site: str) -> bool:
        return not self.sites or site in self.sites

    @property
    def guard(self) -> Guard | None:
        allow = () if EVERYONE in self.allow else self.allow
        return Guard(allow, self.basic_auth) if allow or self.basic_auth else None

    @property
    def may_restrict(self) -> bool:
        """Return True if the step may hide a path, or a header that a client could forge."""
        return bool(self.redirect_from or self.request_headers or self.guard)


def guards_of(steps: Iterable[Middleware], site: str = "") -> list[Guard]:
    """Return the guards among the steps, or only those that apply to `site` if it is given."""
    return [step.guard for step in steps if step.guard and (not site or step.applies_to(site))]


def login_secrets(steps: Iterable[Middleware]) -> list[str]:
    """Return the sorted names of the secrets that the steps' logins use."""
    return sorted({step.basic_auth.secret for step in steps if step.basic_auth})
