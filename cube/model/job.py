"""Job specs, which describe what a user requested. Any change by a user creates a new job version.

The types mirror the job file's tables (docs/reference/job-file.md), with all defaults filled in and all
quantities as integers. cube.jobfile converts between these types and job file trees. Mappings are
plain dicts because the codec needs them to be, but they are never modified after parsing.
"""

import enum
import re

import msgspec

from cube.model.autoscaling import Autoscale
from cube.model.middlewares import Middleware
from cube.model.resources import Resources
from cube.model.spelling import COMPOSE, Spelling, service_names

# maximum length of a DNS label, since these names are used in host and container names
NAME_CHARS_MAX = 63
JOB_BYTES_MAX = 4 << 20  # an encoded spec, which must fit in one log entry once it is compressed
PLAIN_JOB_BYTES_MAX = 256 * 1024  # the limit for everything but variables
GROUPS_MAX = 64  # maximum number of groups per job
COUNT_MAX = 100_000  # maximum number of tasks, both per group and per job
# Maximum number of constraints and affinities per job. The limit is needed because the leader
# evaluates each one against every node, on its event loop.
CONDITIONS_MAX = 128
PORTS_MAX = 64  # maximum number of ports per group; a range counts as one
# Maximum length of a range of ports. A longer one could take all of a host's ephemeral ports.
PORT_RANGE_MAX = 20_001
RANGE_PORTS_MAX = 32_768  # maximum number of ports in all of a job's ranges
CHECKS_MAX = 16  # maximum number of health checks per group
HOOKS_MAX = 16  # maximum number of hooks of each kind per group
# The kernel's PID_MAX_LIMIT. Stored compose services without a limit have this value, so it leaves a
# container's limit to its node. No host can have more than PIDS_UNLIMITED processes.
PIDS_MAX = 4_194_304
PIDS_UNLIMITED = PIDS_MAX - 1
MOUNTS_MAX = 512  # maximum number of mounts per group; a project's writable path takes two
ANONYMOUS_VOLUMES_MAX = 64  # maximum number of anonymous volumes per task
ENV_MAX = 10_000  # maximum number of environment variables per group
ENV_BYTES_MAX = 512 * 1024  # maximum total size of a group's variable names and values
ENV_VALUE_CHARS_MAX = 64 * 1024
ARGV_MAX = 1024  # maximum number of arguments per command
ARGV_BYTES_MAX = 64 * 1024
# Bounds for `lost_after`. The minimum tolerates one lost heartbeat. The maximum limits how far
# clocks can drift during a lease (see singleton.py).
LOST_AFTER_MS_MIN = 2_000
LOST_AFTER_MS_MAX = 3_600_000
ID_MAX = (1 << 32) - 2  # the kernel's highest uid or gid; the next value means "unchanged"
VERSIONS_MAX = 10  # versions retained per job, for rollback
# prefix of a docker.network_mode that shares another group's network, as in "group:vpn"
PARTNER_MODE = "group"


class JobType(enum.StrEnum):
    SERVICE = "service"
    BATCH = "batch"
    SYSTEM = "system"
    CRON = "cron"


class DriverName(enum.StrEnum):
    DOCKER = "docker"
    PROCESS = "process"
    FAKE = "fake"  # for tests only; not accepted in job files


class Protocol(enum.StrEnum):
    TCP = "tcp"
    UDP = "udp"


class EndpointMode(enum.StrEnum):
    """The addresses that a group's name resolves to. See JobSpec.names_tasks."""

    AUTO = "auto"
    VIP = "vip"
    DNSRR = "dnsrr"


class OnPartition(enum.StrEnum):
    """The policy for a task whose node has been cut off from the leader for `lost_after`.

    The task either keeps running or stops.
    """

    KEEP = "keep"
    STOP = "stop"


class CheckType(enum.StrEnum):
    HTTP = "http"
    TCP = "tcp"
    EXEC = "exec"


class OnCheckFailure(enum.StrEnum):
    RESTART = "restart"
    IGNORE = "ignore"


class RestartCondition(enum.StrEnum):
    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    NEVER = "never"


