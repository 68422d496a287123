"""The interface between the DNS process and its two kinds of provider."""

from collections.abc import Callable, Sequence
from typing import Protocol

from cube.model.dns import DnsError, DnsFailure, RecordType, Wildcard
from cube.sites.core.dns_interface import Change, Listing

REQUEST_TIMEOUT_S = 10


class ZoneError(Exception):
    def __init__(self, error: DnsError, detail: str = "", retry_after_s: int = 0) -> None:
        self.failure = DnsFailure(error, detail)
        self.listing = Listing(failure=self.failure, retry_after_s=retry_after_s)


class Zone(Protocol):
    """An open zone. The constructor checks the credentials. All methods may raise ZoneError."""

    def read(self, name: str) -> Listing: ...

    def begin(self, changes: Sequence[Change]) -> None:
        """Start the changes concurrently, if the provider can. Call `change` for each afterwards."""
        ...

    def change(self, change: Change) -> None: ...


def covering_wildcard(
    name: str, zone: str, exists: Callable[[str], bool], read: Callable[[str], Listing]
) -> Wildcard | None:
    """Return the wildcard that gives a name its addresses, if any (RFC 4592 §3.3.1).

    `exists` returns True for a name that has records of any type. Unlike in the RFC, a name that
    only has records below it does not end the search. Some providers apply wildcards to such names,
    and the record below may be one that Cube has created.
    """
    while name != zone and not exists(name):
        name = name.partition(".")[2]
        if exists(source := f"*.{name}"):
            records = tuple(one for one in read(source).records if one.type is not RecordType.TXT)
            return Wildcard(source, records) if records else None
    return None
