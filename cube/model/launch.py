"""The types that drivers receive and return. Drivers know nothing else about Cube."""

import enum

import msgspec

from cube.model.checkouts import Checkout
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import CheckSpec, DockerOptions, MountSpec, Protocol, Ulimit
from cube.model.lifecycle import Health
from cube.model.reasons import TaskReason
from cube.model.resources import DISK_FACT, DISK_SHORT
from cube.model.storage.operations import Contents
from cube.model.storage.stored_values import StoredRef


class LaunchPort(msgspec.Struct, frozen=True):
    """A port mapping from port `host` on `address` to the task's port `target`.

    For a process, the two port numbers are equal.
    """

    name: str
    host: int
    target: int
    protocol: Protocol
    address: str  # the node's local address, or 0.0.0.0 or :: for all interfaces
    count: int = 1  # the number of consecutive ports that are mapped


class LaunchNetwork(msgspec.Struct, frozen=True):
    """The network configuration of a task.

    If `address` is set, the task is on the cluster network. `gateway` then resolves names, and the
    task's interface is attached to the host's `parent` interface. Otherwise, the task joins one
    local engine network for each entry in `networks`, using `names` as its host names. Such a task
    cannot reach tasks on other nodes by name.
    """

    names: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    address: str = ""
    gateway: str = ""
    parent: str = ""


class LaunchLease(msgspec.Struct, frozen=True):
    """A lease that stops a task once its node has had no leader contact for `lost_after_ms`.

    The task then gets its stop signal, followed by SIGKILL after `stop_timeout_ms`. `from_ms` is
    the time of the last contact, on the host's monotonic clock. Renewals are written to the node's
    lease file (drivers/process/lease.py).
    """

    from_ms: int
    lost_after_ms: int
    stop_timeout_ms: int


class LeasedAttempt(msgspec.Struct, frozen=True):
    """The terms on which an attempt is stopped when its lease expires. See ports.leases."""

    handle: str
    lost_after_ms: int
    stop_signal: str
    stop_timeout_ms: int
    has_hooks: bool  # True if pre_stop hooks may use the first half of the timeout


def lease_expired() -> DriverFailed:
    """Return the error for a start that took longer than the lease that allowed it."""
    message = "starting the task took longer than its lease allows"
    return DriverFailed(TaskReason.NO_LEASE, message, transient=True)


class LaunchValue(msgspec.Struct, frozen=True):
    """A reference to one version of a secret or config. Version 0 means the newest."""

    ref: StoredRef
    version: int


class LaunchFile(msgspec.Struct, frozen=True, kw_only=True):
    """A secret or config that a task gets as a read-only, in-memory file.

    `target` is a path for a container, or a file name for a process. If `uid` or `gid` is None, the
    task's uid or gid is used, but a file that all users can read needs no owner. `data` is filled
    in just before the launch. With `copy_to`, the file is written to a volume instead (see
    cube.data.specs.project_files).
    """

    value: LaunchValue
    target: str
    mode: int
    uid: int | None = None
    gid: int | None = None
    data: bytes = b""
    copy_to: str = ""
    is_writable: bool = False  # only for files that the driver adds

    def __repr__(self) -> str:
        return f"LaunchFile({self.value.ref}, {self.target})"


