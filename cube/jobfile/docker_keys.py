"""The job file keys of the [groups.X.docker] table. See keys.py."""

import re
from operator import attrgetter

from cube.jobfile.command_keys import POST_START, PRE_STOP
from cube.jobfile.section import Key, Section, Subtables
from cube.jobfile.values import (
    TEXT_MAPPING,
    Boolean,
    Either,
    Integer,
    Keyword,
    Size,
    Text,
    Texts,
    mapping,
    nullable,
)
from cube.model.images.platforms import PLATFORM
from cube.model.job import ANONYMOUS_VOLUMES_MAX, HOOKS_MAX, UNMASKED_PATHS, DockerOptions
from cube.model.network.templates import HOSTNAME_CHARS_MAX, PLACEHOLDER
from cube.model.storage.stored_values import NAME

LOG_FILES_MAX = 10_000
DOCKER_LIST_MAX = 128
GPUS_MAX = 1024
ULIMIT_MAX = (1 << 63) - 1

EXTRA_HOST = re.compile(r"([^:=\s]{1,253})[:=]([^\s]{1,64})")
EXTRA_HOST_ACCEPTED = 'write ["name:10.0.0.1"]'
CAP_ADD_ACCEPTED = 'write ["NET_ADMIN"]'
CAP_DROP_ACCEPTED = 'write ["ALL"]'

ULIMIT = Integer(-1, ULIMIT_MAX)
ULIMITS = mapping(
    ULIMIT.schema()
    | {
        "type": ["integer", "object"],
        "properties": {name: nullable(ULIMIT.schema()) for name in ("soft", "hard")},
        "additionalProperties": False,
    },
    lambda limits: {limit.name: {"soft": limit.soft, "hard": limit.hard} for limit in limits},
)

