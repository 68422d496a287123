"""The description and schema of every path parameter, query parameter and header.

If a parameter's meaning depends on the resource, its key starts with the resource name, as in
`logs.since`.
"""

from collections.abc import Mapping

from cube.api.handlers.events import TOPICS
from cube.api.logs.selection import Failed
from cube.api.logs.task_logs import FORMATS as LOG_FORMATS
from cube.api.logs.task_logs import STREAMS, TAIL_MAX
from cube.api.openapi.schemas import Schema, enum_list_schema
from cube.api.query import INTEGER_MAX, LIMIT_DEFAULT, LIMIT_MAX, LIST_FORMATS
from cube.api.slots import JobStatus
from cube.model.job import JobType
from cube.model.lifecycle import TaskState
from cube.model.origin import COMMIT, NOTE_IDS

_FLAG: Schema = {"type": "integer", "enum": [0, 1], "default": 0}
_TEXT: Schema = {"type": "string"}
_INDEX: Schema = {"type": "integer", "minimum": 0, "maximum": INTEGER_MAX}
_WAIT: Schema = {"type": "string", "pattern": "^[0-9]{1,6}(ms|s|m|h)?$", "examples": ["30s"]}
_LINES: Schema = {
    "type": ["integer", "string"],
    "minimum": 0,
    "maximum": TAIL_MAX,
    "pattern": "^(all|[0-9]{1,6})$",
    "default": "all",
}
_VERSION: Schema = {"type": "string", "pattern": '^"[1-9][0-9]{0,14}"$', "examples": ['"3"']}


def _example(text: str) -> Schema:
    return {"type": "string", "minLength": 1, "examples": [text]}


PATHS: Mapping[str, tuple[str, Schema]] = {
    "deployment": ("Deployment id, or a job name for its newest deployment.", _example("shop.v2")),
    "image": ("Repository, or a single image: `NAME:TAG`, `NAME@DIGEST`.", _example("shop/web:2")),
    "job": ("Name of a job.", _example("shop")),
    "apps.name": ("Name of an application.", _example("shop")),
    "configs.name": ("Name of a config.", _example("nginx.conf")),
    "join-tokens.name": ("Id of a join token.", _example("4c142de5")),
    "notifications.name": ("Name of a notification target.", _example("phone")),
    "secrets.name": ("Name of a secret.", _example("db-password")),
    "tokens.name": ("Id of an API token.", _example("f9c96930")),
    "volumes.name": ("Name of a volume.", _example("data")),
    "volume": ("Name of a volume; `NAME@NODE` if several nodes have one.", _example("shop_db")),
    "copy": ("Id of a temporary copy.", _example("0123abcd")),
    "operation": ("Id of a move, backup or restore.", _example("3fa9c1d27b")),
    "node": ("Name, id or id prefix of a node.", _example("n1")),
    "port": ("Number or name of a TCP port of the task.", _example("5432")),
    "service": ("Name of a service: `JOB.GROUP.PORT`.", _example("shop.web.http")),
    "task": (
        "Name of a task (the newest in its slot), its id, or an id prefix.",
        _example("shop.web.0"),
    ),
}

