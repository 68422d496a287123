"""The agent's configuration as values: one struct per section of the file, every default in place.

A field's name is the file's key and its unit: `node_grace_ms` is `[cluster] node_grace = "5s"`.
cluster.example.toml shows every key with a comment; a test holds the two together.
"""

from __future__ import annotations

import enum

import msgspec

from cube.gossip.settings import GossipSettings
from cube.model.job import PlacementPolicy
from cube.model.resources import NOTHING, Resources
from cube.model.security.privileges import ACCOUNTS_DEFAULT, USERS_DEFAULT

LOOPBACK = "127.0.0.1"
HTTP_PORT = 7700  # also of an address in `join` that names none


class Switch(enum.StrEnum):
    """`auto`: on when it can work here (docker, network), with --insecure (process)."""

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


class NodeSection(msgspec.Struct, frozen=True, kw_only=True):
    """Empty name: the host's. After load() data_dir is never empty. Zero quantities: as detected."""

    name: str = ""
    data_dir: str = ""
    labels: dict[str, str] = {}
    cpu_milli: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    reserved: Resources = NOTHING  # kept from tasks, for the host itself


class BindSection(msgspec.Struct, frozen=True, kw_only=True):
    """After load() one of the two addresses is empty where the agent has to look which it is (see
    cube.agent.addresses). port_first..port_last (inclusive) is `port_range`."""

    address: str = LOOPBACK
    advertise: str = ""
    http: int = HTTP_PORT
    raft: int = 7701
    gossip: int = 7702
    port_first: int = 20_000
    port_last: int = 29_999


class ClusterSection(msgspec.Struct, frozen=True, kw_only=True):
    """After load() each address in `join` is HOST:PORT."""

    name: str = "cube"
    join: tuple[str, ...] = ()
    bootstrap_expect: int = 0
    secret_file: str = ""
    node_grace_ms: int = 5_000
    restart_grace_ms: int = 60_000
    dead_voter_grace_ms: int = 10_000
    write_timeout_ms: int = 5_000


class RaftSection(msgspec.Struct, frozen=True, kw_only=True):
    """Invariant: 3 × heartbeat_ms < election_min_ms < election_max_ms ≤ ELECTION_MS_MAX."""

    voters: int = 5
    heartbeat_ms: int = 150
    election_min_ms: int = 600
    election_max_ms: int = 1_200
    snapshot_every: int = 10_000


class AuthSection(msgspec.Struct, frozen=True, kw_only=True):
    """At most one of them: the join token, or a file that has it, which is read when it is needed."""

    join_token: str = ""
    join_token_file: str = ""

    def __repr__(self) -> str:
        return "AuthSection()"


class DockerSection(msgspec.Struct, frozen=True, kw_only=True):
    """Empty host: DOCKER_HOST, else the default socket."""

    enabled: Switch = Switch.AUTO
    host: str = ""
    allow: tuple[str, ...] = ()


class ProcessSection(msgspec.Struct, frozen=True, kw_only=True):
    """All but `enabled` is for an agent that is root. `users`: whom tasks may name. Empty user: one that
    names nobody has an account of its own, of those in `accounts`, FIRST-LAST."""

    enabled: Switch = Switch.AUTO
    allow: tuple[str, ...] = ()
    users: tuple[str, ...] = USERS_DEFAULT
    user: str = ""
    accounts: str = ACCOUNTS_DEFAULT


class DriversSection(msgspec.Struct, frozen=True, kw_only=True):
    docker: DockerSection = DockerSection()
    process: ProcessSection = ProcessSection()


class SchedulerSection(msgspec.Struct, frozen=True, kw_only=True):
    """They take effect when the cluster is made; afterwards they are the cluster's own, which
    `cube cluster settings` changes."""

    policy: PlacementPolicy = PlacementPolicy.EPVM
    preemption: bool = False
    rebalance: bool = False


class LogSection(msgspec.Struct, frozen=True, kw_only=True):
    """`level` and `format` are of the agent's own log; the others bound the output kept of each task."""

    level: LogLevel = LogLevel.INFO
    format: LogFormat = LogFormat.TEXT
    file_size_bytes: int = 10 << 20
    files: int = 2


class GcSection(msgspec.Struct, frozen=True, kw_only=True):
    """`disk_free_min_bytes`: with less than that free the node takes no new tasks; 0: it always does.
    `image_disk_percent`: how full the engine's disk is when unused images go; 100: they never do.
    The `finished` ones take effect when the cluster is made, as those of SchedulerSection do."""

    disk_free_min_bytes: int = 1 << 30
    image_disk_percent: int = 80
    image_unused_for_ms: int = 86_400_000
    finished_per_slot: int = 5
    finished_for_ms: int = 0
    finished_beyond_ms: int = 600_000


class NetworkSection(msgspec.Struct, frozen=True, kw_only=True):
    """This node's part in the network between tasks. `port`: WireGuard's, UDP. Empty `dns`: whom the host
    asks. `mtu` 0: as the way to other nodes allows. `interface`: what names of interfaces and of the
    firewall's table begin with."""

    enabled: Switch = Switch.AUTO
    port: int = 7703
    dns: tuple[str, ...] = ()
    mtu: int = 0
    interface: str = "cube"


class ImagesSection(msgspec.Struct, frozen=True, kw_only=True):
    """Images that the cluster has itself. `port`: where this host's engine asks for them, on loopback; 0:
    nowhere. `disk_percent`: on a fuller disk the node takes no more of them. `keep_versions`: of each
    repository, beside what jobs need. `share`: images of public registries, too."""

    port: int = 7705
    disk_percent: int = 80
    keep_versions: int = 10
    share: bool = False


class BackupSection(msgspec.Struct, frozen=True, kw_only=True):
    """Snapshots of the cluster's state. Empty `directory`: none. `keep`: of this cluster in the directory,
    whichever node wrote them."""

    directory: str = ""
    every_ms: int = 86_400_000
    keep: int = 7


class TelemetrySection(msgspec.Struct, frozen=True, kw_only=True):
    """No keys yet."""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """`insecure` has no key in the file: it is a flag, so that nobody leaves it in a file. Nor has
    `finds_address`: nobody has said where this node listens or is reached, so the agent finds out."""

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
    backup: BackupSection = BackupSection()
    telemetry: TelemetrySection = TelemetrySection()
    insecure: bool = False
    finds_address: bool = True