class UpdateOrder(enum.StrEnum):
    STOP_FIRST = "stop-first"
    START_FIRST = "start-first"


class OnUpdateFailure(enum.StrEnum):
    ROLLBACK = "rollback"
    PAUSE = "pause"


class MountType(enum.StrEnum):
    VOLUME = "volume"
    BIND = "bind"
    TMPFS = "tmpfs"
    SECRET = "secret"  # a single in-memory file; `source` is the secret's name
    CONFIG = "config"
    FILESYSTEM = "filesystem"  # see cube.model.storage.filesystems
    FILES = "files"  # see cube.model.storage.bundles


PRE_START = "-pre-start-"  # between the names of a service and of its hook's number
NETWORK_FS_TYPES = ("nfs", "nfs4", "cifs", "smb3", "ceph")


class Overlap(enum.StrEnum):
    ALLOW = "allow"
    FORBID = "forbid"
    REPLACE = "replace"


class PlacementPolicy(enum.StrEnum):
    SPREAD = "spread"
    BINPACK = "binpack"
    EPVM = "epvm"
    GREEDY = "greedy"
    ROUNDROBIN = "roundrobin"


class Operator(enum.StrEnum):
    EQ = "=="
    NE = "!="
    LT = "<"
    LE = "<="
    GT = ">"
    GE = ">="
    IN = "in"
    NOT_IN = "not_in"
    MATCHES = "matches"
    EXISTS = "exists"
    NOT_EXISTS = "not_exists"


class SecretRef(msgspec.Struct, frozen=True):
    """A reference to the secret that supplies an environment variable's value.

    The job version determines which version of the secret is used.
    """

    secret: str


class PortSpec(msgspec.Struct, frozen=True):
    """A named port of a task.

    If `target` is 0, the task's port equals the host port. If `host` is 0, the scheduler chooses
    the host port, which is public only with `any_host` (see cube.model.exposure). A non-zero
    `publish` is a port that is opened on every node and routed to healthy tasks on any node.
    `address` is the only address to bind the host port to, or empty for the node's advertise
    address. A loopback address also limits `publish`. A `count` above 1 makes each number the first
    of a range, which belongs to one job in the whole cluster. Tasks record only the first port of a
    range.
    """

    target: int = 0
    host: int = 0
    protocol: Protocol = Protocol.TCP
    publish: int = 0
    address: str = ""
    count: int = 1
    any_host: bool = False

    def numbers(self, first: int) -> range:
        """Return the ports that start at `first`, which is one of this port's numbers or 0."""
        return range(first, first + self.count) if first else range(0)

    @property
    def exclusive(self) -> range:
        """Return the host ports that no other job may use on any node."""
        return self.numbers(self.publish or (self.host if self.count > 1 else 0))

    @property
    def service_number(self) -> int:
        """Return the port that clients use on the group's virtual IP, or 0 if it varies by task."""
        return self.target or self.host or self.publish


TIME_ZONE_PATH = re.compile(r"/etc/localtime|/etc/timezone|/usr/share/zoneinfo(/[A-Za-z0-9_+-]+)*")
UNMASKED_PATHS = "systempaths=unconfined"  # the `security_opt` that exposes all of /proc and /sys


