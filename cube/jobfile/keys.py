"""The table of job file keys, which drives parsing, rendering, the JSON schema and the reference.

This module declares the keys of a job and its groups. The tables inside a group are declared in
group_keys.py and docker_keys.py. Rules that involve several keys are in the parser (read.py and the
modules it calls).
"""

import re

from cube.data.specs.plan import MAX_LOSS_MS_MIN
from cube.jobfile.autoscale import AUTOSCALE
from cube.jobfile.command_keys import ABSOLUTE_PATH, ARGV, POST_START, PRE_STOP, USER
from cube.jobfile.docker_keys import DOCKER, ULIMITS
from cube.jobfile.group_keys import (
    AFFINITY,
    CHECK,
    MOUNT,
    PLACEMENT,
    PORT,
    RESCHEDULE,
    RESOURCES,
    RESTART,
    UPDATE,
)
from cube.jobfile.middlewares import MIDDLEWARE
from cube.jobfile.section import (
    ONLY_CONTAINERS,
    REQUIRED,
    Key,
    NamedSubtables,
    Section,
    Subtable,
    Subtables,
)
from cube.jobfile.values import (
    SCALARS,
    TEXT_MAPPING,
    Boolean,
    Choice,
    Custom,
    Duration,
    Either,
    Integer,
    Size,
    Text,
    Texts,
    ValueType,
    mapping,
    nullable,
)
from cube.jobfile.volumes import VOLUME, VOLUME_NAME
from cube.model.images.references import REFERENCE, REFERENCE_CHARS_MAX
from cube.model.job import (
    ARGV_MAX,
    CHECKS_MAX,
    COUNT_MAX,
    GROUPS_MAX,
    LOST_AFTER_MS_MIN,
    MOUNTS_MAX,
    PLAIN_JOB_BYTES_MAX,
    CronSpec,
    DriverName,
    EndpointMode,
    FailoverMode,
    GroupSpec,
    JobSpec,
    JobType,
    OnPartition,
    Overlap,
    SecretRef,
)
from cube.model.middlewares import MIDDLEWARES_MAX
from cube.model.network import service_names
from cube.model.network.addressing import ALIASES_MAX, NETWORKS_MAX
from cube.model.network.ingress import INGRESS_MAX
from cube.model.storage import stored_values
from cube.model.storage.stored_values import NAME as STORED_NAME
from cube.model.storage.stored_values import NAMES_MAX

NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
NAME_ACCEPTED = "accepted: a-z, 0-9 and -, 1 to 63 characters, not starting or ending with -"
# A host name label, lenient enough for Compose service names such as my_db or Redis.
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
ALIAS = re.compile(rf"(?!.{{254}}){_LABEL}(\.{_LABEL})*")
_NAMED_ALIAS = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.-]{{0,252}}:{ALIAS.pattern}")
ALIAS_ACCEPTED = "accepted: letters, digits, - and _, with 1 to 63 characters between dots"
CRON_CHARS_MAX = 256
TIMEZONE_CHARS_MAX = 64

ENV_SECRET = Text(stored_values.NAME, stored_values.NAME_ACCEPTED, required=True)
ENV_SERVICE = Text(service_names.NAME, service_names.NAME_ACCEPTED)

_STORED_KEY = re.compile(f"(secret|config)/{STORED_NAME.pattern}")
_DEPENDENCY = re.compile(rf"({NAME.pattern}/)?{NAME.pattern}")
_NETWORK = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
_LABEL = r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
# Clients reject a certificate for a wildcard directly below a top-level domain.
_HOST = rf"(\*\.{_LABEL}\.)?{_LABEL}(\.{_LABEL})*"
COOKIE = re.compile(r"[A-Za-z0-9._-]{0,64}")
SITE = re.compile(rf"(?=[^/]{{1,253}}(/|$)){_HOST}(/[A-Za-z0-9._~/-]{{0,200}})?")
_SITE_ACCEPTED = 'write "shop.example.com", "example.com/shop" or "*.example.com"'
_ENV_VALUE = {
    "type": sorted([*SCALARS, "object"]),
    "properties": {
        "secret": nullable(ENV_SECRET.schema()),
        "service": nullable(ENV_SERVICE.schema()),
    },
    "additionalProperties": False,
}