class LaunchCopy(msgspec.Struct, frozen=True):
    """The engine volume that holds a named volume's data. See cube.model.storage.operations.

    If `must_exist` is True, the driver must not create the volume or fill it with the image's
    files. No task starts if it holds less than `expected`. `target` is set for an anonymous volume,
    which is mounted only if the image or `docker.volumes` declares that path.
    """

    engine_name: str
    must_exist: bool = False
    expected: Contents = Contents.ABSENT
    target: str = ""


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """The launch spec: everything that a driver needs to run one attempt of a task.

    The attempt is identified by (task_id, attempt). `env` is final and includes the CUBE_*
    variables. A limit of 0 means unlimited, and an empty `user` means the driver's default.

    By the time the spec reaches a driver, it contains secrets: `env_from` and `login_from` have
    been resolved into `env` and `login` (trust.stored_values), and the files' data has been filled
    in. repr() does not show any secrets.
    """

    cluster_id: ClusterId
    node_id: NodeId
    task_id: TaskId
    task_name: str
    job: str
    group: str
    attempt: int
    image: str = ""
    image_digest: str = ""  # required digest; if empty, the image's tag is resolved at launch
    command: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    env: dict[str, str] = {}
    env_from: dict[str, LaunchValue] = {}
    # variables that LaunchNetworks.ready() sets to service addresses
    env_services: dict[str, str] = {}
    files: tuple[LaunchFile, ...] = ()
    login_from: LaunchValue | None = None
    login: str = ""  # registry credentials, as `user:password` or a Docker config.json
    app: str = ""  # the application that owns the job
    # If True, the job must prove to the registry that it may pull the image, and cannot rely on the
    # node's cached images or logins.
    must_prove_access: bool = False
    low_disk: str = ""  # if set, the reason why the node must not pull the image
    # if True, the labels that the container inherits from its image are set to empty values
    clears_image_labels: bool = False
    # Maps each volume name to an application. The volume must have been created for that
    # application; see App.claimed.
    volume_claims: dict[str, str] = {}
    volume_copies: dict[str, LaunchCopy] = {}  # by volume name; use copy_of()
    checkout: Checkout = Checkout()  # says which copied files may be deleted
    user: str = ""
    working_dir: str = ""
    stop_signal: str = "SIGTERM"
    stop_timeout_ms: int = 10_000
    lease: LaunchLease | None = None  # drivers enforce the lease even if the agent is dead
    cpu_milli: int = 0  # reserved CPU, applied as a CPU share
    cpu_max_milli: int = 0  # hard limit on CPU usage
    memory_bytes: int = 0  # reserved memory
    memory_limit_bytes: int = 0  # hard limit on memory usage
    pids_limit: int = 0
    ports: tuple[LaunchPort, ...] = ()
    # if None, the `docker` options or the engine's default determine the network
    network: LaunchNetwork | None = None
    mac_address: str = ""  # subjects a container on an engine's bridge to the egress rules
    partner: str = ""  # handle of the container whose network is shared
    resolver: str = ""  # the shared network's DNS server, if it differs from the container engine's
    # Resolver settings of the partner or the host, which apply unless `docker` has its own.
    dns_search: tuple[str, ...] = ()
    dns_opt: tuple[str, ...] = ()
    mounts: tuple[MountSpec, ...] = ()
    # Cube's internal mounts, exempt from the node's restrictions
    own_mounts: tuple[MountSpec, ...] = ()
    docker: DockerOptions = DockerOptions()  # includes the group's ulimits
    ulimits: tuple[Ulimit, ...] = ()
    disk_bytes: int = 0  # limit for the task's directory, if the driver can enforce it
    # the stopped task whose files this one takes over, as after `docker compose stop` and `start`
    resumes: TaskId = TaskId("")
    follows: TaskId = TaskId("")  # the slot's ended task, whose scratch volumes this one takes over

    def copy_of(self, volume: str) -> LaunchCopy:
        """Return the engine volume that currently holds a named volume's data.

        Always pass the result's `engine_name` to the engine, never `volume` itself.
        """
        return self.volume_copies.get(volume) or LaunchCopy(volume)

    def is_outdated(self, now_ms: int) -> bool:
        """Return True if the leader may have replaced the task since the worker chose to start it.

        A later renewal does not help, because it may come with a state that forbids the start.
        """
        lease = self.lease
        if lease is None:
            return False
        return now_ms >= lease.from_ms + lease.lost_after_ms + lease.stop_timeout_ms

    def __repr__(self) -> str:
        return f"Launch({self.task_name} attempt {self.attempt}, {self.task_id})"


class RunState(enum.StrEnum):
    RUNNING = "running"
    EXITED = "exited"
    GONE = "gone"  # the driver has no record of this attempt


