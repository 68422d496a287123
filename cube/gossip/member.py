"""Membership records, and the rules for merging conflicting reports about a node.

Incarnations follow SWIM §4.2. States are ordered as in SWIM.swift of
apple/swift-cluster-membership, except that alive(N + 1) also overrides dead(N). This lets a node
that was declared dead during a partition return with the same identity.
"""

import enum
from typing import Annotated

import msgspec

from cube.model.ids import NodeId

# small enough for a rumour about the member to fit in a datagram, including the envelope
META_BYTES_MAX = 512
STATS_BYTES_MAX = 256  # small enough for several members' statistics to fit in a datagram
NODE_ID_CHARS_MAX = 64  # leaves room for a UUID, which has 36 characters
ADDRESS_CHARS_MAX = 260  # the longest DNS name plus a port
VERSION_MAX = (1 << 63) - 1  # the largest value that fits in msgpack and in a signed 64-bit integer

# Only printable ASCII is allowed, so the character limits are also byte limits.
Name = Annotated[
    NodeId, msgspec.Meta(min_length=1, max_length=NODE_ID_CHARS_MAX, pattern=r"^[!-~]*\Z")
]
NameOrNone = Annotated[NodeId, msgspec.Meta(max_length=NODE_ID_CHARS_MAX, pattern=r"^[!-~]*\Z")]
Address = Annotated[str, msgspec.Meta(max_length=ADDRESS_CHARS_MAX, pattern=r"^[!-~]*\Z")]
Version = Annotated[int, msgspec.Meta(ge=0, le=VERSION_MAX)]


class MemberState(enum.IntEnum):
    """A member's liveness state. Within one incarnation, the higher value takes precedence."""

    ALIVE = 0
    SUSPECT = 1  # the member missed a probe and must refute the suspicion before the timeout
    DEAD = 2  # the member did not refute the suspicion in time
    LEFT = 3  # the member left the cluster gracefully


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A node's liveness, metadata and statistics, each with its own version.

    Liveness is (incarnation, state, address). Only the node itself increments its incarnation;
    other nodes can only advance the state within an incarnation. `meta` and `stats` are opaque and
    written only by the node itself. Version 0 means that the value is unknown, so any other version
    takes precedence.
    """

    node_id: Name
    address: Address = ""  # the member's gossip address, as host:port
    incarnation: Version = 0
    state: MemberState = MemberState.ALIVE
    meta_version: Version = 0
    meta: Annotated[bytes, msgspec.Meta(max_length=META_BYTES_MAX)] = b""
    stats_version: Version = 0
    stats: Annotated[bytes, msgspec.Meta(max_length=STATS_BYTES_MAX)] = b""

    @property
    def is_live(self) -> bool:
        """Return True if the member's state is alive or suspect.

        Such members take part in gossip.
        """
        return self.state <= MemberState.SUSPECT


def merge(a: Member, b: Member) -> Member:
    """Merge two reports about a member, keeping the higher-precedence version of each part.

    Merging is commutative, associative and idempotent. Nodes that receive the same reports
    therefore agree, regardless of order or duplicates. If a peer reuses a version number for
    different contents, the tie is broken by comparing the contents.
    """
    assert a.node_id == b.node_id
    life = a if _liveness_key(a) >= _liveness_key(b) else b
    meta = a if (a.meta_version, a.meta) >= (b.meta_version, b.meta) else b
    stats = a if (a.stats_version, a.stats) >= (b.stats_version, b.stats) else b
    return Member(
        a.node_id,
        life.address,
        life.incarnation,
        life.state,
        meta.meta_version,
        meta.meta,
        stats.stats_version,
        stats.stats,
    )


def liveness_of(member: Member) -> Member:
    """Return a copy of the member with only its address and liveness."""
    return Member(member.node_id, member.address, member.incarnation, member.state)


def without_stats(member: Member) -> Member:
    """Return a copy of the member without its frequently changing statistics."""
    return Member(
        member.node_id,
        member.address,
        member.incarnation,
        member.state,
        member.meta_version,
        member.meta,
    )


def stats_of(member: Member) -> Member:
    """Return a copy of the member with only its statistics."""
    return Member(member.node_id, stats_version=member.stats_version, stats=member.stats)


def _liveness_key(member: Member) -> tuple[int, int, str]:
    return (member.incarnation, member.state, member.address)
