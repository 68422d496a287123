"""Middlewares, which change or answer a site's requests before they reach its group."""

from __future__ import annotations

import msgspec

MIDDLEWARES_MAX = 32  # maximum number of middlewares per group


class Middleware(msgspec.Struct, frozen=True):
    """One step in the handling of a request. Its actions apply in the order of the fields.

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

    def applies_to(self, site: str) -> bool:
        return not self.sites or site in self.sites

    @property
    def may_restrict(self) -> bool:
        """Return True if the step may hide a path, or a header that a client could forge."""
        return bool(self.redirect_from or self.request_headers)