def _render_env(env: dict[str, str | SecretRef]) -> object:
    return {
        name: {"secret": value.secret} if isinstance(value, SecretRef) else value
        for name, value in env.items()
    }


def _runs_containers(group: GroupSpec) -> bool:
    return group.driver is not DriverName.PROCESS


CRON = Section(
    Key(
        "schedule",
        type=Text(chars_max=CRON_CHARS_MAX, required=True),
        help="A cron expression: minute, hour, day, month and weekday. `@hourly`, `@daily`, "
        "`@weekly`, `@monthly` and `@yearly` are also accepted.",
        example='"30 6 * * *"',
    ),
    Key("timezone", type=Text(chars_max=TIMEZONE_CHARS_MAX), help="The time zone of the schedule."),
    Key(
        "overlap",
        type=Choice(Overlap),
        help="What happens if the previous run has not completed: `forbid` skips the new run, "
        "`replace` stops the old run, and `allow` runs both.",
    ),
    defaults=CronSpec(schedule=""),
    intro='The schedule of a job with `type = "cron"`. In a service, a group can have the same '
    "table, `[groups.X.cron]`. That group then runs only as a one-off command, at these times.",
)

GROUP = Section(
    Key(
        "driver",
        type=Choice(DriverName, excluded=DriverName.FAKE.value),
        help="`docker` runs containers, and `process` runs programs directly on the host.",
    ),
    Key(
        "image",
        type=Text(
            REFERENCE,
            'write a reference such as "nginx:1.27", in lower case',
            chars_max=REFERENCE_CHARS_MAX,
        ),
        applies=_runs_containers,
        help="The image to run, as `name:tag` or `name@digest`.",
        process_help=ONLY_CONTAINERS,
        example='"nginx:1.27"',
        default_note=REQUIRED,
        more="../guides/images.md",
    ),
    Key(
        "command",
        type=ARGV,
        help="Overrides the image's default command.",
        process_help='The program and its arguments. To use a shell, write `["sh", "-c", "…"]`.',
        example='["nginx", "-g", "daemon off;"]',
    ),
    Key(
        "entrypoint",
        type=ARGV,
        applies=_runs_containers,
        help='Overrides the image\'s entrypoint. `[""]` removes it.',
        process_help=ONLY_CONTAINERS,
        example='["/usr/bin/tini", "--"]',
    ),
    Key(
        "env",
        type=mapping(_ENV_VALUE, _render_env),
        help='Environment variables: text, `{ secret = "NAME" }`, or `{ service = "GROUP.PORT" }` '
        "for the address of a service.",
        process_help="+The only other variables are PATH, HOME, LANG and those that Cube sets.",
        example='{ LOG_LEVEL = "info" }',
        more="network.md#addresses",
    ),
    Key(
        "user",
        type=USER,
        nullable=True,
        help="The user or `user:group` in the container. Overrides the image's user.",
        process_help="A host account that `[drivers.process] users` allows. By default, each task "
        "gets its own account.",
        example='"101"',
        more="drivers.md#driversprocess-users",
    ),
    Key(
        "working_dir",
        type=ABSOLUTE_PATH,
        nullable=True,
        help="The directory in which the program starts. Overrides the image's working directory.",
        process_help="A host directory that the task's user can enter. By default, each task gets "
        "its own directory.",
        example='"/srv"',
    ),
    Key(
        "count",
        type=Integer(0, COUNT_MAX),
        applies=lambda group: not (group.autoscale or group.cron),
        help="The number of tasks.",
    ),
    Key(
        "everywhere",
        type=Boolean(),
        after="one_shot",
        help="`true` runs one task on every node that meets the constraints, instead of `count` "
        "tasks.",
    ),
    Key(
        "at_most_one",
        type=Boolean(),
        help="`true` guarantees that two tasks of the group never run at once, even during a "
        "network partition.",
    ),
    Key(
        "one_shot",
        type=Boolean(),
        after="depends_on",
        help="`true` marks a group in a service that runs to completion, such as a migration. "
        "Groups that depend on it start after it has completed.",
    ),
    Key(
        "depends_on",
        type=Texts(GROUPS_MAX, _DEPENDENCY, 'write "group" or "job/group"'),
        help='Groups that must be healthy before this group starts: `"db"`, or `"JOB/GROUP"` for a '
        "group in another job.",
        example='["stock/api"]',
    ),
    Key(
        "depends_on_started",
        type=Texts(GROUPS_MAX, _DEPENDENCY, 'write "group" or "job/group"'),
        after="depends_on",
        applies=lambda group: group.depends_on_started,
        help="The entries of `depends_on` that only need to start. They may then exit or never "
        "become healthy.",
        example='["stock/api"]',
        needs='depends_on = ["stock/api"]',
        needs_note="`depends_on`",
    ),
    Key(
        "depends_on_restart",
        type=Texts(GROUPS_MAX, NAME, "name a group of this job"),
        after="depends_on_started",
        applies=lambda group: group.depends_on_restart,
        help="The groups in `depends_on` whose replacement also replaces this group's tasks.",
        example="[]",
    ),
    Key(
        "on_partition",
        type=Choice(OnPartition),
        help="What a node does with the task when it loses contact with the leader: `keep` it "
        "running, or `stop` it after `lost_after`. `max_loss` also stops the tasks whose data it "
        "copies in rounds, while that data can fail over automatically.",
        default_note="`keep`, or `stop` if `at_most_one` is set",
    ),
    Key(
        "lost_after",
        field="lost_after_ms",
        type=Duration(LOST_AFTER_MS_MIN),
        help="How long the node waits for the leader before it stops the task.",
        example='"30s"',
        needs='on_partition = "stop"',
    ),
    Key(
        "stop_signal",
        type=Custom(json_schema={"type": ["integer", "string"]}, to_tree=str),
        nullable=True,
        help="The signal that asks the program to exit. Defaults to the image's stop signal.",
        process_help="The signal that asks all of the task's processes to exit.",
        example='"SIGTERM"',
    ),
    Key(
        "stop_timeout",
        field="stop_timeout_ms",
        type=Duration(),
        help="The time between the stop signal and SIGKILL.",
    ),
    Key(
        "time_limit",
        field="time_limit_ms",
        type=Duration(),
        applies=lambda group: group.time_limit_ms,
        help="The maximum time that a task may take, including its image pull and restarts. After "
        "that, the task is stopped and marked as failed, and is not retried. Groups with a "
        "schedule, and those of batch and cron jobs, count as `one_shot`.",
        example='"1h"',
        default_note="no limit",
        needs="one_shot = true",
    ),
    Key(
        "shutdown_delay",
        field="shutdown_delay_ms",
        type=Duration(),
        help="The minimum time between taking the task out of load balancing and sending the stop "
        "signal. Cube also waits for the task's open requests to finish, for up to 30s by default.",
        example='"2s"',
        default_note="2s for a process with ports, else 0",
        default_varies=True,
    ),
    Key(
        "ulimits",
        type=ULIMITS,
        help="Per-process limits, such as the number of open files. Each is a number or `{ soft = "
        "…, hard = … }`, and -1 means unlimited.",
        example="{ nofile = 65536 }",
    ),
    Key(
        "aliases",
        type=Texts(ALIASES_MAX, ALIAS, ALIAS_ACCEPTED),
        help="Additional host names by which other tasks can reach the group.",
        example='["database"]',
    ),
    Key(
        "network_aliases",
        type=Texts(ALIASES_MAX, _NAMED_ALIAS, 'write "NETWORK:ALIAS"'),
        applies=lambda group: group.network_aliases,
        help="Aliases that only the tasks on one of the group's networks can use.",
        example='["back:store"]',
    ),
    Key(
        "links",
        type=Texts(ALIASES_MAX, _NAMED_ALIAS, 'write "NAME:ALIAS"'),
        applies=lambda group: group.links,
        help="Aliases for other services, which only this group's tasks can use.",
        example='["db.stock:stock"]',
    ),
    Key(
        "templates",
        type=Boolean(),
        applies=lambda group: group.templates,
        help="`true` expands placeholders such as `{{.Task.Slot}}` in variables and the host name.",
        more="network.md#names",
    ),
    Key(
        "networks",
        type=Texts(NETWORKS_MAX, _NETWORK, "accepted: letters, digits, -, _ and ."),
        help="Groups that share a network can reach each other, even across jobs. By default, all "
        "groups of a job share one network.",
        example='["back"]',
        more="network.md",
    ),
    Key(
        "endpoint_mode",
        type=Choice(EndpointMode),
        applies=lambda group: group.endpoint_mode is not EndpointMode.AUTO,
        help="What the group's name resolves to: `dnsrr` for the tasks' own addresses, `vip` for one "
        "virtual address, or `auto` for a single container's own address and otherwise `vip`.",
        more="network.md#a-services-address",
    ),
    Key(
        "internal",
        type=Boolean(),
        applies=lambda group: group.internal,
        help="`true` keeps the tasks from reaching anything outside the cluster, including DNS.",
        process_help=ONLY_CONTAINERS,
        more="network.md#internal-groups",
    ),
    Key(
        "ingress",
        type=Either(Texts(INGRESS_MAX, SITE, _SITE_ACCEPTED), Text(SITE, _SITE_ACCEPTED), str),
        help="Host names, each with an optional path. Every node serves the group at these "
        "addresses over HTTPS. If the group itself publishes port 80 or 443, Cube starts no proxy, "
        "and only keeps the names' DNS records.",
        rendered_from="site_names",
        example='["shop.example.com"]',
        more="network.md#sites",
    ),
    Key(
        "ingress_image_port",
        type=Boolean(),
        applies=lambda group: group.ingress_image_port,
        help="`true` sends the sites' requests to the lowest TCP port that the image exposes, "
        "unless the group has a port called `http` or exactly one TCP port.",
        process_help=ONLY_CONTAINERS,
        more="network.md#sites",
    ),
    Key(
        "ingress_tls",
        type=Boolean(),
        applies=lambda group: group.ingress_tls,
        help="`true` sends the sites' requests to the tasks over HTTPS, without verifying their "
        "certificates.",
    ),
    Key(
        "ingress_h2c",
        type=Boolean(),
        applies=lambda group: group.ingress_h2c,
        help="`true` sends the sites' requests to the tasks over HTTP/2 without TLS, which gRPC "
        "requires.",
    ),
    Key(
        "ingress_sticky_cookie",
        type=Text(COOKIE, 'write a name for the cookie, such as "shop_task"'),
        applies=lambda group: group.ingress_sticky_cookie,
        help="The name of the cookie used to route all of a visitor's requests to the same task.",
        example='"shop_task"',
        more="network.md#sticky-sessions",
    ),
    Key("resources", type=Subtable(RESOURCES), inline=True),
    Key("ports", type=NamedSubtables(PORT, NAME)),
    Key(
        "disposable",
        type=Boolean(),
        applies=lambda group: group.disposable,
        help="`true` marks the data as a cache. The image's `VOLUME`s then start empty with each "
        "new task and do not tie it to a node. Named volumes start empty if their host dies.",
        more="volumes.md#anonymous-volumes",
    ),
    Key("mounts", type=Subtables(MOUNT, MOUNTS_MAX)),
    Key("checks", type=Subtables(CHECK, CHECKS_MAX)),
    Key(
        "middlewares",
        type=Subtables(MIDDLEWARE, MIDDLEWARES_MAX),
        applies=lambda group: group.middlewares,
    ),
    Key("autoscale", type=Subtable(AUTOSCALE), applies=lambda group: group.autoscale),
    Key("cron", type=Subtable(CRON), applies=lambda group: group.cron),
    Key("restart", type=Subtable(RESTART)),
    Key("reschedule", type=Subtable(RESCHEDULE)),
    Key("update", type=Subtable(UPDATE)),
    Key("placement", type=Subtable(PLACEMENT)),
    Key("docker", type=Subtable(DOCKER), applies=_runs_containers),
    defaults=GroupSpec(stop_signal=""),
    intro="A group is a set of identical tasks. `X` is its name, which is also its host name within "
    "the job. Its tasks are called `shop.X.0`, `shop.X.1` and so on.",
)