class MountSpec(msgspec.Struct, frozen=True):
    """A volume, directory, tmpfs, secret or config that is mounted into a task.

    - `mode`, `uid`, `gid`: apply to a tmpfs, secret, config or new volume; None means the default.
    - `target`: for a process, just the file's name.
    - `shared`: all of the job's tasks that use the mount run on the node that stores its data.
    - `create`: create the bind directory if it is missing, and keep the slot on that node.
    - `copy_to`: for a secret, a config or a bundle of files; see cube.data.specs.project_files.
    - `options`: comma-separated mount options; for a bind mount, its propagation.
    - `options_secret`: a secret with more options of a file system, such as its password.
    """

    type: MountType
    target: str
    source: str = ""
    read_only: bool = False
    size_bytes: int = 0  # tmpfs only; 0 uses the engine's default
    mode: int = 0
    uid: int | None = None
    gid: int | None = None
    exec: bool = False  # tmpfs mounts only; allows programs in the mount to be executed
    shared: bool = False
    create: bool = False
    copy_to: str = ""
    fs_type: str = ""
    options: str = ""
    options_secret: str = ""
    no_copy: bool = False  # do not fill an empty volume with the image's files
    subpath: str = ""

    @property
    def is_engine_volume(self) -> bool:
        return self.type in (MountType.VOLUME, MountType.FILESYSTEM)

    @property
    def is_network(self) -> bool:
        """Return True if the data is on a file server, so that every node sees the same files."""
        return self.type is MountType.FILESYSTEM and self.fs_type in NETWORK_FS_TYPES

    @property
    def is_time_zone(self) -> bool:
        """Return True if the mount only reads the host's time zone, which needs no permission."""
        is_plain = self.type is MountType.BIND and not (self.create or self.options)
        return is_plain and self.read_only and bool(TIME_ZONE_PATH.fullmatch(self.source))

    @property
    def is_sticky(self) -> bool:
        """Return True if the mount holds node-local data that the slot's next task needs."""
        is_device = self.type is MountType.FILESYSTEM and not self.is_network
        return self.type is MountType.VOLUME or self.create or is_device


class CheckSpec(msgspec.Struct, frozen=True):
    name: str
    type: CheckType
    port: str = ""  # name of one of the group's ports, for http and tcp checks
    path: str = "/"  # used only by HTTP checks
    command: tuple[str, ...] = ()  # used only by exec checks
    interval_ms: int = 10_000
    timeout_ms: int = 2_000
    start_period_ms: int = 0
    healthy_after: int = 1
    unhealthy_after: int = 3
    on_failure: OnCheckFailure = OnCheckFailure.RESTART


RESTARTS_UNLIMITED = 1_000_000  # the highest value of `attempts`, which no task can reach


class RestartPolicy(msgspec.Struct, frozen=True):
    """The policy for restarting a task on the same node.

    The delay starts at `delay_ms` and doubles up to `max_delay_ms`. A run of ten seconds resets it.
    """

    policy: RestartCondition = RestartCondition.ALWAYS
    attempts: int = 3
    window_ms: int = 600_000
    delay_ms: int = 1_000
    max_delay_ms: int = 60_000


class ReschedulePolicy(msgspec.Struct, frozen=True):
    """The policy for replacing a failed task with a new task on another node.

    If `attempts` is 0, the number of attempts is unlimited.
    """

    attempts: int = 0
    delay_ms: int = 5_000
    max_delay_ms: int = 3_600_000


# The default for tasks with ports whose new connections cannot be counted. It gives clients time to
# stop using the task's address.
SHUTDOWN_DELAY_MS = 2_000
STOP_TIMEOUT_MS = 10_000
REQUEST_WAIT_MS = 30_000  # see GroupSpec.request_wait_ms
# The longest time for which the proxies hold back a site's new requests, so that its last replica
# can finish the others.
HANDOVER_MS_MAX = 5_000


class UpdatePolicy(msgspec.Struct, frozen=True):
    parallelism: int = 1
    order: UpdateOrder = UpdateOrder.STOP_FIRST
    min_healthy_ms: int = 10_000
    deadline_ms: int = 300_000
    canaries: int = 0
    on_failure: OnUpdateFailure = OnUpdateFailure.ROLLBACK
    # The job file does not set min_healthy, so most tasks wait less (see cube.scheduler.watch).
    is_adaptive: bool = False
    # The file does not set the order of a site without data, so it starts first where it has room.
    prefers_start_first: bool = False


class Constraint(msgspec.Struct, frozen=True):
    """A condition that a node must meet to run a task.

    `value` is a tuple for `in` and `not_in`, empty for `exists` and `not_exists`, and otherwise a
    string.
    """

    attribute: str
    operator: Operator = Operator.EQ
    value: str | tuple[str, ...] = ""


class Affinity(msgspec.Struct, frozen=True):
    """A placement preference that adds `weight` (−100 to 100) to the score of matching nodes."""

    attribute: str
    operator: Operator = Operator.EQ
    value: str | tuple[str, ...] = ""
    weight: int = 50


