"""API views of the cluster's status, Raft and gossip membership, settings and CA."""

import msgspec

from cube.model.views.theft import TheftView


class NodeIdentity(msgspec.Struct, frozen=True):
    id: str
    name: str
    version: str


class LeaderView(msgspec.Struct, frozen=True):
    """The current leader. `id` is null until a node with the leader's address has registered."""

    id: str | None
    name: str
    http: str | None


class VoterView(msgspec.Struct, frozen=True):
    """A Raft voter.

    Until the voter registers, `id` is null and `name` is its Raft address. `responding` is true if
    the node that answered this request is receiving gossip from the voter.
    """

    id: str | None
    name: str
    responding: bool = True


class MemberCounts(msgspec.Struct, frozen=True):
    alive: int = 0
    suspect: int = 0
    dead: int = 0
    left: int = 0


class CallerView(msgspec.Struct, frozen=True):
    """The caller of an API request.

    `role` is viewer, deployer or operator; in a cluster without tokens, every caller is an
    operator. `name` is the token's description, or empty. `actor` is the caller's name in events
    and job versions. `app` is the application that the token is limited to, or empty.
    """

    name: str
    role: str
    actor: str
    app: str = ""


class FloatingAddressView(msgspec.Struct, frozen=True):
    """The floating address. `node` is the name of its holder, or null if no node holds it."""

    address: str
    node: str | None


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
    floating_address: FloatingAddressView | None = None


class ReadyView(msgspec.Struct, frozen=True):
    status: str


class KeyRotation(msgspec.Struct, frozen=True):
    key: str
    index: int


class RaftMemberView(msgspec.Struct, frozen=True, kw_only=True):
    """A Raft member, whose `role` is leader, voter or learner.

    `lag` is the number of log entries that the member lacks. `caught_up` is true if the lag is
    small enough for the member to lead or vote. `silent_s` is the time since its last response.
    These three fields come from the leader, so they are null if no leader is known or the leader
    has not yet heard from this member.
    """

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
    """Cluster-wide settings.

    `policy` is the default for groups that do not set a policy. The `finished_*` fields control
    which ended tasks are kept (see model.cluster.ClusterSettings); their durations are strings.
    `network` enables the network between tasks. `network_range` is empty if that network has never
    been enabled. `network_transport` is wireguard or plain (see
    model.network.addressing.Transport). `ingress_image` is the image of the proxy that serves
    sites. `ingress_email` and `ingress_acme*` configure site certificates (see
    model.network.certificates.CertificateSettings).
    """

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
    # `auto` or `hold`; controls whether the feature level may rise after an upgrade
    level: str = "auto"
    feature_level: int = 1
    volume_repository: str = ""  # the restic repository for backups; empty if they are off
    volume_bandwidth: str = "0"  # the limit for each transfer, as a size per second; 0 means none
    # False until an operator confirms that a generated password is kept outside the cluster
    volume_password_saved: bool = True
    # comma-separated networks of the load balancers whose X-Forwarded-* headers sites accept
    ingress_trusted_proxies: str = ""
    volume_backups: bool = True  # False if nothing is written to the repository, as after a restore
    ingress_address: str = ""  # the floating address of the sites; empty if there is none
    dns_provider: str = "off"  # rfc2136, or the name of one of dns-lexicon's providers
    dns_zone: str = ""  # the zone in which the sites' records follow the nodes
    dns_ttl: str = "1m"
    dashboard_site: str = ""  # the host name of the dashboard; empty if it has none
    network_outbound: bool = True  # False in a drill, whose tasks reach nothing outside the cluster
    losses: dict[str, str] = {}  # by setting: what protected data would lose if it were turned off
    ingress_balanced: str = ""  # comma-separated names that lead to a load balancer of all nodes


class SettingsChanged(msgspec.Struct, frozen=True):
    """The response to a settings change, with the settings now in effect."""

    settings: SettingsView
    changed: bool
    index: int


class RebalanceMoveView(msgspec.Struct, frozen=True):
    """A task move that would improve the cluster's balance.

    Imbalance is measured as a sum of squares. `crowding` is the reduction in the imbalance of the
    group's task counts across zones or nodes. `use` is the reduction in the imbalance of CPU and
    memory utilization.
    """

    task: str
    from_node: str
    to_node: str
    crowding: int
    use: float


class RebalanceView(msgspec.Struct, frozen=True):
    """The moves that rebalancing would make if nothing else changed, most beneficial first.

    `running` is true while a round of rebalancing is in progress. `cut` is true if the list may be
    incomplete.
    """

    running: bool
    moves: tuple[RebalanceMoveView, ...]
    cut: bool


class RebalanceStarted(msgspec.Struct, frozen=True):
    """The response to a rebalance request. `changed` is false if a round was already running."""

    changed: bool
    index: int


class WaitedFor(msgspec.Struct, frozen=True):
    """A node that a CA rotation is waiting for."""

    name: str
    status: str


class CaView(msgspec.Struct, frozen=True, kw_only=True):
    """The CA that identifies this cluster's nodes, and the progress of its rotation.

    `certificates` holds the trusted certificates as PEM, newest first. `phase` is `spread`,
    `reseal` or `certify` during a rotation, and is empty otherwise. `waiting` lists the nodes that
    have not completed the phase. `secrets` counts the values that are still encrypted with the old
    key. `nodes` lists all nodes that receive the new keys. `repeats` is true if another rotation
    will follow, because a theft was reported during this one.
    """

    id: str
    certificates: str
    phase: str = ""
    begun_at: str | None = None
    actor: str = ""
    reason: str = ""
    waiting: tuple[WaitedFor, ...] = ()
    secrets: int = 0
    nodes: tuple[str, ...] = ()
    begun: bool = False  # true if this request started the rotation
    repeats: bool = False
    theft: TheftView | None = None  # set if this request revoked the tokens
    index: int = 0
