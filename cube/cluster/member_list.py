"""Expose the gossip member list to the API and the leader.

This module also builds the data that this node publishes through gossip.
"""

import asyncio
import functools
import logging
import math
from collections.abc import Callable

import msgspec

from cube.cluster.gossip_loop import GossipLoop
from cube.gossip.effects import MemberChanged
from cube.gossip.member import META_BYTES_MAX, STATS_BYTES_MAX, Member
from cube.gossip.swim import SMALL_CLUSTER_MAX
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import GossipStatus
from cube.ports.cluster import MemberStats, MemberView

STATS_INTERVAL_S = 5.0  # slightly stale values are good enough for dashboard gauges

NAME_CHARS_MAX = 64
DECODED_MAX = 1_024  # decoded values are cached, because all members are listed every second
# bytes available for all text fields: STATS_BYTES_MAX minus the size of the numeric fields
TEXTS_BYTES_MAX = 138
_UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
_log = logging.getLogger(__name__)
_STATES = {
    0: GossipStatus.ALIVE,
    1: GossipStatus.SUSPECT,
    2: GossipStatus.DEAD,
    3: GossipStatus.LEFT,
}


class Meta(msgspec.Struct, frozen=True, array_like=True):
    """The metadata that a node publishes through gossip.

    The name and addresses are included because other nodes need them before Raft has replicated
    them. The lineage identifies the cluster history that this node belongs to (see LogStatus), and
    is not available through Raft.
    """

    name: str
    http_address: str
    raft_address: str
    lineage: str = ""
    raft_name: str = ""


class _Stats(msgspec.Struct, frozen=True, array_like=True):
    """MemberStats encoded without field names, to fit in a datagram."""

    cpu_percent: float
    cpu_cores: int
    load_1m: float
    memory_total_bytes: int
    memory_used_bytes: int
    disk_total_bytes: int
    disk_used_bytes: int
    applied_index: int
    clock_off_ms: int = 0
    failing: str = ""
    backup_at_ms: int = 0
    backup_fault: str = ""


def encode_meta(
    name: str, http_address: str, raft_address: str, lineage: str = "", raft_name: str = ""
) -> bytes:
    """Encode the metadata in at most META_BYTES_MAX bytes.

    Addresses that do not fit are omitted. Other nodes then get them from the state.
    """
    name = name[:NAME_CHARS_MAX]
    data = msgspec.msgpack.encode(Meta(name, http_address, raft_address, lineage, raft_name))
    if len(data) > META_BYTES_MAX:
        data = msgspec.msgpack.encode(Meta(name, "", "", lineage))
    assert len(data) <= META_BYTES_MAX
    return data


def encode_stats(stats: MemberStats) -> bytes:
    """Encode the statistics in at most STATS_BYTES_MAX bytes.

    If the two error messages are too long, keep the end of `stats.failing` and the start of
    `stats.backup_fault`.
    """
    failing = stats.failing.encode()[-TEXTS_BYTES_MAX:]
    fault = stats.backup_fault.encode()[: TEXTS_BYTES_MAX - len(failing)]
    stats = msgspec.structs.replace(
        stats,
        failing=failing.decode(errors="ignore"),
        backup_fault=fault.decode(errors="ignore"),
    )
    data = msgspec.msgpack.encode(_Stats(*(getattr(stats, f) for f in _Stats.__struct_fields__)))
    assert len(data) <= STATS_BYTES_MAX
    return data


@functools.lru_cache(maxsize=DECODED_MAX)
def decode_meta(data: bytes) -> Meta:
    try:
        return msgspec.msgpack.decode(data, type=Meta)
    # a different release of Cube wrote this metadata, so show the member without addresses
    except _UNREADABLE:
        return Meta("", "", "")


@functools.lru_cache(maxsize=DECODED_MAX)
def _decode_stats(data: bytes) -> MemberStats | None:
    try:
        decoded = msgspec.msgpack.decode(data, type=_Stats)
    except _UNREADABLE:
        return None
    return MemberStats(**{field: getattr(decoded, field) for field in _Stats.__struct_fields__})


def stats_interval_s(members: int) -> float:
    """Return the interval between a node's statistics.

    Every member receives every update, so the interval grows with the size of the cluster.
    """
    return STATS_INTERVAL_S * max(1, math.ceil(members / SMALL_CLUSTER_MAX))


class MemberList:
    """A read-only view of the gossip members.

    This class also publishes this node's statistics.
    """

    def __init__(self, gossip: GossipLoop, measure: Callable[[], MemberStats]) -> None:
        """Create the list. `measure` returns this node's statistics or raises Unavailable."""
        self._gossip = gossip
        self._measure = measure
        self._states: dict[NodeId, GossipStatus] | None = None
        gossip.subscribe(self._on_change)

    def _on_change(self, _change: MemberChanged) -> None:
        self._states = None

    async def run(self) -> None:
        """Publish this node's statistics through gossip every few seconds."""
        while True:
            try:
                self._gossip.set_stats(encode_stats(self._measure()))
            # if measuring fails, other nodes keep this node's previous statistics
            except Unavailable as error:
                _log.debug("not_measured reason=%s", error)
            await asyncio.sleep(stats_interval_s(self._gossip.live_count))

    def states(self) -> dict[NodeId, GossipStatus]:
        """Return the gossip status of each known member. The caller must not modify the result."""
        if self._states is None:
            self._states = {id_: _STATES[state] for id_, state in self._gossip.states().items()}
        return self._states

    def is_failing(self, node_id: NodeId) -> bool:
        member = self._gossip.member(node_id)
        stats = None if member is None else _decode_stats(member.stats)
        return stats is not None and bool(stats.failing)

    def members(self) -> list[MemberView]:
        """Return all known members, sorted by node id."""
        return [self._view(member) for member in self._gossip.members()]

    def _view(self, member: Member) -> MemberView:
        meta = decode_meta(member.meta)
        return MemberView(
            node_id=member.node_id,
            name=meta.name,
            state=_STATES[member.state],
            incarnation=member.incarnation,
            gossip_address=member.address,
            http_address=meta.http_address,
            raft_address=meta.raft_address,
            last_seen_ms=self._gossip.heard_ms(member.node_id),
            stats=_decode_stats(member.stats),
            lineage=meta.lineage,
            raft_name=meta.raft_name,
        )