_CAPABILITY = re.compile(r"(CAP_)?[A-Za-z_]{2,40}")
_DEVICE = re.compile(r"/[^:\s]*(:/[^:\s]*)?(:[rwm]{1,3})?")
_HOSTNAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?")
_HOSTNAME_ACCEPTED = "letters, digits, -, _ and ."
_TEMPLATE = re.compile(
    rf"(?![._-])(?:[A-Za-z0-9._-]|{PLACEHOLDER.pattern}){{1,{HOSTNAME_CHARS_MAX}}}(?<![._-])"
)
_TEMPLATE_ACCEPTED = (
    f"at most {HOSTNAME_CHARS_MAX} {_HOSTNAME_ACCEPTED}, or placeholders such as {{{{.Task.Slot}}}}"
)
_GROUP = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_DNS_OPTION = re.compile(r"[a-z0-9-]{1,64}(:[0-9]{1,9})?")
_VOLUME_PATH = re.compile(r"(/[^/:.][^/:]*|/\.[^/:.][^/:]*)+")
_DOMAIN = re.compile(r"\.|[A-Za-z0-9_]([A-Za-z0-9._-]{0,251}[A-Za-z0-9.])?")
_DEVICE_RULE = re.compile(r"[abc] ([0-9]{1,9}|\*):([0-9]{1,9}|\*) [rwm]{1,3}")
_NETWORK = re.compile(r"((container|group):)?[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
# Accept only options that the engine itself understands. The Docker CLI accepts more, but
# translates them first.
_SECURITY = re.compile(
    r"no-new-privileges([:=](true|false))?|disable|(label|apparmor|writable-cgroups)[:=].+"
    rf"|{UNMASKED_PATHS}|seccomp[:=](unconfined|builtin|\{{.*)",
    re.DOTALL,
)
_SECURITY_ACCEPTED = 'write ["no-new-privileges"], ["apparmor=NAME"] or ["seccomp=unconfined"]'


def _namespace(*more: str) -> Keyword:
    """Return the value type of a namespace option, which accepts "host" or any value in `more`.

    Joining another container's namespace is rejected, because tasks are short-lived.
    """
    return Keyword(choices=("host", *more))


DOCKER = Section(
    Key(
        "init",
        type=Boolean(),
        help="`true` runs `docker-init` as PID 1 to forward signals. Images that have their own "
        "init (s6-overlay, systemd) need `false`.",
    ),
    Key(
        "pull",
        type=Keyword(choices=("missing", "always", "never")),
        help="When to look up a tag in its registry: `missing` (if the node lacks the image), "
        "`always` (on each `cube run`) or `never`. All tasks of a version run the same image.",
        more="images.md#tags-of-other-registries",
    ),
    Key(
        "platform",
        type=Text(PLATFORM, 'write "linux/amd64" or "linux/arm64"'),
        applies=lambda options: bool(options.platform),
        help="The variant of the image to run. Tasks are placed on nodes that run or emulate "
        "that architecture. By default, each node runs the variant for its own architecture.",
        example='"linux/amd64"',
        more="../guides/images.md#arm-and-x86-64",
    ),
    Key(
        "registry_secret",
        type=Text(NAME),
        nullable=True,
        help="The secret that holds the registry credentials, as `user:password` or the contents "
        "of a Docker config.json. Defaults to the credentials of the agent's user. Once a node has "
        "pulled the image, other jobs can run it too.",
        example='"registry-login"',
    ),
    Key(
        "healthcheck",
        type=Boolean(),
        help="`false` ignores the image's HEALTHCHECK, which is otherwise used if the group has no "
        "checks.",
    ),
    Key(
        "read_only", type=Boolean(), help="`true` makes the container's root file system read-only."
    ),
    Key(
        "shm_size",
        field="shm_size_bytes",
        type=Size(),
        help="The size of /dev/shm. 0 uses Docker Engine's default.",
        example='"64MiB"',
    ),
    Key(
        "log_file_size",
        field="log_file_bytes",
        type=Size(),
        applies=attrgetter("log_file_bytes"),
        help="The size of each of the container's log files. Defaults to the node's `[logs]`.",
        example='"50MiB"',
    ),
    Key(
        "log_files",
        type=Integer(0, LOG_FILES_MAX),
        applies=attrgetter("log_files"),
        help="The number of log files to keep. Defaults to the node's `[logs]`.",
        example="3",
    ),
    Key(
        "memory_swap",
        field="memory_swap_bytes",
        type=Size(),
        help="Swap space in addition to `resources.memory_max`, which must be set.",
    ),
    Key(
        "tty",
        type=Boolean(),
        help="`true` gives the program a terminal. All of its output then goes to stdout.",
    ),
    Key(
        "stdin_open",
        type=Boolean(),
        help="`true` keeps standard input open. Nothing is written to it.",
    ),
    Key(
        "labels",
        type=TEXT_MAPPING,
        help="The container's labels. Names that start with `cube.` are reserved.",
        example='{ team = "web" }',
    ),
    Key(
        "group_add",
        type=Texts(DOCKER_LIST_MAX, _GROUP, 'write ["video"] or ["44"]'),
        help="Additional groups for the container's user, by name or ID.",
        example='["44"]',
    ),
    Key(
        "hostname",
        type=Text(_TEMPLATE, _TEMPLATE_ACCEPTED),
        nullable=True,
        help="The container's host name. By default, it stays the same when the task is replaced.",
        example='"web"',
    ),
    Key(
        "domainname",
        type=Text(_HOSTNAME, _HOSTNAME_ACCEPTED),
        nullable=True,
        help="The container's domain name.",
        example='"example.com"',
    ),
    Key(
        "dns",
        type=Texts(DOCKER_LIST_MAX, accepted='write ["10.0.0.1"]'),
        help="The addresses of name servers.",
        example='["10.0.0.2"]',
    ),
    Key(
        "dns_opt",
        type=Texts(DOCKER_LIST_MAX, _DNS_OPTION, 'write ["ndots:1"]'),
        help="Resolver options.",
        example='["ndots:1"]',
    ),
    Key(
        "dns_search",
        type=Texts(DOCKER_LIST_MAX, _DOMAIN, 'write ["example.com"]'),
        help="DNS search domains. Defaults to those of the host, and `.` means none.",
        example='["example.com"]',
    ),
    Key(
        "volumes",
        type=Texts(ANONYMOUS_VOLUMES_MAX, _VOLUME_PATH, 'write absolute paths: ["/data"]'),
        applies=lambda options: options.volumes,
        help="Paths of anonymous volumes, in addition to the image's `VOLUME`s.",
        example='["/var/cache/app"]',
    ),
    Key(
        "extra_hosts",
        type=Texts(DOCKER_LIST_MAX, EXTRA_HOST, EXTRA_HOST_ACCEPTED),
        help="Entries for /etc/hosts, as `name:address`.",
        example='["printer:10.0.0.7"]',
    ),
    Key(
        "network_mode",
        type=Text(_NETWORK, "bridge, host, none, …"),
        nullable=True,
        help="A network to use instead of the job's: `bridge` or `none`; `group:NAME` for another "
        "group's network; `host` (**allow** `host_network`); a Docker network on the node "
        "(**allow** `network`); or `container:NAME` (needs both permissions).",
        example='"bridge"',
        more="network.md#one-network-for-two-groups",
    ),
    Key(
        "metadata",
        type=Boolean(),
        applies=lambda options: options.metadata,
        help="`true` lets the container reach the cloud metadata service, for example to use the "
        "instance's role (**allow** `metadata`).",
        more="network.md#what-containers-cannot-reach",
    ),
    Key(
        "cap_drop",
        type=Texts(DOCKER_LIST_MAX, _CAPABILITY, CAP_DROP_ACCEPTED),
        help="Capabilities to drop. `ALL` drops all of them.",
        example='["ALL"]',
    ),
    Key(
        "cap_add",
        type=Texts(DOCKER_LIST_MAX, _CAPABILITY, CAP_ADD_ACCEPTED),
        help="Capabilities to add (beyond the default set: **allow** `cap_add`).",
        example='["CHOWN"]',
    ),
    Key(
        "security_opt",
        type=Texts(DOCKER_LIST_MAX, _SECURITY, _SECURITY_ACCEPTED),
        help="Options such as `apparmor=…` (**allow** `security_opt`). `no-new-privileges` is "
        "set unless `new_privileges` is true.",
        example='["no-new-privileges"]',
    ),
    Key(
        "new_privileges",
        type=Boolean(),
        applies=lambda options: options.new_privileges,
        help="`true` lets programs such as `sudo` gain privileges inside the container, unless the "
        "node [forbids it](drivers.md#limits-for-all-containers-of-a-node).",
    ),
    Key(
        "sysctls",
        type=TEXT_MAPPING,
        help="Kernel parameters for the container (beyond the safe set: **allow** `sysctls`).",
        example='{ "net.core.somaxconn" = "1024" }',
    ),
    Key(
        "devices",
        type=Texts(DOCKER_LIST_MAX, _DEVICE, 'write ["/dev/ttyUSB0:/dev/ttyUSB0:rw"]'),
        help="Host devices, as `/dev/x`, `/dev/x:/dev/y` or `/dev/x:/dev/y:rwm` (**allow** "
        "`devices`).",
        example='["/dev/ttyUSB0"]',
    ),
    Key(
        "device_cgroup_rules",
        type=Texts(DOCKER_LIST_MAX, _DEVICE_RULE, 'write ["c 189:* rmw"]'),
        help="Access rules for devices that may appear later (**allow** `devices`).",
        example='["c 189:* rmw"]',
    ),
    Key(
        "gpus",
        type=Either(
            Text(accepted='write "all" or a number', chars_max=256), Integer(0, GPUS_MAX), int
        ),
        nullable=True,
        help="`all`, a number, or comma-separated IDs (**allow** `gpus`).",
        example='"all"',
    ),
    Key(
        "privileged",
        type=Boolean(),
        help="`true` gives the container full access to the host (**allow** `privileged`).",
    ),
    Key(
        "pid",
        type=_namespace(),
        nullable=True,
        help="`host` lets the container see all of the host's processes (**allow** "
        "`host_namespaces`).",
        example='"host"',
    ),
    Key(
        "ipc",
        type=_namespace("private", "shareable", "none"),
        nullable=True,
        help="The IPC namespace: `private`, `shareable`, `none`, or `host` (**allow** "
        "`host_namespaces`).",
        example='"private"',
    ),
    Key(
        "uts",
        type=_namespace(),
        nullable=True,
        help="`host` gives the container the node's host name (**allow** `host_namespaces`).",
        example='"host"',
    ),
    Key(
        "cgroup",
        type=_namespace("private"),
        nullable=True,
        help="The cgroup namespace: `private`, or `host` (**allow** `host_namespaces`).",
        example='"private"',
    ),
    Key(
        "userns_mode",
        type=_namespace(),
        nullable=True,
        help="`host` turns off user namespace remapping for the container (**allow** "
        "`host_namespaces`).",
        example='"host"',
    ),
    Key(
        "ulimits",
        type=ULIMITS,
        help="An older form of the group's `ulimits`.",
        example="{ nofile = 1024 }",
    ),
    Key("post_start", type=Subtables(POST_START, HOOKS_MAX), applies=attrgetter("post_start")),
    Key("pre_stop", type=Subtables(PRE_STOP, HOOKS_MAX), applies=attrgetter("pre_stop")),
    defaults=DockerOptions(),
    intro="Options for containers. An option marked **allow** is rejected unless the node's "
    "configuration lists the given permission ([drivers.md](drivers.md)).",
)