QUERIES: Mapping[str, tuple[str, Schema]] = {
    # Parameters common to all reads
    "consistent": ("1: include every change that was already committed on any node.", _FLAG),
    "min_index": (
        "Wait until the node has reached this index (`X-Cube-Index` from an earlier response).",
        _INDEX,
    ),
    "index": ("Respond when the state has moved past this index, or when `wait` expires.", _INDEX),
    "wait": ("How long to wait for a change: 30s by default, at most 5m. Requires `index`.", _WAIT),
    "limit": (
        "Maximum number of items to return.",
        {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX, "default": LIMIT_DEFAULT},
    ),
    "cursor": ("The `next` value from the previous page.", _TEXT),
    # Route-specific parameters
    "checks": ("0: omit the health check results.", {**_FLAG, "default": 1}),
    "current_at": (
        "Skip tasks that were already replaced or completed at this time (same format as `since`).",
        _example("0s"),
    ),
    "edit": (
        "1: edit the newest version, keeping its origin and its other images.",
        _FLAG,
    ),
    "confidential": ("From now on, do not let viewers read any version of this config.", _FLAG),
    "except": ("Do not update this job, even though it uses the value.", _TEXT),
    "failed": (
        "Whether to show the output of failed attempts. Default: `include` with `since`, else `omit`.",
        {"type": "string", "enum": [member.value for member in Failed]},
    ),
    "failure": ("Only the failed attempt with this id, or those of the task with this id.", _TEXT),
    "follow": ("1: stay connected for new output.", _FLAG),
    "events.follow": (
        "0: stop after the events that this node has buffered.",
        {**_FLAG, "default": 1},
    ),
    "services.format": (
        "`prometheus`: a document for `http_sd_configs`.",
        enum_list_schema(LIST_FORMATS),
    ),
    "nodes.format": (
        "`prometheus`: a document for `http_sd_configs`.",
        enum_list_schema(LIST_FORMATS),
    ),
    "logs.format": (
        "`json`: an object for each line. `quote`: the last lines, with passwords hidden.",
        enum_list_schema(LOG_FORMATS),
    ),
    "inputs_changed": ("The job's secrets, configs or images will change too.", _FLAG),
    "accept_defaults": (
        "Submit a compose file even if some of its variables have no value.",
        _FLAG,
    ),
    "pull": ("Look up the tags of all external images, whatever their pull policy.", _FLAG),
    "images": ("Also look up these images of the job: `NAME,NAME`.", _TEXT),
    "upgrade": ("Upgrade a PostgreSQL database if its image has a newer major version.", _FLAG),
    "trust_roles": ("Let that upgrade run these roles' functions: `NAME,NAME`.", _TEXT),
    "adopt": ("Take over these volumes from Docker Compose: `NAME,NAME`.", _TEXT),
    "prepare.format": ("Spell keys as in a file of this format.", enum_list_schema(["compose"])),
    "jobs.format": (
        "`compose`: the job was written as a compose file.",
        enum_list_schema(["compose"]),
    ),
    "group": ("Only tasks of this group.", _TEXT),
    "image": ("With `edit`: the image that the edit specifies.", _TEXT),
    "job": ("Only items that belong to this job.", _TEXT),
    "latest": ("1: only each job's newest deployment.", _FLAG),
    "node": ("Only tasks on this node.", _TEXT),
    "only_refusals": ("1: only the connections that the responding node has refused.", _FLAG),
    "move.node": ("The node to move the volume to. Default: its standby's node.", _example("n2")),
    "restore.node": ("The node to restore the volume on.", _TEXT),
    "import.node": ("The node to put the data on. Default: the volume's node.", _TEXT),
    "import.size": ("The data's size in bytes, to check that the node has room.", _TEXT),
    "compose-volumes.project": ("The Compose project whose anonymous volumes to list.", _TEXT),
    "compose-volumes.volumes": ("The named volumes to look for: `NAME,NAME`.", _TEXT),
    "as_name": ("Restore into a new volume with this name.", _TEXT),
    "at": ("Use the newest backup that is not after this time (RFC 3339).", _TEXT),
    "snapshot": ("Use the backup whose id begins with this text.", _TEXT),
    "volumes": ("Measure only the volumes with these names in the engine: `NAME,NAME`.", _TEXT),
    "project": ("The Compose project's name, if the body does not specify it.", _TEXT),
    "origin": (
        "Where the job comes from: `command`, `api` or `files PROJECT`.",
        {"type": "string", "default": "api", "examples": ["files shop"]},
    ),
    "commit": (
        "The Git commit of the job's files, with `-dirty` if they have uncommitted changes.",
        {"type": "string", "pattern": f"^{COMMIT.pattern}$", "examples": ["4f1c2ab"]},
    ),
    "notes": (
        "The CRC-32 of each note that the client has about the file. See `known_notes`.",
        {"type": "string", "pattern": f"^{NOTE_IDS.pattern}$", "examples": ["3610a686"]},
    ),
    "prefix": ("Only jobs whose names start with this prefix.", _TEXT),
    "fresh": ("1: ask the images' registries again, instead of using earlier answers.", _FLAG),
    "brief": ("1: only the verdict, which may be cached in a large cluster.", _FLAG),
    "dry_run": ("1: choose the task and the port, but do not connect.", _FLAG),
    "compromised": (
        "1: remove the node even if it is up, replace the CA, and revoke all tokens. The response "
        "has your new token and the new CA. Send a random `Idempotency-Key`, so that you can "
        "repeat the request if the response is lost.",
        _FLAG,
    ),
    "keep_tokens": ("1: with `compromised`, revoke only the tokens stored on nodes.", _FLAG),
    "retired": (
        "1: list only the volumes of removed jobs, and volumes that no version mounts.",
        _FLAG,
    ),
    "app": ("Delete the volume only if it was created for this application.", _TEXT),
    "previews": ("The domain under which previews get their sites.", _example("example.com")),
    "logs.since": (
        "Only output since this time: an age, a time (RFC 3339) or Unix seconds.",
        _example("10m"),
    ),
    "requests.since": (
        "Only requests since this time, in the same format as for logs.",
        _example("10m"),
    ),
    "requests.tail": ("Only the last requests: a number or `all`.", _LINES),
    "requests.task_tail": ("Only the last requests of each node.", {**_INDEX, "maximum": TAIL_MAX}),
    "requests.group": ("Only requests to the sites of this group.", _TEXT),
    "events.since": (
        "Start after this event (id or index), or this far in the past.",
        _example("10m"),
    ),
    "slot": ("Only tasks in this slot.", _INDEX),
    "state": ("Only tasks in one of these states.", enum_list_schema(TaskState)),
    "status": ("Only jobs with one of these statuses.", enum_list_schema(JobStatus)),
    "stored": (
        "Plan as if these secrets and configs had new values: `secret/NAME,config/NAME`.",
        _TEXT,
    ),
    "stream": ("Only these streams.", enum_list_schema(STREAMS)),
    "logs.tail": ("Only the last lines: a number or `all`.", _LINES),
    "events.tail": ("Start with this many recent events.", _INDEX),
    "logs.version": ("Only tasks of this version; 0: all versions.", {**_INDEX, "default": 0}),
    "task_tail": ("Only the last lines of each task.", {**_INDEX, "maximum": TAIL_MAX}),
    "timestamps": ("1: begin each line with its time.", _FLAG),
    "topic": ("Only events of these topics.", enum_list_schema(TOPICS)),
    "type": ("Only jobs of these types.", enum_list_schema(JobType)),
    "until_done": ("1: stop following once the tasks have ended and no others will start.", _FLAG),
    "version": ("An older version; 0: the newest.", {**_INDEX, "default": 0}),
}

