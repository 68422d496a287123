"""The nodes that the names of sites lead to, according to the leader's resolver."""

import msgspec

from cube.model.ids import NodeId

LOOKUPS_MAX = 1_000  # names per cluster, as for certificates
DESTINATIONS_MAX = 32  # addresses per name


class Destination(msgspec.Struct, frozen=True):
    """An address that is or was the cluster's. `node_id` is empty unless a node has it as its own."""

    address: str
    node_id: NodeId = NodeId("")


class Lookup(msgspec.Struct, frozen=True):
    """The cluster's addresses among those of a site's host name.

    `has_others` means that the name also leads elsewhere, as to a CDN. Those addresses are left out,
    because they may change all the time. `alias_of` is the name at the end of its CNAME records.
    """

    name: str
    destinations: tuple[Destination, ...] = ()
    has_others: bool = False
    alias_of: str = ""


class RecordLookups(msgspec.Struct, frozen=True, tag="lookups"):
    """The leader's report on the names that have changed. A name without destinations is forgotten."""

    lookups: tuple[Lookup, ...]
