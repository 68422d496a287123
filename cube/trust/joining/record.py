"""The node's record, which stores its identity and membership independently of the cluster's log.

The record is available before the node has the log. It is saved before it is reported or acted on,
so a crash never creates two clusters or two identities for one node.
"""

import msgspec

from cube.model.errors import BadPacket
from cube.model.ids import NodeId
from cube.model.paths import NODE_RECORD_FILE
from cube.ports.disk import Disk

RECORD = NODE_RECORD_FILE
DATA_FORMAT = 1  # of the data directory; releases before 0.6.0 recorded none


class NodeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A node's identity and membership, as stored in its data directory.

    `cluster_id` is None until the node is in a cluster. `created` is True if this node created the
    cluster. `lineage` identifies the log history of the cluster that the node joined (see
    LogStatus). `raft_address` is the node's current address. The node's Raft member name stays the
    same when the address changes.
    """

    node_id: NodeId
    raft_address: str
    cluster_id: str | None = None
    cluster_name: str = ""
    created: bool = False
    # whether the cluster runs without authentication; None after a restore
    insecure: bool | None = None
    voters: tuple[str, ...] = ()
    gossip_seeds: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    lineage: str = ""
    vouches_for: NodeId | None = None
    raft_name: str = ""  # Raft member name; read it through the `member` property
    is_behind_nat: bool | None = None  # None until an agent has started at this address
    local: str = ""  # the local address at the last start
    public: str = ""  # the value of --public at the last start
    data_format: int = 0  # set together with `cluster_id`

    @property
    def member(self) -> str:
        """Return the node's Raft member name. See NodeFacts.member."""
        return self.raft_name or self.raft_address

    def at(self, raft_address: str) -> NodeRecord:
        """Return a copy of the record with a new Raft address and the same member name."""
        name = "" if self.member == raft_address else self.member
        return msgspec.structs.replace(
            self, raft_address=raft_address, raft_name=name, is_behind_nat=None
        )


def read_record(disk: Disk) -> NodeRecord | None:
    """Return the node's saved record, or None if there is none.

    Raise BadPacket if the file is damaged.
    """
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
    """The node's record, kept in sync with its file."""

    def __init__(self, disk: Disk, fresh: NodeRecord) -> None:
        """Load the saved record, or save `fresh` if there is no saved record.

        Raise BadPacket if the file is damaged.
        """
        self._disk = disk
        self.now = read_record(disk) or self.put(fresh)

    def update(self, **changes: object) -> NodeRecord:
        """Change fields of the record, saving it to disk before the change becomes visible."""
        return self.put(msgspec.structs.replace(self.now, **changes))

    def put(self, record: NodeRecord) -> NodeRecord:
        """Replace the record, saving it to disk before the change becomes visible."""
        write_record(self._disk, record)
        self.now = record
        return record
