"""Rebuild a cluster from one surviving node's data directory while no agent is running.

This is used after a permanent loss of quorum and when restoring a saved state. The old cluster's
other members are abandoned. The new log records their removal, and their Raft connections are
rejected because their log history no longer matches.
"""

import datetime
from collections.abc import Sequence
from pathlib import Path

import msgspec

from cube.cluster.state_feed import StateFeed
from cube.host import entropy
from cube.host.file_disk import FileDisk
from cube.host.system_clock import SystemClock
from cube.model.cluster import ClusterState, Node
from cube.model.commands import (
    Body,
    Command,
    RemoveNode,
    RemoveStored,
    ReportTasks,
    SetNodeStatus,
    StoreVersion,
    SubmitJob,
    TaskReport,
)
from cube.model.encoding.codec import decode_command, encode_command
from cube.model.ids import CommandId, NodeId
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.parsing.addresses import join_address, split_address
from cube.model.reasons import NodeReason
from cube.raft.offline import (
    TERM_LEAP,
    Contents,
    LoggedEntry,
    Order,
    read_contents,
    start_recovery,
)
from cube.trust.joining.record import RECORD, read_record, write_record

RAFT = "raft"  # name of the Raft subdirectory in the data directory
ACTOR = "recovery"  # the actor name shown in the cluster's history


class UnconfirmedEntry(msgspec.Struct, frozen=True):
    """A log entry that is not known to have been committed."""

    index: int
    term: int
    what: str


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of the cluster that would be recovered from a data directory.

    Nodes and voters are listed by name. `commit_index` is the last value saved to disk, and may be
    up to a second out of date. `is_finished` means that this node is already the only voter.
    `is_begun` means that an earlier recovery was started and only needs to be completed.
    """

    data_dir: str
    cluster_id: str
    cluster_name: str
    node_id: str
    node: str
    raft_address: str
    snapshot_index: int
    last_index: int
    last_term: int
    commit_index: int
    torn_bytes: int
    jobs: tuple[str, ...]
    nodes: tuple[str, ...]
    voters: tuple[str, ...]
    tasks_here: int
    tasks_elsewhere: int
    unproved: tuple[UnconfirmedEntry, ...]
    was_voter: bool
    is_finished: bool
    is_begun: bool


class NoDataDirectory(Exception):
    """Raised when a directory contains no agent data."""


class Recovery:
    """A data directory that is open for recovery. It is locked to prevent an agent from using it."""

    def __init__(self, data_dir: Path) -> None:
        """Lock and read the data directory.

        Raise NoDataDirectory if it has no agent data, Unavailable if an agent holds the lock, and
        BadPacket if its files are damaged.
        """
        if not (data_dir / RECORD).is_file() or not (data_dir / RAFT).is_dir():
            raise NoDataDirectory(str(data_dir))
        self._data_dir = data_dir
        self._disk = FileDisk(data_dir)
        try:
            record = read_record(self._disk)
            assert record is not None
            self._record = record
            self._contents = read_contents(data_dir / RAFT)
            self._state = replayed(self._contents)
        except BaseException:
            self._disk.close()
            raise

    def close(self) -> None:
        self._disk.close()

    def findings(self) -> Findings:
        contents = self._contents
        state = self._state
        here = state.nodes.get(self._record.node_id)
        by_address = {node.facts.member: node.name for node in state.nodes.values()}
        tasks = [task for task in state.tasks.values() if not task.ended]
        tasks_here = sum(task.node_id == self._record.node_id for task in tasks)
        return Findings(
            data_dir=str(self._data_dir),
            cluster_id=self._record.cluster_id or "",
            cluster_name=self._record.cluster_name,
            node_id=self._record.node_id,
            node=here.name if here is not None else "",
            raft_address=contents.address,
            snapshot_index=contents.snapshot.index if contents.snapshot is not None else 0,
            last_index=contents.last_index,
            last_term=contents.last_term,
            commit_index=contents.commit_index,
            torn_bytes=contents.torn_bytes,
            jobs=tuple(sorted(state.job_names)),
            nodes=tuple(sorted(node.name for node in state.nodes.values())),
            voters=tuple(sorted(by_address.get(a, a) for a in contents.voters)),
            tasks_here=tasks_here,
            tasks_elsewhere=len(tasks) - tasks_here,
            unproved=tuple(
                UnconfirmedEntry(entry.index, entry.term, _describe_entry(entry))
                for entry in contents.unproved
            ),
            was_voter=contents.address in contents.voters,
            is_finished=contents.voters == (contents.address,) and not contents.has_order,
            is_begun=contents.has_order,
        )

    def carry_out(self) -> Path:
        """Make this node the cluster's only voter, and return the path of the old log's backup.

        The recovered cluster keeps every entry in the local log. May raise OSError or Unavailable.
        """
        term = self._contents.term + TERM_LEAP
        copy = free_path(self._data_dir / f"{RAFT}.before-recover-{now_text()}")
        order = make_order(self._state, self._record.node_id, term)
        start_recovery(self._data_dir / RAFT, order, copy)
        return copy

    def move(self, host: str) -> None:
        """Save `host` as the node's default address for future starts. May raise Unavailable."""
        _, port = split_address(self._record.raft_address)
        self._record = self._record.at(join_address(host, port))
        write_record(self._disk, self._record)


