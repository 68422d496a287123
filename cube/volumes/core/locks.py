"""Decide which of restic's locks belong to a process of this cluster that has surely ended.

A lock records its holder's host name, in which Cube puts the cluster, the node, and whether the
holder has a lease. A node renews such a lease only if, after a read barrier, it is not *absent*. The
helper container stops restic after LEASE_S without a renewal, even if the agent is dead. The last
renewal can arrive up to LEASE_S after it was granted, so the holder outlives the start of its node's
absence by at most twice LEASE_S, plus the time to stop.
"""

import datetime
import hashlib
from collections.abc import Collection, Iterable

import msgspec

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.volumes.core.tools import NAME_PREFIX

LEASE_S = 20
ENDED_AFTER_MS = 2 * LEASE_S * 1000 + 10_000
LEASED = "-leased"
DIGEST_CHARS = 12  # a host name has at most 63 characters


class Lock(msgspec.Struct, frozen=True):
    """The output of `restic cat lock`. The holder renews `time` every five minutes."""

    hostname: str
    time: datetime.datetime


def name_prefix(*ids: str) -> str:
    """Return how the holders' host names begin, given a cluster's id and perhaps a node's."""
    digests = (hashlib.sha256(id_.encode()).hexdigest()[:DIGEST_CHARS] for id_ in ids)
    return f"{NAME_PREFIX}{'-'.join(digests)}-"


def absences(state: ClusterState) -> dict[NodeId, int]:
    """Return the cluster time since which each absent node has been unable to renew a lease.

    The nodes that a restore removed are left out, because the original cluster may renew theirs.
    """
    resumed_at_ms = state.settings.volumes.resumed_at_ms
    removed = {
        id_: at_ms for id_, at_ms in state.trust.removed_nodes.items() if at_ms > resumed_at_ms
    }
    return removed | {
        node.id: max(node.status_at_ms, node.engine_down_at_ms)
        for node in state.nodes.values()
        if node.status is not NodeStatus.READY or node.engine_down_at_ms
    }


def has_ended(
    lock: Lock,
    state: ClusterState,
    node_id: NodeId,
    running: Collection[str],
    expired: Iterable[NodeId],
) -> bool:
    """Return True if the node `node_id` may remove the lock.

    `running` holds the names of its helper containers, and `expired` the nodes that have been absent
    for ENDED_AFTER_MS. Both must have been determined after the lock was listed.
    """

    def is_on(nodes: Iterable[NodeId]) -> bool:
        return any(lock.hostname.startswith(name_prefix(state.cluster_id, id_)) for id_ in nodes)

    if not lock.hostname.startswith(name_prefix(state.cluster_id)):
        return False
    if is_on([node_id]):
        return lock.hostname not in running
    if lock.hostname.endswith(LEASED) and is_on(expired):
        return True
    # Taking over declares the original cluster dead, but a later lock would prove that wrong.
    is_inherited = lock.time.timestamp() * 1000 < state.settings.volumes.resumed_at_ms
    return is_inherited and not is_on(state.nodes)
