"""Builds a realistic node data directory without running an agent."""

from pathlib import Path

import msgspec

from cube.model import commands as c
from cube.model.encoding.codec import encode_command
from cube.model.ids import ClusterId, CommandId, JobId, NodeId
from cube.model.levels import LEVEL
from cube.model.security.trust import NodeKeys
from cube.raft.commands import encode_members, stamped, unstamped
from cube.raft.directory import MemberFile, write_member
from cube.raft.storage.journal import FileJournal
from cube.trust.joining.record import DATA_FORMAT, NodeRecord
from tests.support.builders import START_MS, facts, job_spec

CLUSTER = ClusterId("11111111-2222-4333-8444-555555555555")
NAMES = ("n1", "n2", "n3")
KEYS = NodeKeys(cluster_key=b"k" * 32, gossip_keys=(b"g" * 32,))
TERM = 4
# Index of the last log entry. That entry submits the job `late` and is not marked as committed.
LAST = 8


def make_data_dir(path: Path, voters: int = 3, level: int = LEVEL) -> Path:
    """Create a data directory like the one that a killed agent leaves behind.

    The directory belongs to node n1 of a three-node cluster and contains the jobs `shop` and
    `late`.
    """
    path.mkdir(parents=True)
    nodes = [facts(name) for name in NAMES]
    record = NodeRecord(
        node_id=NodeId(nodes[0].id),
        raft_address=nodes[0].raft_address,
        cluster_id=CLUSTER,
        cluster_name="prod",
        created=True,
        data_format=DATA_FORMAT,
    )
    (path / "node.json").write_bytes(msgspec.json.encode(record))
    (path / "keys.json").write_bytes(msgspec.json.encode(KEYS))
    raft = path / "raft"
    raft.mkdir()
    write_member(
        raft / "member", MemberFile(record.raft_address, (record.raft_address,), joining=False)
    )
    journal = FileJournal(raft / "journal", fsync=False)
    addresses = frozenset(node.raft_address for node in nodes[:voters])
    bodies: list[c.Body] = [
        c.InitCluster(CLUSTER, "prod", level=level),
        *(c.RegisterNode(node) for node in nodes),
        c.SubmitJob(job_spec("shop"), JobId("j1")),
        c.SubmitJob(job_spec("late"), JobId("j2")),
    ]
    journal.add(encode_members(addresses), 2, TERM)
    for number, body in enumerate(bodies, 3):
        data = encode_command(c.Command(CommandId(f"c{number}"), body, "test"))
        journal.add(stamped(unstamped(data), START_MS + number), number, TERM)
    assert journal.last_index == LAST
    journal.setRaftCommitIndex(LAST - 1)
    journal.setCurrentTerm(TERM, None)
    journal._destroy()
    return path


def files_in(directory: Path) -> dict[Path, bytes]:
    """Return the contents of every regular file in a directory tree."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
