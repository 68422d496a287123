"""The interface between the DNS process and its two kinds of provider."""

from __future__ import annotations

from typing import Protocol

from cube.model.dns import DnsError, DnsFailure
from cube.sites.core.dns_interface import Change, Listing

REQUEST_TIMEOUT_S = 10


class ZoneError(Exception):
    def __init__(self, error: DnsError, detail: str = "") -> None:
        self.failure = DnsFailure(error, detail)


class Zone(Protocol):
    """An open zone. The constructor checks the credentials. All methods may raise ZoneError."""

    def read(self, name: str) -> Listing: ...

    def change(self, change: Change) -> None: ...