class Placement(msgspec.Struct, frozen=True):
    """The placement rules of a group.

    If `policy` is None, the cluster's default applies. A `max_per_node` of 0 means no limit.
    """

    policy: PlacementPolicy | None = None
    spread_over: tuple[str, ...] = ()
    max_per_node: int = 0
    constraints: tuple[Constraint, ...] = ()
    affinities: tuple[Affinity, ...] = ()


class Ulimit(msgspec.Struct, frozen=True):
    name: str
    soft: int
    hard: int


class Hook(msgspec.Struct, frozen=True):
    """A command that runs in a task's container. Empty values default to the container's."""

    command: tuple[str, ...] = ()
    user: str = ""
    privileged: bool = False
    working_dir: str = ""
    env: dict[str, str] = {}  # added to the container's environment


class DockerOptions(msgspec.Struct, frozen=True):
    """Options for the docker driver. Empty values use the engine's defaults.

    A container gets the capabilities in cube.model.security.privileges, minus `cap_drop` (which may
    be "ALL"), plus `cap_add`.
    """

    # Run an init process, because a program running as PID 1 ignores SIGTERM unless it has a
    # handler.
    init: bool = True
    privileged: bool = False
    network_mode: str = ""
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    devices: tuple[str, ...] = ()
    gpus: str = ""
    ulimits: tuple[Ulimit, ...] = ()  # the driver also gets GroupSpec.ulimits here
    shm_size_bytes: int = 0
    memory_swap_bytes: int = 0  # swap allowed in addition to the memory limit
    read_only: bool = False
    security_opt: tuple[str, ...] = ()
    dns: tuple[str, ...] = ()
    extra_hosts: tuple[str, ...] = ()
    hostname: str = ""
    labels: dict[str, str] = {}
    pull: str = "missing"  # missing | always | never
    registry_secret: str = ""
    tty: bool = False  # with a terminal, all output goes to stdout
    stdin_open: bool = False  # stdin stays open but never receives input
    sysctls: dict[str, str] = {}
    group_add: tuple[str, ...] = ()
    dns_opt: tuple[str, ...] = ()
    dns_search: tuple[str, ...] = ()
    domainname: str = ""
    device_cgroup_rules: tuple[str, ...] = ()
    # Namespace modes: empty for a separate namespace, or "host" (cube.model.security.privileges).
    pid: str = ""
    ipc: str = ""  # the IPC mode also accepts "private", "shareable" and "none"
    uts: str = ""
    cgroup: str = ""  # the cgroup mode also accepts "private"
    userns_mode: str = ""
    healthcheck: bool = True  # use the image's health check if the group has none
    new_privileges: bool = False  # let setuid programs and file capabilities take effect
    post_start: tuple[Hook, ...] = ()
    pre_stop: tuple[Hook, ...] = ()
    volumes: tuple[str, ...] = ()  # paths that count as VOLUMEs of the image
    metadata: bool = False  # may reach the cloud's metadata (cube.model.network.egress)
    platform: str = ""  # the image's variant to run, in an emulator if necessary
    log_file_bytes: int = 0  # the limits of the container's log; 0 uses the node's
    log_files: int = 0


class CronSpec(msgspec.Struct, frozen=True):
    schedule: str
    timezone: str = "UTC"
    overlap: Overlap = Overlap.FORBID