JOB = Section(
    Key(
        "name",
        type=Text(NAME, NAME_ACCEPTED, required=True),
        help="The job's name: a-z, 0-9 and -, at most 63 characters.",
        example='"shop"',
    ),
    Key(
        "type",
        type=Choice(JobType, required=True),
        help="`service` runs until it is stopped, `batch` runs to completion, `cron` runs to "
        "completion on a schedule, and `system` runs one task on every node.",
        example='"service"',
    ),
    Key(
        "priority",
        type=Integer(1, 100),
        help="Jobs with a higher priority are placed first, and can evict other jobs if the "
        "cluster setting `preemption` is on.",
    ),
    Key(
        "meta",
        type=TEXT_MAPPING,
        help="Free-form metadata about the job. Cube only displays it.",
        example='{ team = "web" }',
    ),
    Key(
        "external",
        type=Texts(2 * NAMES_MAX, _STORED_KEY, 'write "secret/NAME" or "config/NAME"'),
        after="meta",
        applies=lambda job: job.external,
        help="The secrets and configs that the job does not own. They are kept when it is purged.",
        example='["secret/smtp"]',
    ),
    Key(
        "confidential",
        type=Texts(ARGV_MAX, lines=True, bytes_max=PLAIN_JOB_BYTES_MAX),
        after="meta",
        applies=lambda job: job.confidential,
        help="Strings to hide in events and notifications, such as passwords inside commands or "
        "longer values. For a compose file, Cube lists the values of the variables here.",
        example='["s3cr3t"]',
    ),
    Key(
        "max_loss",
        field="max_loss_ms",
        type=Duration(MAX_LOSS_MS_MIN),
        after="meta",
        nullable=True,
        applies=lambda job: job.max_loss_ms,
        help="Protect all of a service job's data against the loss of a host. PostgreSQL loses no "
        "commits. Everything else shares a host, and fails over to a copy of one instant that is at "
        "most this old. A volume's own options take precedence.",
        example='"1m"',
    ),
    Key(
        "failover",
        type=Choice(FailoverMode),
        after="max_loss",
        applies=lambda job: job.failover is FailoverMode.MANUAL,
        help="With `manual`, the standbys wait for `cube volume failover`, and no task needs a "
        "lease. Fewer than three nodes imply `manual`.",
        example='"manual"',
        needs='max_loss = "1m"',
    ),
    Key("cron", type=Subtable(CRON), applies=lambda job: job.cron is not None),
    Key("groups", type=NamedSubtables(GROUP, NAME, required=True), after="cron"),
    Key("volumes", type=NamedSubtables(VOLUME, VOLUME_NAME), applies=lambda job: job.volumes),
    defaults=JobSpec(name="", type=JobType.SERVICE, groups={}),
    intro="These keys go at the top of the file.",
)

# The sections of the reference documentation, by table path. X stands for a user-chosen name.
SECTIONS = {
    "": JOB,
    "cron": CRON,
    "groups.X": GROUP,
    "groups.X.resources": RESOURCES,
    "groups.X.ports.X": PORT,
    "groups.X.mounts[]": MOUNT,
    "groups.X.checks[]": CHECK,
    "groups.X.middlewares[]": MIDDLEWARE,
    "groups.X.autoscale": AUTOSCALE,
    "groups.X.restart": RESTART,
    "groups.X.reschedule": RESCHEDULE,
    "groups.X.update": UPDATE,
    "groups.X.placement": PLACEMENT,
    "groups.X.placement.affinities[]": AFFINITY,
    "groups.X.docker": DOCKER,
    "groups.X.docker.post_start[]": POST_START,
    "groups.X.docker.pre_stop[]": PRE_STOP,
    "volumes.X": VOLUME,
}


def _names_of(value_type: type[ValueType]) -> frozenset[str]:
    return frozenset(
        key.name
        for section in SECTIONS.values()
        for key in section.keys.values()
        if isinstance(key.type, value_type)
    )


SIZE_KEYS = _names_of(Size)
DURATION_KEYS = _names_of(Duration)
