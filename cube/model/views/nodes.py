"""Nodes: what they have, what they use, and what they tell for a bug report."""

from __future__ import annotations

import msgspec

from cube.model.views.cluster import GossipMemberView
from cube.model.views.tasks import TaskStatsView


class ResourcesView(msgspec.Struct, frozen=True):
    cpu: float
    memory: int
    disk: int


class DriverView(msgspec.Struct, frozen=True):
    healthy: bool
    reason: str
    attributes: dict[str, str]


class MeshView(msgspec.Struct, frozen=True):
    """A node's part in the network between tasks. `kind`: model.network.addressing.MeshKind;
    `reason`: why there is
    none, or why it is slow. `network`: of its tasks' addresses, or empty."""

    kind: str
    reason: str
    network: str


class NodeView(msgspec.Struct, frozen=True, kw_only=True):
    """`used`: of the whole host, as gossip last said; `host`: what that has, which is more than `capacity`
    where the node has a part of it. None when gossip has not said."""

    id: str
    name: str
    http_address: str
    status: str
    status_reason: str
    back_within: float | None = None  # seconds; None: it is not restarting as planned
    eligible: bool
    draining: bool
    role: str
    version: str
    labels: dict[str, str]
    attributes: dict[str, str]
    drivers: dict[str, DriverView]
    capacity: ResourcesView
    reserved: ResourcesView
    used: ResourcesView | None
    host: ResourcesView | None = None
    tasks: int
    mesh: MeshView | None = None  # None: the cluster has no such network
    images_full: str = ""  # why it takes no more of the cluster's images; empty: it does
    level: int = 1  # what its version knows, of what a cluster may use only when all nodes do
    joined_at: str | None
    last_seen_at: str | None


class NodeChanged(msgspec.Struct, frozen=True):
    id: str
    name: str
    changed: bool
    index: int


class NodeStatsView(msgspec.Struct, frozen=True, kw_only=True):
    """Of all tasks that run on the node. `failed`: tasks that could not be asked, and why."""

    id: str
    name: str
    tasks: tuple[TaskStatsView, ...]
    failed: dict[str, str] = {}


class NodeDebugView(msgspec.Struct, frozen=True, kw_only=True):
    """As this node sees it: nodes of a cluster in trouble disagree. `status` is that of /v1/status, `raft`
    of /v1/raft, `metrics` of /metrics. `log`: the last lines of the agent's log."""

    id: str
    status: msgspec.Raw
    raft: msgspec.Raw
    gossip: tuple[GossipMemberView, ...]
    metrics: str
    host: dict[str, str]
    log: tuple[str, ...]