class GroupSpec(msgspec.Struct, frozen=True):
    """The template for a group's tasks.

    A `cpu_max_milli` or `memory_max_bytes` of 0 means unlimited.
    """

    count: int = 1
    driver: DriverName = DriverName.DOCKER
    image: str = ""
    command: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    env: dict[str, str | SecretRef] = {}
    user: str = ""
    working_dir: str = ""
    stop_signal: str = "SIGTERM"  # if empty, the image's stop signal is used
    stop_timeout_ms: int = STOP_TIMEOUT_MS
    shutdown_delay_ms: int = 0
    depends_on: tuple[str, ...] = ()
    at_most_one: bool = False
    on_partition: OnPartition = OnPartition.KEEP
    lost_after_ms: int = 30_000  # lease duration; used only with on_partition = stop
    resources: Resources = Resources(cpu_milli=100, memory_bytes=64 << 20)
    cpu_max_milli: int = 0
    memory_max_bytes: int = 0
    pids: int = 1024
    ports: dict[str, PortSpec] = {}
    mounts: tuple[MountSpec, ...] = ()
    checks: tuple[CheckSpec, ...] = ()
    restart: RestartPolicy = RestartPolicy()
    reschedule: ReschedulePolicy = ReschedulePolicy()
    update: UpdatePolicy = UpdatePolicy()
    docker: DockerOptions = DockerOptions()
    placement: Placement = Placement()
    ulimits: tuple[Ulimit, ...] = ()  # a limit set here must not also be set in docker.ulimits
    aliases: tuple[str, ...] = ()  # additional host names for the group
    # Names of the networks that the group joins. Groups that share a network can communicate. The
    # default is a network named after the job.
    networks: tuple[str, ...] = ()
    # host names, with optional paths, that are routed to the group over HTTPS
    ingress: tuple[str, ...] = ()
    # In a service job, run this group's tasks to completion before starting the groups that depend
    # on it.
    one_shot: bool = False
    everywhere: bool = False  # in a service job, run one task per suitable node and ignore `count`
    # Additional environment variables that are set to the address of a service such as `db.5432`
    # (see cube.model.network.service_names).
    env_services: dict[str, str] = {}
    network_aliases: tuple[str, ...] = ()  # NETWORK:ALIAS, for a name that only one network has
    links: tuple[str, ...] = ()  # NAME:ALIAS, for a name that only this group's tasks can use
    # Expand placeholders in `env` and the host name (see cube.model.network.templates).
    templates: bool = False
    internal: bool = False  # the tasks reach nothing outside the cluster
    # the entries of `depends_on` that only have to have started, rather than be healthy
    depends_on_started: tuple[str, ...] = ()
    ingress_image_port: bool = False  # sites lead to each task's `image_port`
    ingress_tls: bool = False  # sites connect to the tasks over HTTPS
    middlewares: tuple[Middleware, ...] = ()
    autoscale: Autoscale | None = None  # if set, the leader changes `count` within a version
    # The data is a cache: anonymous volumes are not kept, and missing data stops no task.
    disposable: bool = False
    time_limit_ms: int = 0  # a task fails for good this long after it was placed; 0 means never
    endpoint_mode: EndpointMode = EndpointMode.AUTO
    ingress_h2c: bool = False  # sites connect to the tasks over HTTP/2 without TLS
    ingress_sticky_cookie: str = ""  # the name of the cookie that keeps a visitor on one task
    # All mounts count as `shared`; see cube.data.deploys.replica_volumes.
    shares_volumes: bool = False
    cron: CronSpec | None = None  # if set, `count` is 0, and the group runs as one-offs
    # The names in `ingress` if the group itself opens port 80 or 443. See cube.model.own_proxies.
    own_sites: tuple[str, ...] = ()
    # the entries of `depends_on` whose replacement also replaces this group's tasks
    depends_on_restart: tuple[str, ...] = ()

    @property
    def site_names(self) -> tuple[str, ...]:
        """Return the sites that lead to the group, through Cube's proxy or directly."""
        return self.ingress or self.own_sites

    @property
    def slots(self) -> int:
        """Return the number of slots whose volumes are in use. Scheduled runs use slot 0."""
        return 1 if self.cron else self.count

    @property
    def request_wait_ms(self) -> int:
        """Return how long a planned stop waits for a request. A short stop_timeout shortens it."""
        is_hurried = self.stop_timeout_ms < STOP_TIMEOUT_MS
        return self.stop_timeout_ms if is_hurried else max(self.stop_timeout_ms, REQUEST_WAIT_MS)

    @property
    def drain_ms_max(self) -> int:
        """Return the longest time between a planned stop and the task's stop signal."""
        handover_ms = min(self.stop_timeout_ms, HANDOVER_MS_MAX)
        return self.shutdown_delay_ms + self.request_wait_ms + handover_ms

    @property
    def partner(self) -> str:
        """Return the name of the group whose network this group shares, or "" if there is none.

        Tasks of the two groups are paired by slot number.
        """
        prefix, colon, group = self.docker.network_mode.partition(":")
        return group if colon and prefix == PARTNER_MODE else ""

    def changes_checks_of(self, old: GroupSpec) -> bool:
        """Return True if a task that served as `old` must show again that it serves."""
        return self.checks != old.checks or bool(self.ingress and not old.ingress)

    @property
    def is_checked_ahead(self) -> bool:
        """Return True if only a node can tell whether a task could start. See next_images."""
        return bool(self.image) or any(port.host or port.publish for port in self.ports.values())

    @property
    def forbids_overlap(self) -> bool:
        """Return True if a slot's old and new tasks must not run at the same time by default.

        A fixed port or a volume, for example, prevents this. See also `updates_side_by_side`.
        """
        return (
            self.is_exclusive
            or any(mount.is_sticky for mount in self.mounts)
            or any(mount.is_network and not mount.read_only for mount in self.mounts)
        )

    @property
    def is_exclusive(self) -> bool:
        """Return True if a slot's tasks cannot overlap even if they may share their volumes."""
        has_fixed_port = any(port.host for port in self.ports.values())
        return self.at_most_one or bool(self.partner) or has_fixed_port

    @property
    def has_clients(self) -> bool:
        """Return True if the group's ports, sites or checks show that its tasks are servers."""
        return bool(self.ports or self.ingress or self.checks)

    @property
    def is_replicated(self) -> bool:
        return self.count > 1 or self.everywhere or self.autoscale is not None

    @property
    def canaries(self) -> int:
        """Return the number of canaries (slots that are updated first in a rollout)."""
        return self.update.canaries if self.everywhere else min(self.update.canaries, self.count)

    @property
    def is_leased(self) -> bool:
        """Return True if the tasks stop after `lost_after_ms` without contact with a leader."""
        return self.on_partition is OnPartition.STOP or self.at_most_one


