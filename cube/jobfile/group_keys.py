"""The keys of the tables inside a group, except for [groups.X.docker]. See keys.py."""

import re
from typing import Any

from cube.jobfile.section import ONLY_CONTAINERS, REQUIRED, Key, Section, Subtables
from cube.jobfile.values import (
    SCALARS,
    Boolean,
    Choice,
    Cores,
    Custom,
    Duration,
    Integer,
    Schema,
    Size,
    Text,
    Texts,
)
from cube.model.job import (
    ARGV_BYTES_MAX,
    ARGV_MAX,
    COUNT_MAX,
    ID_MAX,
    NAME_CHARS_MAX,
    PIDS_MAX,
    PORT_RANGE_MAX,
    RESTARTS_UNLIMITED,
    Affinity,
    CheckSpec,
    CheckType,
    Constraint,
    GroupSpec,
    MountSpec,
    MountType,
    OnCheckFailure,
    OnUpdateFailure,
    Operator,
    Placement,
    PlacementPolicy,
    PortSpec,
    Protocol,
    ReschedulePolicy,
    RestartCondition,
    RestartPolicy,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.parsing.addresses import PORT_MAX
from cube.model.parsing.tree_reader import Table, shown
from cube.model.resources import ASSUMED

ATTEMPTS_MAX = RESTARTS_UNLIMITED
INTERVAL_MS_MIN = 100  # keeps a task's health checks from overloading the agent
TIMEOUT_MS_MIN = 10
STREAK_MAX = 1_000  # upper limit for healthy_after and unhealthy_after
CONSTRAINTS_MAX = 64
VALUES_MAX = 256  # maximum number of values in an `in` condition

_ATTRIBUTES = ("node.id", "node.name", "node.os", "node.arch", "node.labels.X", "driver.docker.X")
ATTRIBUTES_ACCEPTED = f"accepted: {', '.join(_ATTRIBUTES)}"
_NEEDS_ROOT = "+Enforced only if the agent runs as root."


def _is_file(mount: MountSpec) -> bool:
    return mount.type in (MountType.SECRET, MountType.CONFIG)


def _is_tmpfs(mount: MountSpec) -> bool:
    return mount.type is MountType.TMPFS


RESOURCES = Section(
    Key(
        "cpu",
        field="resources.cpu_milli",
        type=Cores(),
        default_note="none",
        is_unset=lambda group: group.resources.assumed_cpu_milli,
        help="The CPU cores reserved for the task. It can use more if the node has idle cores.",
        example="0.5",
    ),
    Key(
        "cpu_max",
        field="cpu_max_milli",
        type=Cores(),
        nullable=True,
        help="The CPU limit, in cores. Unlimited by default.",
        process_help=_NEEDS_ROOT,
        example="1.0",
    ),
    Key(
        "memory",
        field="resources.memory_bytes",
        type=Size(),
        default_note="none",
        is_unset=lambda group: group.resources.assumed_memory_bytes,
        help="The memory reserved for the task. It can use more.",
        example='"128MiB"',
        more="drivers.md#memory",
    ),
    Key(
        "memory_max",
        field="memory_max_bytes",
        type=Size(),
        nullable=True,
        help="The memory limit. If the task exceeds it, the kernel kills some of its processes. "
        "Unlimited by default.",
        process_help=_NEEDS_ROOT,
        example='"256MiB"',
    ),
    Key(
        "disk",
        field="resources.disk_bytes",
        type=Size(),
        help="The disk space reserved for the task.",
        process_help="The maximum size of the task's own directory.",
    ),
    Key(
        "pids",
        type=Integer(1, PIDS_MAX),
        help="The maximum number of processes and threads. If set to the highest allowed value, "
        "a container uses the node's limit.",
        process_help=_NEEDS_ROOT,
    ),
    defaults=GroupSpec(resources=ASSUMED),
    in_model_order=False,
    intro="The resources of each task. `cpu`, `memory` and `disk` are reservations: a task runs "
    "only on a node that has room for them. The other keys are limits. Without `cpu` or `memory`, "
    "Cube assumes 0.1 cores and 64 MiB when it balances nodes and divides up a busy node's "
    "resources. These assumed amounts never prevent a task from being placed.",
)

ANY_PORT = "any"


class _HostPort(Integer):
    """A port number or "any", which is read as 0. The key is rendered from the whole PortSpec."""

    def read(self, table: Table, name: str, default: Any) -> Any:
        value = table.raw(name)
        if not isinstance(value, str):
            return super().read(table, name, default)
        if value != ANY_PORT:
            table.error(name, f"{shown(value)} is not accepted", 'write a number, or "any"')
        return 0

    def render(self, value: Any) -> object:
        return ANY_PORT if value.any_host else value.host

    def literal(self, value: Any) -> object:
        return value

    def schema(self) -> Schema:
        return super().schema() | {"type": ["integer", "string"], "pattern": f"^{ANY_PORT}$"}

    def describe(self) -> str:
        return f'{super().describe()}, or `"{ANY_PORT}"`'


PORT = Section(
    Key(
        "target",
        type=Integer(1, PORT_MAX),
        nullable=True,
        help="The port in the container.",
        process_help="Not needed, because a process listens on the port in `CUBE_PORT_NAME`.",
        example="80",
        default_note=REQUIRED,
    ),
    Key(
        "publish",
        type=Integer(0, PORT_MAX),
        nullable=True,
        help="A port on every node that routes to healthy tasks on any node. Without the cluster "
        "network, it behaves like `host`.",
        example="8080",
        more="network.md#from-outside",
    ),
    Key(
        "host",
        type=_HostPort(0, PORT_MAX),
        inline=True,
        help='A port on the node that runs the task. With `"any"`, Cube chooses a free port. '
        "Without `host` or `publish`, a container's port is private.",
        process_help="The port that the process listens on. By default, Cube chooses a free port.",
    ),
    Key(
        "address",
        type=Text(),
        nullable=True,
        help="`127.0.0.1` or `::1` limits `publish` or `host` to programs on the nodes. Any other "
        "IPv4 address binds `host` to that address, and the task starts only on a node with that "
        "address.",
        process_help=ONLY_CONTAINERS,
        example='"127.0.0.1"',
    ),
    Key("protocol", type=Choice(Protocol), help="The port's protocol."),
    Key(
        "count",
        type=Integer(1, PORT_RANGE_MAX),
        applies=lambda port: port.count > 1,
        help="The number of ports in a range that starts at `target` and at `publish` or `host`.",
        process_help=ONLY_CONTAINERS,
        more="network.md#from-outside",
    ),
    defaults=PortSpec(),
    intro="A named port on which the program listens. `cube ps` shows its address, and the task "
    "can read it from `CUBE_PORT_NAME` and `CUBE_ADDR_NAME`.",
)

MOUNT = Section(
    Key(
        "type",
        type=Choice(MountType, required=True),
        help="`volume` is persistent storage on the node, `bind` is a host directory, `tmpfs` is "
        "in memory, and `secret` and `config` are single files. `filesystem` is a [network "
        "volume](volumes.md#network-volumes) or a block device. `files` is a [large "
        "directory](compose.md#volumes-files-and-secrets) that `cube run` has uploaded.",
        example='"volume"',
    ),
    Key(
        "source",
        type=Text(),
        applies=lambda mount: not _is_tmpfs(mount),
        after="read_only",
        help="The name of the volume, secret or config. For `bind`, a path on the host. For "
        "`filesystem`, the device or share.",
        example='"data"',
        default_note=REQUIRED,
    ),
    Key(
        "target",
        type=Text(),
        help="The path in the container. Optional for secrets and configs.",
        process_help="The file's name in `$CUBE_SECRETS_DIR` or `$CUBE_CONFIGS_DIR`.",
        example='"/data"',
        default_note=REQUIRED,
    ),
    Key(
        "read_only",
        type=Boolean(),
        help="`true` makes the mount read-only. Secrets and configs are always read-only.",
        default_varies=True,
    ),
    Key(
        "shared",
        type=Boolean(),
        applies=lambda mount: mount.is_sticky or mount.type is MountType.BIND,
        help="`true` runs all of the job's tasks that use this mount on the node that has its "
        "data.",
    ),
    Key(
        "create",
        type=Boolean(),
        applies=lambda mount: mount.type is MountType.BIND,
        help="`bind`: `true` creates the directory if it is missing, and keeps the task on that "
        "node.",
    ),
    Key(
        "copy_to",
        type=Text(),
        applies=lambda mount: mount.copy_to,
        help="`secret`, `config`, `files`: the `target` of a volume. The file is copied into that volume, "
        "where the task can modify it, and is copied again when its value changes.",
        example='""',
        default_note="none",
    ),
    Key(
        "size",
        field="size_bytes",
        type=Size(),
        applies=_is_tmpfs,
        help="`tmpfs`: the maximum size. 0 uses Docker Engine's default.",
        example='"64MiB"',
    ),
    Key(
        "exec",
        type=Boolean(),
        applies=_is_tmpfs,
        help="`tmpfs`: `true` allows running programs from it.",
    ),
    Key(
        "mode",
        type=Custom(json_schema={"type": "string"}, to_tree="{:04o}".format),
        applies=lambda mount: _is_file(mount) or mount.mode,
        help="`secret`, `config`, `tmpfs`, a new `volume`: the permissions.",
        example='"0400"',
        default_note="0400; configs: 0444",
        default_varies=True,
    ),
    Key(
        "uid",
        type=Integer(0, ID_MAX),
        applies=lambda mount: _is_file(mount) or mount.uid is not None,
        help="`secret`, `config`, `tmpfs`: the owner. Defaults to the task's user, or to root for "
        "a tmpfs and for a read-only file that all users can read. A new `volume` gets this owner "
        "if the task starts as root, or if files are copied into it.",
        example="101",
    ),
    Key(
        "gid",
        type=Integer(0, ID_MAX),
        applies=lambda mount: _is_file(mount) or mount.gid is not None,
        help="`secret`, `config`, `tmpfs`: the group. Defaults to the task's group, or to root "
        "for a tmpfs and for a read-only file that all users can read.",
        example="101",
    ),
    Key(
        "fs_type",
        type=Text(),
        applies=lambda mount: mount.fs_type,
        help="`filesystem`: the file system type. `nfs`, `nfs4`, `cifs`, `smb3` and `ceph` are "
        "network volumes (**allow** `network_volumes`). Other types keep the task on its node "
        "(**allow** `bind`).",
        example='""',
        default_note="none",
    ),
    Key(
        "options",
        type=Text(),
        applies=lambda mount: mount.options,
        help="`filesystem`, `tmpfs`: mount options, separated by commas. `bind`: the propagation, "
        "which is `shared`, `rshared`, `slave` or `rslave`.",
        example='""',
        default_note="none",
    ),
    Key(
        "options_secret",
        type=Text(),
        applies=lambda mount: mount.options_secret,
        help="`filesystem`: the name of a secret with more options, such as `password=…`.",
        example='""',
        default_note="none",
    ),
    Key(
        "no_copy",
        type=Boolean(),
        applies=lambda mount: mount.no_copy,
        help="`volume`, `filesystem`: `true` prevents the image's files from being copied into an "
        "empty volume.",
    ),
    Key(
        "subpath",
        type=Text(),
        applies=lambda mount: mount.subpath,
        help="`volume`, `filesystem`: an existing directory in the volume, which is mounted "
        "instead of the whole volume. Requires Docker Engine 26.",
        example='""',
        default_note="none",
    ),
    defaults=MountSpec(type=MountType.VOLUME, target=""),
    intro="Storage and files for the task, with one table per mount. Processes use the host's file "
    "system, so they can only mount secrets and configs.",
)

CHECK = Section(
    Key(
        "type",
        type=Choice(CheckType, required=True),
        help="`http` sends a request, `tcp` opens a connection, and `exec` runs a command in the "
        "task.",
        example='"http"',
    ),
    Key(
        "name",
        type=Text(chars_max=NAME_CHARS_MAX),
        help="The name of the check, as shown in messages.",
        example='"ready"',
        default_note="its type",
    ),
    Key(
        "port",
        type=Text(),
        applies=lambda check: check.type is not CheckType.EXEC,
        help="`http`, `tcp`: the name of the port.",
        example='"http"',
        default_note="the only TCP port",
    ),
    Key(
        "path",
        type=Text(re.compile(r"/[^\s]*"), "write a path such as /health"),
        applies=lambda check: check.type is CheckType.HTTP,
        help="`http`: the path of the request.",
    ),
    Key(
        "command",
        type=Texts(ARGV_MAX, lines=True, bytes_max=ARGV_BYTES_MAX),
        applies=lambda check: check.type is CheckType.EXEC,
        help="`exec`: the program and its arguments.",
        example='["pg_isready", "-q"]',
        default_note=REQUIRED,
    ),
    Key(
        "interval",
        field="interval_ms",
        type=Duration(INTERVAL_MS_MIN),
        help="The time between checks.",
    ),
    Key(
        "timeout",
        field="timeout_ms",
        type=Duration(TIMEOUT_MS_MIN),
        help="How long a check may take before it counts as failed.",
    ),
    Key(
        "start_period",
        field="start_period_ms",
        type=Duration(),
        help="How long failures are ignored after the task starts.",
        example='"10s"',
    ),
    Key(
        "healthy_after",
        type=Integer(1, STREAK_MAX),
        help="The number of consecutive passes that make a task healthy.",
    ),
    Key(
        "unhealthy_after",
        type=Integer(1, STREAK_MAX),
        help="The number of consecutive failures that make a task unhealthy.",
    ),
    Key(
        "on_failure",
        type=Choice(OnCheckFailure),
        help="`restart` restarts an unhealthy task, and `ignore` only stops sending it requests "
        "while the group has a healthy task.",
    ),
    defaults=CheckSpec(name="", type=CheckType.TCP),
    intro="Health checks, with one table per check. A task is healthy while all of its checks "
    "pass. Only healthy tasks receive requests, and rollouts wait for them. Without checks, Cube "
    "uses the image's health check. If there is none, a running task is healthy once it listens "
    "on the ports that the group's other tasks have open.",
)

RESTART = Section(
    Key(
        "policy",
        type=Choice(RestartCondition),
        help="When to restart the task: `always`, `on-failure` (after a non-zero exit code) or "
        "`never`.",
        example='"always"',
        default_note="`always`; `batch` and `cron`: `on-failure`",
        default_varies=True,
    ),
    Key(
        "attempts",
        type=Integer(0, ATTEMPTS_MAX),
        help="The number of restarts within `window` after which the task counts as failed. "
        "Restarts after a clean exit do not count.",
    ),
    Key(
        "window",
        field="window_ms",
        type=Duration(1_000),
        help="The period over which restarts are counted.",
    ),
    Key(
        "delay",
        field="delay_ms",
        type=Duration(),
        help="The delay before the first restart. It doubles with each restart, until the task has "
        "run for 10 seconds.",
    ),
    Key("max_delay", field="max_delay_ms", type=Duration(), help="The maximum delay."),
    defaults=RestartPolicy(),
    intro="How a task is restarted on the same node when it exits.",
)

RESCHEDULE = Section(
    Key(
        "attempts",
        type=Integer(0, ATTEMPTS_MAX),
        help="The maximum number of consecutive replacements. 0 means unlimited.",
        default_note="0; `batch` and `cron`: 1",
        default_varies=True,
    ),
    Key(
        "delay",
        field="delay_ms",
        type=Duration(),
        help="The delay before the first replacement. It doubles with each replacement.",
    ),
    Key("max_delay", field="max_delay_ms", type=Duration(), help="The maximum delay."),
    defaults=ReschedulePolicy(),
    intro="How a failed task is replaced, on another node if possible. Tasks on a lost node are "
    "always replaced immediately.",
)

UPDATE = Section(
    Key(
        "parallelism", type=Integer(1, COUNT_MAX), help="The number of tasks to replace at a time."
    ),
    Key(
        "order",
        type=Choice(UpdateOrder),
        default_note="`start-first` for a site without a writable volume, otherwise `stop-first`",
        default_varies=True,
        is_unset=lambda update: update.prefers_start_first,
        help="`stop-first` stops the old task before the new task starts. `start-first` stops it "
        "once the new task is healthy.",
    ),
    Key(
        "min_healthy",
        field="min_healthy_ms",
        type=Duration(),
        default_note="10s for the first replacement, shorter for later ones",
        default_varies=True,
        is_unset=lambda update: update.is_adaptive,
        help="How long a new task must be healthy before the next task is replaced. If set, it "
        "applies to every task.",
        example='"30s"',
        more="../guides/updates.md#how-long-cube-watches-new-tasks",
    ),
    Key(
        "deadline",
        field="deadline_ms",
        type=Duration(1_000),
        help="The update fails if no new task becomes healthy within this time. It pauses instead "
        "while a new task is changing its volume.",
    ),
    Key(
        "canaries",
        type=Integer(0, COUNT_MAX),
        help="The number of tasks to replace first. The others wait until you promote the version.",
    ),
    Key(
        "on_failure",
        type=Choice(OnUpdateFailure),
        help="`rollback` returns to the last healthy version, and `pause` leaves the tasks as they "
        "are.",
    ),
    defaults=UpdatePolicy(),
    intro="How a new version replaces the running tasks. `cube run` and `cube deployment watch` "
    "show the progress.",
)

_CONDITION = (
    Key(
        "attribute",
        type=Text(required=True, choices=_ATTRIBUTES),
        help="`node.name`, `node.id`, `node.os`, `node.arch`, `node.labels.LABEL`, or "
        "`driver.docker.…`, as listed by `cube node show`.",
        example='"node.labels.disk"',
    ),
    Key(
        "operator",
        type=Choice(Operator),
        help="How the node's value is compared. `matches` takes a regular expression.",
    ),
    Key(
        "value",
        type=Custom(
            json_schema={
                "type": ["array", *SCALARS],
                "maxItems": VALUES_MAX,
                "items": {"type": list(SCALARS)},
            },
            to_tree=lambda value: list(value) if isinstance(value, tuple) else value,
        ),
        applies=lambda condition: condition.operator not in (Operator.EXISTS, Operator.NOT_EXISTS),
        help="The value to compare with. Use a list for `in` and `not_in`, and omit it for "
        "`exists`.",
        example='"ssd"',
        default_note=REQUIRED,
    ),
)

CONSTRAINT = Section(*_CONDITION, defaults=Constraint(attribute=""))

AFFINITY = Section(
    *_CONDITION,
    Key(
        "weight",
        type=Integer(-100, 100),
        help="Affinities only: from -100 (avoid matching nodes) to 100 (prefer them).",
    ),
    defaults=Affinity(attribute=""),
    intro="The items of `constraints` and `affinities`.",
)

PLACEMENT = Section(
    Key(
        "policy",
        type=Choice(PlacementPolicy),
        help="Which node to prefer: the emptiest (`spread`), the fullest (`binpack`), the node "
        "with the most free CPU (`greedy`) or the fewest tasks (`roundrobin`), or the node where "
        "CPU and memory stay balanced (`epvm`). Defaults to the cluster's setting.",
        example='"spread"',
    ),
    Key(
        "spread_over",
        type=Texts(CONSTRAINTS_MAX, accepted=ATTRIBUTES_ACCEPTED),
        help="Distributes tasks evenly over the values of these attributes, such as zones.",
        example='["node.labels.zone"]',
    ),
    Key(
        "max_per_node",
        type=Integer(0, COUNT_MAX),
        help="The maximum number of the group's tasks on one node. 0 means unlimited.",
    ),
    Key(
        "constraints",
        type=Subtables(CONSTRAINT, CONSTRAINTS_MAX),
        help="Conditions that a node must meet.",
        example='[{ attribute = "node.labels.disk", operator = "==", value = "ssd" }]',
    ),
    Key(
        "affinities",
        type=Subtables(AFFINITY, CONSTRAINTS_MAX),
        help="Conditions that make a node preferred, but are not required.",
        example='[{ attribute = "node.labels.zone", value = "a", weight = 50 }]',
    ),
    defaults=Placement(),
    intro="The nodes on which tasks may run. `cube why` explains why a node is unsuitable.",
)
