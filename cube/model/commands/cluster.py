"""Commands that change the cluster's settings and its nodes."""

import msgspec

from cube.model.cluster import ClusterSettings, NodeFacts
from cube.model.ids import ClusterId, JobId, NodeId
from cube.model.job import PlacementPolicy
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import NetworkSettings
from cube.model.network.certificates import CertificateSettings
from cube.model.network.ingress import IngressSettings
from cube.model.storage.operations import VolumeSettings


class InitCluster(msgspec.Struct, frozen=True, tag="init"):
    """The command that creates a cluster. It is rejected if the cluster already exists.

    `level` is the feature level that the founding node supports (see model.levels).
    """

    cluster_id: ClusterId
    name: str
    settings: ClusterSettings = ClusterSettings()
    level: int = 1


class ChangeSettings(msgspec.Struct, frozen=True, tag="settings"):
    """A change to the cluster settings. Fields that are None stay unchanged."""

    policy: PlacementPolicy | None = None
    preemption: bool | None = None
    rebalance: bool | None = None
    finished_per_slot: int | None = None
    finished_for_ms: int | None = None
    finished_beyond_ms: int | None = None
    network: NetworkSettings | None = None  # the network's address range can be set only once
    certificates: CertificateSettings | None = None
    ingress: IngressSettings | None = None
    hold_level: bool | None = None
    volumes: VolumeSettings | None = None


class RaiseLevel(msgspec.Struct, frozen=True, tag="level"):
    """The leader's command to raise the feature level once all nodes support it (model.levels)."""

    level: int


class StartRebalance(msgspec.Struct, frozen=True, tag="rebalance"):
    """A command to start rebalancing tasks across nodes.

    Rebalancing moves a few tasks at a time, for as long as the moves improve the balance.
    """


class CorrectTime(msgspec.Struct, frozen=True, tag="time"):
    """A command to correct the cluster time when it is `ahead_ms` ahead of most nodes' clocks.

    Cluster time is reset to the entry's timestamp, as are all times that were recorded while the
    clock was wrong. `decided` lists the cron jobs whose last scheduled time will occur again; these
    jobs must not run a second time. A negative `ahead_ms` means that time jumped forward. Deadlines
    are then extended by the size of the jump, because no progress was possible during it.

    `skipped_to_ms` is the time just after a jump forward, if the leader's monotonic clock shows that
    no time has really passed. It is 0 after an outage. `setback_ms` is the size of a jump back, by the
    same clock. It exceeds `ahead_ms` by the time that had passed since the last entry.
    """

    term: int
    ahead_ms: int
    decided: tuple[JobId, ...] = ()
    skipped_to_ms: int = 0
    setback_ms: int = 0


class RegisterNode(msgspec.Struct, frozen=True, tag="register"):
    """A node's report of its facts, sent when the node joins or starts and when the facts change."""

    facts: NodeFacts


class SetNodeStatus(msgspec.Struct, frozen=True, tag="node_status"):
    """The leader's command to change a node's status.

    Setting the status to `down` marks the node's unfinished tasks as lost.
    """

    term: int
    node_id: NodeId
    status: NodeStatus
    reason: str = ""


class SetEligibility(msgspec.Struct, frozen=True, tag="eligibility"):
    node_id: NodeId
    eligible: bool


class SetDrain(msgspec.Struct, frozen=True, tag="drain"):
    """A command to drain a node within `deadline_ms` of the log entry's timestamp.

    A `deadline_ms` of None cancels the drain.
    """

    node_id: NodeId
    deadline_ms: int | None


class SetLabels(msgspec.Struct, frozen=True, tag="labels"):
    """A command that replaces a node's manually set labels."""

    node_id: NodeId
    labels: dict[str, str]


class RemoveNode(msgspec.Struct, frozen=True, tag="remove_node"):
    """A command to remove a node that is down or has left.

    Its tasks are removed too, except for the records of completed batch work.
    """

    node_id: NodeId
    # if True, remove the node even if it is up, without waiting for its leases to expire
    compromised: bool = False