DEFAULT_BACKUP_MS = 24 * 3_600_000
DEFAULT_PAUSE_MAX_MS = 30_000


class VolumeOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The backup, move and standby options for one of a job's named volumes."""

    backup_ms: int = DEFAULT_BACKUP_MS  # interval between backups; 0 turns them off
    keep_daily: int = 7
    keep_weekly: int = 4
    keep_monthly: int = 6
    # A backup that would freeze the tasks for longer is abandoned.
    pause_max_ms: int = DEFAULT_PAUSE_MAX_MS
    before: tuple[str, ...] = ()  # a command that runs in the task before each backup
    move: bool = True  # if False, a drain leaves the volume on its node
    external: bool = False  # if True, another job may own the volume, and a purge keeps it
    max_loss_ms: int | None = None  # 0 means no standby, and None the job's own value
    # The file gives the default value explicitly, which counts like any other that it gives.
    is_backup_explicit: bool = False
    is_pause_max_explicit: bool = False

    @property
    def has_backup_interval(self) -> bool:
        return self.is_backup_explicit or self.backup_ms != DEFAULT_BACKUP_MS

    @property
    def has_pause_max(self) -> bool:
        return self.is_pause_max_explicit or self.pause_max_ms != DEFAULT_PAUSE_MAX_MS


class FailoverMode(enum.StrEnum):
    AUTOMATIC = "automatic"
    MANUAL = "manual"


