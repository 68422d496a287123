"""API views of nodes, including their capacity, usage and debug information."""

import msgspec

from cube.model.views.cluster import CaView, GossipMemberView
from cube.model.views.dry_runs import VolumeSetView
from cube.model.views.jobs import DeploymentView
from cube.model.views.tasks import TaskStatsView, TaskView
from cube.model.views.theft import TheftView


class ResourcesView(msgspec.Struct, frozen=True):
    cpu: float
    memory: int
    disk: int


class DriverView(msgspec.Struct, frozen=True):
    healthy: bool
    reason: str
    attributes: dict[str, str]


class MeshView(msgspec.Struct, frozen=True):
    """A node's status in the task network.

    `kind` is a model.network.addressing.MeshKind. `reason` explains why the network is unavailable
    or slow. `network` is the address range of the node's tasks, or is empty.
    """

    kind: str
    reason: str
    network: str


class NodeView(msgspec.Struct, frozen=True, kw_only=True):
    """A node of the cluster.

    `used` is the whole host's usage as last reported by gossip. `host` is the host's total
    resources, which exceed `capacity` if the node has only a share of them. Both are null until
    gossip reports them.
    """

    id: str
    name: str
    http_address: str
    public: str = ""  # the address at which users reach the host, without a port
    status: str
    status_reason: str
    back_within: float | None = None  # in seconds; None unless a planned restart is in progress
    engine_down_at: str | None = None  # since when its Docker Engine has not responded
    eligible: bool
    draining: bool
    in_dns: bool = False  # True if Cube keeps a DNS record with the node's address
    dns_wait: float = 0  # seconds for which a drain still waits because of such a record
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
    mesh: MeshView | None = None  # None if the cluster has no task network
    images_full: str = ""  # why the node cannot store more cluster images; empty if it can
    level: int = 1  # highest feature level that the node's Cube version supports
    joined_at: str | None
    last_seen_at: str | None

    @property
    def hosts(self) -> set[str]:
        """Return the node's advertised and public address, without ports."""
        return {self.http_address.rpartition(":")[0].strip("[]"), self.public} - {""}


class NodeChanged(msgspec.Struct, frozen=True):
    id: str
    name: str
    changed: bool
    index: int


class DrainView(msgspec.Struct, frozen=True, kw_only=True):
    """A drain's progress. It is `done` when nothing more will move before the deadline.

    A task on the node is `moving`, or `staying` until the deadline. Of the latter, `finishing` may
    end by themselves, and others wait for a user to continue a deployment in `held_by`. A task that
    has left is `starting` until it is as healthy as it was, and then `moved`. Without a
    replacement, it is `unplaced`, or `finished` if it needs none. A task that stays because it fits
    nowhere else is `unplaced` too. `tasks` has the details of each moving task, or of its
    replacement. Send `seen` with the next request.
    """

    draining: bool
    done: bool
    moving: tuple[str, ...] = ()
    staying: tuple[str, ...] = ()
    finishing: tuple[str, ...] = ()
    starting: tuple[str, ...] = ()
    moved: tuple[str, ...] = ()
    unplaced: tuple[str, ...] = ()
    finished: tuple[str, ...] = ()
    moving_volumes: tuple[str, ...] = ()
    staying_volumes: tuple[VolumeSetView, ...] = ()
    held_by: tuple[DeploymentView, ...] = ()
    tasks: tuple[TaskView, ...] = ()
    seen: dict[str, bool] = {}


class NodeRemoved(NodeChanged, frozen=True):
    """A removed node. If it was compromised, `ca` has the certificates to trust from now on."""

    theft: TheftView | None = None
    ca: CaView | None = None


class NodeStatsView(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics of all tasks running on a node.

    `failed` gives the error for each task whose statistics could not be read.
    """

    id: str
    name: str
    tasks: tuple[TaskStatsView, ...]
    failed: dict[str, str] = {}


class NodeDebugView(msgspec.Struct, frozen=True, kw_only=True):
    """One node's view of the cluster, for a bug report.

    Nodes may disagree during failures. `status`, `raft` and `metrics` are the responses from
    /v1/status, /v1/raft and /metrics. `log` holds the last lines of the agent's log.
    """

    id: str
    status: msgspec.Raw
    raft: msgspec.Raw
    gossip: tuple[GossipMemberView, ...]
    metrics: str
    host: dict[str, str]
    log: tuple[str, ...]
