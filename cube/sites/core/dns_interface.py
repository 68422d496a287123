"""The interface through which Cube reads and changes the records of its DNS zone."""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from cube.model.dns import DnsFailure, DnsSettings, Record, Wildcard

CALL_TIMEOUT_S = 25.0  # shorter than a client's timeout


class Change(msgspec.Struct, frozen=True):
    """A change to the records of one name. Its other records stay as they are.

    The records in `add` are created unless they exist, and only then are those in `remove` deleted.
    Repeating a change is harmless. `ttl_s` is 0 for the TTL in the settings.
    """

    name: str
    add: tuple[Record, ...] = ()
    remove: tuple[Record, ...] = ()
    ttl_s: int = 0


class Listing(msgspec.Struct, frozen=True):
    """The sorted records of one name, without those that it only inherits from a wildcard.

    `ttl_s` is their highest TTL, not counting TXT records. If `failure` is set, the records are
    unknown, and a change may have been made in part. `wildcard` is set only if the name has no
    records of any type, and a wildcard covers it. `retry_after_s` is set if the provider's rate
    limit has been reached.
    """

    records: tuple[Record, ...] = ()
    ttl_s: int = 0
    failure: DnsFailure | None = None
    wildcard: Wildcard | None = None
    retry_after_s: int = 0


class DnsProvider(Protocol):
    """The zone that `settings` names, opened with the cluster's current credentials.

    Both methods return a listing for each name within CALL_TIMEOUT_S, and report errors there
    instead of raising them. A name that `settings` does not cover is refused. Cancellation stops
    all work.
    """

    async def read(self, settings: DnsSettings, names: Sequence[str]) -> dict[str, Listing]: ...

    async def change(self, settings: DnsSettings, changes: Sequence[Change]) -> dict[str, Listing]:
        """Make the changes, at most one for each name, and confirm them by reading the records.

        The zone's secondary name servers may need a few more seconds.
        """
        ...