class JobSpec(msgspec.Struct, frozen=True, weakref=True):
    """The complete specification of a job.

    `type` applies to all groups, although a service's group can also run on every node.
    """

    name: str
    type: JobType
    groups: dict[str, GroupSpec]
    priority: int = 50
    meta: dict[str, str] = {}
    cron: CronSpec | None = None
    volumes: dict[str, VolumeOptions] = {}  # by volume name; other volumes have the defaults
    external: tuple[str, ...] = ()  # the secrets and configs that a purge keeps, as KIND/NAME
    confidential: tuple[str, ...] = ()  # see cube.model.security.variables
    max_loss_ms: int = 0  # protects all of the job's data; see cube.data.specs.plan
    failover: FailoverMode = FailoverMode.AUTOMATIC

    @property
    def has_max_loss(self) -> bool:
        """Return True if the job, or any of its volumes, asks for a standby."""
        volumes = self.volumes.values()
        return bool(self.max_loss_ms) or any(options.max_loss_ms for options in volumes)

    def cron_of(self, group: str) -> CronSpec | None:
        """Return a group's schedule, or the job's own if `group` is empty."""
        if not group:
            return self.cron
        return self.groups[group].cron if group in self.groups else None

    def spelling(self, format_: str, paths: dict[str, str] | None = None) -> Spelling:
        """Return the names that this job's keys have in a file of the given format."""
        aliases = {name: group.aliases for name, group in self.groups.items()}
        services = service_names(aliases) if format_ == COMPOSE else {}
        return Spelling(format_, self.name, services, paths or {})

    def is_everywhere(self, group: GroupSpec) -> bool:
        """Return True if the group runs one task per suitable node instead of `count` tasks."""
        return group.everywhere or self.type is JobType.SYSTEM

    def names_tasks(self, group: GroupSpec) -> bool:
        """Return True if the group's name resolves to its tasks instead of its virtual address."""
        if group.endpoint_mode is not EndpointMode.AUTO:
            return group.endpoint_mode is EndpointMode.DNSRR
        is_fixed = self.type is JobType.SERVICE and not (group.everywhere or group.autoscale)
        return is_fixed and group.count <= 1

    @property
    def has_everywhere(self) -> bool:
        """Return True if any group runs on every node.

        The tasks that such a job needs depend on which nodes are in the cluster.
        """
        return self.type is JobType.SYSTEM or any(
            [group.everywhere for group in self.groups.values()]
        )


# Changes to these fields cannot keep a running task from serving.
_HARMLESS_FIELDS = frozenset(
    {
        "count",
        "autoscale",
        "restart",
        "reschedule",
        "update",
        "depends_on_restart",
        "stop_timeout_ms",
        "shutdown_delay_ms",
        "shares_volumes",
        "cron",
    }
)
_SERVING_FIELDS = frozenset(
    {
        "checks",
        "depends_on",
        "depends_on_started",
        "time_limit_ms",
        "placement",
        "ingress",
        "own_sites",
        "ingress_tls",
        "ingress_h2c",
        "ingress_sticky_cookie",
        "middlewares",
        "internal",
        "endpoint_mode",
        "one_shot",
        "everywhere",
    }
)
# Changes to these fields are applied to running tasks without creating new containers.
IN_PLACE_FIELDS = _HARMLESS_FIELDS | _SERVING_FIELDS


def is_reconfigured(old: GroupSpec | None, new: GroupSpec) -> bool:
    """Return True if a group was added, or changed in place in a way that can fail."""
    return old is None or any(getattr(old, name) != getattr(new, name) for name in _SERVING_FIELDS)


def _unshared(group: GroupSpec) -> GroupSpec:
    mounts = tuple(msgspec.structs.replace(mount, shared=False) for mount in group.mounts)
    return msgspec.structs.replace(group, mounts=mounts)


def same_container(old: GroupSpec, new: GroupSpec, *, is_compose: bool = False) -> bool:
    """Return True if a task created from `old` can be updated to `new` without being replaced."""
    if old is new:
        return True
    # In a compose file, `shared` depends on other services. Only scattered tasks must move for it.
    is_on_one_node = max(old.count, new.count) <= 1 or old.shares_volumes or new.shares_volumes
    if is_compose and is_on_one_node and old.mounts != new.mounts:
        old, new = _unshared(old), _unshared(new)
    # A task can give up a reservation where it runs, but its node may have no room for a new one.
    before, after = old.resources, new.resources
    if before != after and not (before.expected == after.expected and after.fits_in(before)):
        return False
    return all(
        getattr(old, field) == getattr(new, field)
        for field in GroupSpec.__struct_fields__
        if field not in IN_PLACE_FIELDS and field != "resources"
    )
