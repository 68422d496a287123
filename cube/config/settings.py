"""The agent's configuration types and defaults, with one struct per section of the file.

Each field is named after its key in the file, plus a unit suffix. For example, `node_grace_ms`
corresponds to `[cluster] node_grace = "10s"`. cluster.example.toml documents every key, and a test
keeps that file in sync with this module.
"""

import enum

import msgspec

from cube.gossip.settings import GossipSettings
from cube.model.job import PlacementPolicy
from cube.model.security.privileges import ACCOUNTS_DEFAULT, USERS_DEFAULT

LOOPBACK = "127.0.0.1"
HTTP_PORT = 7700  # this is also the default port for the addresses in `join`


class Switch(enum.StrEnum):
    """A setting that can be on, off or auto.

    For Docker and the network, `auto` means enabled if the feature works on this host. For the
    process driver, it means enabled only with --insecure.
    """

    AUTO = "auto"
    ON = "on"
    OFF = "off"


class LogLevel(enum.StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(enum.StrEnum):
    TEXT = "text"
    JSON = "json"


class ReservedSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [node.reserved] section, which sets resources aside for the host."""

    cpu_milli: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0


class NodeSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [node] section.

    An empty name defaults to the host name. If a resource quantity is zero, the real amount is
    detected automatically. After load(), data_dir is never empty.
    """

    name: str = ""
    data_dir: str = ""
    labels: dict[str, str] = {}
    cpu_milli: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    reserved: ReservedSection = ReservedSection()


class BindSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [bind] section.

    After load(), an empty address means that the agent must determine it (see
    cube.agent.addresses). port_first and port_last are the inclusive bounds of `port_range`.
    """

    address: str = LOOPBACK
    advertise: str = ""
    public: str = ""
    http: int = HTTP_PORT
    raft: int = 7701
    gossip: int = 7702
    port_first: int = 20_000
    port_last: int = 29_999


class ClusterSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [cluster] section. After load(), each address in `join` has the form HOST:PORT."""

    name: str = "cube"
    join: tuple[str, ...] = ()
    bootstrap_expect: int = 0
    secret_file: str = ""
    node_grace_ms: int = 10_000
    agent_grace_ms: int = 70_000
    restart_grace_ms: int = 60_000
    dead_voter_grace_ms: int = 10_000
    write_timeout_ms: int = 5_000


class RaftSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [raft] section.

    Invariant: 3 × heartbeat_ms < election_min_ms < election_max_ms ≤ ELECTION_MS_MAX.
    """

    voters: int = 5
    heartbeat_ms: int = 150
    election_min_ms: int = 600
    election_max_ms: int = 1_200
    snapshot_every: int = 10_000


class AuthSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [auth] section, with either a join token or a token file that is read on demand."""

    join_token: str = ""
    join_token_file: str = ""

    def __repr__(self) -> str:
        return "AuthSection()"


class DockerSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [drivers.docker] section. An empty host means DOCKER_HOST or the default socket."""

    enabled: Switch = Switch.AUTO
    host: str = ""
    allow: tuple[str, ...] = ()
    no_new_privileges: bool = False
    pids_max: int = 0


class ProcessSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [drivers.process] section.

    All keys except `enabled` apply only if the agent runs as root. `users` lists the users that
    tasks may run as. If neither `user` nor the task specifies a user, the task gets its own account
    from the FIRST-LAST range in `accounts`.
    """

    enabled: Switch = Switch.AUTO
    allow: tuple[str, ...] = ()
    users: tuple[str, ...] = USERS_DEFAULT
    user: str = ""
    accounts: str = ACCOUNTS_DEFAULT


class DriversSection(msgspec.Struct, frozen=True, kw_only=True):
    docker: DockerSection = DockerSection()
    process: ProcessSection = ProcessSection()


class SchedulerSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [scheduler] section.

    These settings apply when the cluster is created. After that, they are part of the cluster's
    state and are changed with `cube cluster settings`.
    """

    policy: PlacementPolicy = PlacementPolicy.EPVM
    preemption: bool = False
    rebalance: bool = False


class LogSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [logs] section.

    `level` and `format` apply to the agent's own log. The other keys limit the output kept for each
    task.
    """

    level: LogLevel = LogLevel.INFO
    format: LogFormat = LogFormat.TEXT
    file_size_bytes: int = 10 << 20
    files: int = 2


class GcSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [gc] section.

    The node accepts no new work while less than `disk_free_min_bytes` is free (0 disables the
    check). Unused images are removed when the engine's disk usage reaches `image_disk_percent` (100
    means never). `finished_per_slot` and `finished_for_ms` apply only when the cluster is created,
    as with SchedulerSection.
    """

    disk_free_min_bytes: int = 1 << 30
    image_disk_percent: int = 80
    image_unused_for_ms: int = 86_400_000
    failed_for_ms: int = 7 * 86_400_000
    failed_size_bytes: int = 256 << 20
    finished_per_slot: int = 5
    finished_for_ms: int = 0
    finished_beyond_ms: int = 600_000


class NetworkSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [network] section, which configures this node's part of the task network.

    `port` is WireGuard's UDP port. An empty `dns` means the host's resolvers. An `mtu` of 0 means
    that it is derived from the route to other nodes. `interface` is the prefix for the names of
    interfaces and of the firewall table.
    """

    enabled: Switch = Switch.AUTO
    port: int = 7703
    dns: tuple[str, ...] = ()
    mtu: int = 0
    interface: str = "cube"


class ImagesSection(msgspec.Struct, frozen=True, kw_only=True):
    """The [images] section, for images stored in the cluster.

    `port` is the loopback port from which this host's engine pulls images (0 disables it). The node
    leaves the images to other nodes once disk usage exceeds `disk_percent`. `keep_versions` is the
    number of versions kept per repository, in addition to the versions that jobs use.
    """

    port: int = 7705
    disk_percent: int = 90  # well above the level that GcSection.image_disk_percent maintains
    keep_versions: int = 10


class TelemetrySection(msgspec.Struct, frozen=True, kw_only=True):
    """The [telemetry] section, which has no keys yet."""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's complete configuration.

    The fields after the sections have no key in the file. `insecure` can be set only by a flag, so
    that it cannot be left in a file by accident. `given_addresses` names the addresses in [bind]
    that the user set. The remaining fields are filled in by cube.agent.addresses.
    """

    node: NodeSection = NodeSection()
    bind: BindSection = BindSection()
    cluster: ClusterSection = ClusterSection()
    raft: RaftSection = RaftSection()
    gossip: GossipSettings = GossipSettings()
    auth: AuthSection = AuthSection()
    drivers: DriversSection = DriversSection()
    scheduler: SchedulerSection = SchedulerSection()
    logs: LogSection = LogSection()
    gc: GcSection = GcSection()
    network: NetworkSection = NetworkSection()
    images: ImagesSection = ImagesSection()
    telemetry: TelemetrySection = TelemetrySection()
    insecure: bool = False
    private: bool = False  # the API accepts only the agent's own user, as in `cube dev`
    given_addresses: frozenset[str] = frozenset()
    # the host's own IP address at which connections to `bind.advertise` arrive
    local_address: str = ""
    is_behind_nat: bool = False  # True if no interface has the advertised address
    # the host's own IP address at which users arrive, if the API must listen there too
    users_address: str = ""

    @property
    def finds_address(self) -> bool:
        """Return True if the agent must detect an address, because the user gave none."""
        return self.given_addresses <= {"public"}
