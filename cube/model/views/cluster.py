"""The cluster as a whole: who leads, who votes, how it is set."""

from __future__ import annotations

import msgspec


class NodeIdentity(msgspec.Struct, frozen=True):
    id: str
    name: str
    version: str


class LeaderView(msgspec.Struct, frozen=True):
    """`id` is None while the leader's address belongs to no registered node."""

    id: str | None
    name: str
    http: str | None


class VoterView(msgspec.Struct, frozen=True):
    """`id` is None, and `name` the Raft address, while the voter has not registered. `responding`: the
    node that was asked hears it by gossip."""

    id: str | None
    name: str
    responding: bool = True


class MemberCounts(msgspec.Struct, frozen=True):
    alive: int = 0
    suspect: int = 0
    dead: int = 0
    left: int = 0


class CallerView(msgspec.Struct, frozen=True):
    """Who asks. `role`: viewer, deployer or operator, which everybody is where there are no tokens.
    `name`: the token's description, or empty. `actor`: as events and versions of jobs name them."""

    name: str
    role: str
    actor: str


class StatusView(msgspec.Struct, frozen=True, kw_only=True):
    cluster_id: str
    cluster_name: str
    node: NodeIdentity
    leader: LeaderView | None
    role: str
    term: int
    commit_index: int
    applied_index: int
    voters: tuple[VoterView, ...]
    members: MemberCounts
    quorum: bool
    warnings: tuple[str, ...] = ()
    last_backup_at: str | None = None
    caller: CallerView | None = None


class ReadyView(msgspec.Struct, frozen=True):
    status: str


class KeyRotation(msgspec.Struct, frozen=True):
    key: str
    index: int


class RaftMemberView(msgspec.Struct, frozen=True, kw_only=True):
    """`role`: leader, voter or learner. As the leader sees it, so None where no leader is known, or
    it has not heard from this member yet: `lag`, the entries of the log that it lacks; `caught_up`,
    whether those are few enough to lead or vote; `silent_s`, since it last answered."""

    id: str | None
    name: str
    address: str
    leader: bool
    role: str
    lag: int | None = None
    caught_up: bool | None = None
    silent_s: float | None = None


class RaftView(msgspec.Struct, frozen=True, kw_only=True):
    node_id: str
    role: str
    term: int
    leader: LeaderView | None
    commit_index: int
    applied_index: int
    voters: tuple[RaftMemberView, ...]
    learners: tuple[RaftMemberView, ...] = ()
    quorum: bool
    ready: bool


class GossipMemberView(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    name: str
    state: str
    incarnation: int
    gossip_address: str
    http_address: str
    raft_address: str
    last_seen_at: str | None
    stats: dict[str, float] | None


class SettingsView(msgspec.Struct, frozen=True):
    """What all nodes agree on. `policy`: of groups that name none. `finished_*`: which ended tasks are
    remembered (model.cluster.ClusterSettings); durations as they may be written. `network`: tasks have one
    between them; `network_range` is empty until the cluster has had one. `network_transport`: wireguard or
    plain (model.network.addressing.Transport). `ingress_image`: of what serves sites; the other
    `ingress_*`: who
    certifies them (model.network.certificates.CertificateSettings)."""

    policy: str
    preemption: bool
    rebalance: bool
    finished_per_slot: int
    finished_for: str
    finished_beyond: str
    network: bool = False
    network_range: str = ""
    network_transport: str = "wireguard"
    ingress_email: str = ""
    ingress_acme: str = ""
    ingress_acme_ca: str = ""
    ingress_image: str = ""
    level: str = "auto"  # auto or hold: whether new versions may use what is new in them
    feature_level: int = 1


class SettingsChanged(msgspec.Struct, frozen=True):
    """The answer to a change: what holds now."""

    settings: SettingsView
    changed: bool
    index: int


class RebalanceMoveView(msgspec.Struct, frozen=True):
    """`crowding`: by how much the sum of squared numbers of the group's tasks per zone or node falls;
    `use`: by how much the sum of squared shares of cpu and memory does."""

    task: str
    from_node: str
    to_node: str
    crowding: int
    use: float


class RebalanceView(msgspec.Struct, frozen=True):
    """What would be moved in the end if nothing else changed, the greatest gain first. `running`: a
    round is under way. `cut`: there may be more."""

    running: bool
    moves: tuple[RebalanceMoveView, ...]
    cut: bool


class RebalanceStarted(msgspec.Struct, frozen=True):
    """`changed` false: a round was under way already."""

    changed: bool
    index: int


class WaitedFor(msgspec.Struct, frozen=True):
    """A node that holds a rotation up."""

    name: str
    status: str


class CaView(msgspec.Struct, frozen=True, kw_only=True):
    """Whom to believe to be a node of this cluster: `certificates` as PEM, the newest first. `phase`:
    spread, reseal or certify while the CA is being replaced, else empty; then `waiting` are the nodes
    that have not done their part, and `secrets` how many values are still sealed with the old key. `nodes`:
    all that get the new keys."""

    id: str
    certificates: str
    phase: str = ""
    begun_at: str | None = None
    actor: str = ""
    reason: str = ""
    waiting: tuple[WaitedFor, ...] = ()
    secrets: int = 0
    nodes: tuple[str, ...] = ()
    begun: bool = False  # by this very request
    index: int = 0