def make_order(
    state: ClusterState, keep: NodeId | None, term: int, more: Sequence[Body] = ()
) -> Order:
    """Build the recovery commands for `term`, which remove every node except `keep`.

    Tasks on the removed nodes are rescheduled, and those nodes' certificates are rejected. The
    commands in `more` are appended. If `keep` is given, other nodes with leased tasks are marked as
    down but not removed.
    """
    lineage = entropy.short_id()
    bodies: list[Body] = []
    for node in sorted(state.nodes.values(), key=lambda node: node.id):
        if node.id != keep:
            # a node must be marked as down before it can be removed
            bodies.append(SetNodeStatus(term, node.id, NodeStatus.DOWN, NodeReason.LEFT_BEHIND))
            if keep is None:
                bodies.append(_release_tasks(state, node))
            bodies.append(RemoveNode(node.id))
    bodies += more
    return Order(
        term=term,
        lineage=lineage,
        at_ms=max(state.now_ms, SystemClock().now_ms()),
        commands=tuple(
            encode_command(Command(CommandId(f"{ACTOR}-{lineage}-{number}"), body, ACTOR))
            for number, body in enumerate(bodies)
        ),
    )


def _release_tasks(state: ClusterState, node: Node) -> ReportTasks:
    """Report the node's tasks as gone, so that their leases do not prevent its removal.

    Waiting for the leases would not help: the original cluster is gone or is still renewing them.
    """
    reports = (
        TaskReport(
            task.id, task.attempt, task.state if task.ended else TaskState.LOST, released=True
        )
        for task in state.tasks_of_node(node.id)
    )
    return ReportTasks(node.id, tuple(reports))


def replayed(contents: Contents) -> ClusterState:
    """Return the state that results from applying the snapshot and log. May raise BadPacket."""
    feed = StateFeed()
    if contents.snapshot is not None and contents.snapshot_data is not None:
        feed.load(contents.snapshot_data, contents.snapshot.index)
    for entry in contents.entries:
        if entry.data is not None:
            feed.apply(entry.index, entry.term, entry.at_ms, entry.data)
    return feed.state


def _describe_entry(entry: LoggedEntry) -> str:
    """Return a short description of a log entry."""
    if entry.voters is not None:
        return f"voters {', '.join(entry.voters)}"
    if entry.data is None:
        return "a leader's first entry, or a barrier"
    body = decode_command(entry.data).body
    name = type(body).__name__
    if isinstance(body, SubmitJob):
        return f"{name} {body.spec.name}"
    if isinstance(body, StoreVersion | RemoveStored):
        return f"{name} {body.kind.value} {body.name}"
    return f"{name} {getattr(body, 'job', '')}".rstrip()


def free_path(path: Path) -> Path:
    """Return `path`, adding the lowest free numeric suffix if the path already exists."""
    found = path
    number = 1
    while found.exists():
        number += 1
        found = path.with_name(f"{path.name}-{number}")
    return found


def now_text() -> str:
    now_ms = SystemClock().now_ms()
    return datetime.datetime.fromtimestamp(now_ms / 1000, datetime.UTC).strftime("%Y%m%dT%H%M%SZ")