HEADERS: Mapping[str, tuple[str, Schema]] = {
    "Idempotency-Key": (
        "A unique string. A request that is repeated with the same key is applied only once.",
        {"type": "string", "pattern": "^[!-~]{1,128}$", "examples": ["deploy-4711"]},
    ),
    "If-Match": ("Fail with 412 unless this is the current version.", _VERSION),
    "If-None-Match": ("`*`: fail with 412 if the job already exists.", {"const": "*"}),
    "Last-Event-ID": (
        "Resume after this event.",
        {"type": "string", "pattern": r"^[0-9]{1,18}(\.[0-9]{1,10})?$"},
    ),
}

ANSWER_HEADERS: Mapping[str, tuple[str, Schema]] = {
    "X-Cube-Index": (
        "The index at which the state was read. Pass it as `min_index` in your next read.",
        _INDEX,
    ),
    "X-Cube-Node": ("Id of the node that responded.", _TEXT),
    "X-Cube-Quorum": (
        "`no`: no quorum, so the response may be out of date.",
        {"enum": ["yes", "no"]},
    ),
    "X-Cube-Time": ("The cluster's time, in milliseconds since 1970.", {"type": "integer"}),
    "X-Request-Id": ("The request's id in the agent's log. If you send an id, it is used.", _TEXT),
}


def path_key(noun: str, name: str) -> str:
    """Return a path parameter's key in PATHS. `noun` is the path segment before the parameter."""
    return f"{noun}.{name}" if f"{noun}.{name}" in PATHS else name


def query_parameter(noun: str, name: str) -> tuple[str, Schema]:
    """Return the description and schema of a query parameter, or raise KeyError.

    `noun` is the last path segment that is not a parameter.
    """
    return QUERIES.get(f"{noun}.{name}") or QUERIES[name]
