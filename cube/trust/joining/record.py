"""What a node knows of itself before it has its cluster's log: its record in the data directory.

It is durable before it is said or acted on: so no crash makes two clusters, or two nodes of one.
"""

from __future__ import annotations

import msgspec

from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.model.paths import NODE_RECORD_FILE
from cube.ports.disk import Disk

RECORD = NODE_RECORD_FILE


class NodeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A node's identity and membership, in its data directory. `cluster_id` None: not in one yet.
    `created`: this node made the cluster. `lineage`: the history of the cluster that it joined
    (LogStatus). `raft_address` is where it is now; what it is called among the voters stays."""

    node_id: NodeId
    raft_address: str
    cluster_id: str | None = None
    cluster_name: str = ""
    created: bool = False
    insecure: bool | None = None  # the cluster asks nobody who they are; None: it was restored
    voters: tuple[str, ...] = ()
    gossip_seeds: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    lineage: str = ""
    vouches_for: NodeId | None = None
    raft_name: str = ""  # see `member`

    @property
    def member(self) -> str:
        """See NodeFacts.member."""
        return self.raft_name or self.raft_address

    def at(self, raft_address: str) -> NodeRecord:
        """The same node, at another address."""
        name = "" if self.member == raft_address else self.member
        return msgspec.structs.replace(self, raft_address=raft_address, raft_name=name)


def read_record(disk: Disk) -> NodeRecord | None:
    """None: the data directory has none. Raises BadPacket for a damaged file."""
    data = disk.read(RECORD)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=NodeRecord)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadPacket(f"{RECORD} in the data directory is damaged: {error}") from error


def write_record(disk: Disk, record: NodeRecord) -> None:
    disk.replace(RECORD, msgspec.json.format(msgspec.json.encode(record)))


class Records:
    """The record and its file, always equal."""

    def __init__(self, disk: Disk, fresh: NodeRecord) -> None:
        """The record of the data directory, or `fresh`, stored. Raises BadPacket for a damaged file."""
        self._disk = disk
        self.now = read_record(disk) or self.put(fresh)

    def update(self, **changes: object) -> NodeRecord:
        """Durable before it is visible."""
        return self.put(msgspec.structs.replace(self.now, **changes))

    def put(self, record: NodeRecord) -> NodeRecord:
        """As update()."""
        write_record(self._disk, record)
        self.now = record
        return record