PAUSED = "paused"  # Observation.reason of a running attempt whose processes are frozen


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """A driver's view of one attempt. Times use the node's wall clock and are for display only.

    - `handle`: the container id, or the command's pid as a string.
    - `partner`: the handle of the container whose network the attempt shares, if any.
    - `oom_kills`: how many processes were OOM-killed while the attempt was running.
    - `health`: the result of the image's health check; NONE if the image has no check.
    - `health_message`: the check's output, if the most recent check failed.
    - `exit_code`: 128 + N for signal N; None while running or if unknown (see `reason`).
    - `message`: a readable explanation, if the `reason` code is not enough.
    - `interrupted`: the external event that stopped the attempt, if any.

    An interrupted attempt does not count as successful, even if its exit code is 0.
    """

    task_id: TaskId
    attempt: int
    state: RunState
    handle: str = ""
    partner: str = ""
    exit_code: int | None = None
    oom_killed: bool = False
    oom_kills: int = 0
    reason: str = ""
    message: str = ""
    interrupted: str = ""
    started_at_ms: int = 0
    finished_at_ms: int = 0
    health: Health = Health.NONE
    health_message: str = ""
    image_check: CheckSpec | None = None  # the check that `health` comes from
    image_port: int = 0  # the lowest TCP port that a running container exposes


# Names of driver attributes that other parts of Cube rely on.
ROOT_FACT = "root"  # the directory that holds the data written by the driver's tasks
# The directory that holds the images and the containers' own files. Only an engine with containerd's
# image store has this attribute, because any other keeps them under ROOT_FACT.
IMAGE_ROOT_FACT = "image_root"
# A node attribute that is set when the node's copy of the cluster state differs from other nodes'
# copies or was replaced. The value is "differs", "disputed" or "replaced" (see
# cube.statemachine.divergence), followed by a log index.
STATE_FACT = "node.state_copy"


class DriverInfo(msgspec.Struct, frozen=True):
    """The status of a driver on a node.

    If `healthy` is False, no new tasks are placed with this driver and `reason` explains why.
    `attributes` are used in scheduling, e.g. {"version": "20.10.24", "cgroup": "1"}.
    """

    name: str
    healthy: bool
    reason: str = ""
    attributes: dict[str, str] = {}

    @property
    def image_root(self) -> str:
        """Return the directory that holds the driver's images, or "" if it is not known."""
        return self.attributes.get(IMAGE_ROOT_FACT) or self.attributes.get(ROOT_FACT, "")

    @property
    def is_low_on_disk(self) -> bool:
        return self.attributes.get(DISK_FACT) == DISK_SHORT

    @property
    def works(self) -> bool:
        """Return True if the driver can start tasks, although its disk may be too low for new work."""
        return self.healthy or self.is_low_on_disk

    @property
    def responds(self) -> bool:
        """Return True if the engine responds. It may still be unhealthy, as with a full disk."""
        return self.healthy or bool(self.attributes)


class LogChunk(msgspec.Struct, frozen=True):
    """A chunk of a task's output, which may start or end in the middle of a line.

    `at_ms` is 0 if unknown. `dropped_bytes` estimates how much output was lost just before this
    chunk because it was overwritten before being read. A chunk with `deleted_until_ms` has no data,
    and says that wanted output from before that time may have been rotated away or deleted.
    """

    stream: str  # stdout | stderr
    data: bytes
    at_ms: int = 0
    dropped_bytes: int = 0
    deleted_until_ms: int = 0


# marks the end of a task's existing output when following its logs; see Driver.logs
END_OF_PAST = LogChunk("", b"")


class TaskStats(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt's current and cumulative resource usage. Unavailable values are None.

    `at_ms` uses the node's wall clock.
    """

    at_ms: int
    cpu_ms: int | None = None
    memory_bytes: int | None = None
    memory_limit_bytes: int | None = None
    pids: int | None = None
    read_bytes: int | None = None  # bytes read from disk
    written_bytes: int | None = None
    received_bytes: int | None = None  # available only if the task has its own network
    sent_bytes: int | None = None


class ExecResult(msgspec.Struct, frozen=True):
    """The result of an exec command, with the first 4 KiB of its combined output.

    `exit_code` is None if the command was killed at its deadline.
    """

    exit_code: int | None
    output: bytes
