"""The API's views of the sites' DNS records."""

import enum

import msgspec

from cube.model.dns import Record


class DnsStatus(enum.StrEnum):
    KEPT = "kept"  # the records follow the nodes
    WAITING = "waiting"
    FOREIGN = "foreign"
    FAILED = "failed"
    REMOVED = "removed"
    OUTSIDE = "outside"


class DnsNameView(msgspec.Struct, frozen=True):
    """A site's name and its A, AAAA and CNAME records, as the leader last read them.

    Cube keeps those in `records`, and never changes those in `foreign`. `ttl` is in seconds.
    If the foreign records are inherited from a wildcard, `wildcard` is its name.
    """

    name: str
    status: DnsStatus
    message: str
    records: tuple[Record, ...]
    foreign: tuple[Record, ...]
    ttl: int
    wildcard: str = ""
    preview: bool = False


class RecordsTakenOver(msgspec.Struct, frozen=True):
    changed: bool
    index: int
