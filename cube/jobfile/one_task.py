"""Build single-task jobs from `cube run --image` arguments or from a task in JSON.

The JSON format is that of the book "Build an Orchestrator in Go", whose task API Cube supports.
Both inputs are converted to a tree and passed to the job file parser, so the same rules apply.
Error messages about JSON tasks use the book's key names.
"""

import re
from collections.abc import Mapping, Sequence

from cube.jobfile.group_keys import ANY_PORT
from cube.jobfile.keys import NAME
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig, ConfigError
from cube.model.job import NAME_CHARS_MAX, DriverName, JobSpec
from cube.model.parsing.tree_reader import Errors, Table, as_text, shown
from cube.model.parsing.tree_text import json_tree

GROUP = "main"  # name of the only group in a single-task job
# key in the job's `meta` for the task id sent by clients of the "Build an Orchestrator in Go" API
BOOK_ID = "book.task.id"
BOOK_ID_CHARS_MAX = 64
BOOK_PORTS_MAX = 64

PENDING, SCHEDULED, RUNNING, COMPLETED, FAILED = range(5)
BOOK_STATES = {
    "pending": PENDING,
    "scheduled": SCHEDULED,
    "preparing": SCHEDULED,
    "starting": SCHEDULED,
    "running": RUNNING,
    "stopping": RUNNING,
    "completed": COMPLETED,
    "failed": FAILED,
    "rejected": FAILED,
    "lost": FAILED,
}

# The API of "Build an Orchestrator in Go" uses Docker's restart policies. A task that can finish
# without being restarted becomes a batch job.
_POLICIES = {
    "always": ("service", "always"),
    "unless-stopped": ("service", "always"),
    "on-failure": ("batch", "on-failure"),
    "no": ("batch", "never"),
    "": ("batch", "never"),
}
# Fields that only the worker sets in "Build an Orchestrator in Go". Clients may still send them, so
# they are accepted and ignored.
_IGNORED = (
    "State",
    "ContainerID",
    "HostPorts",
    "StartTime",
    "FinishTime",
    "RestartCount",
    "Timestamp",
)
_BOOK_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]*")
_PORT_PROTOCOL = re.compile(r"([0-9]{1,5})(?:/(tcp|udp))?")
_PUBLISH = re.compile(r"(?:([0-9]{1,5}):)?([0-9]{1,5})(?:/(tcp|udp))?")


def simple_job(
    *,
    image: str = "",
    command: Sequence[str] = (),
    name: str = "",
    count: int = 1,
    publish: Sequence[str] = (),
    env: Sequence[str] = (),
    resources: Mapping[str, str | None] = {},
) -> JobSpec:
    """Build the service for `cube run [--image I] [--name N --count C -p P -e K=V] [-- CMD]`.

    Without an image, the task is a process. Each `publish` entry is HOST:TARGET or TARGET,
    optionally followed by /udp. If only TARGET is given, a container gets a host port assigned by
    the scheduler, whereas a process listens on TARGET itself. Giving a name instead of a number
    also lets the scheduler assign the port. `resources` uses job file keys; None values are
    ignored. Raise BadConfig for invalid arguments.
    """
    errors = Errors()
    driver = DriverName.DOCKER if image else DriverName.PROCESS
    group: dict[str, object] = {"count": count, "driver": driver.value, "command": list(command)}
    if image:
        group["image"] = image
    elif not command:
        errors.add("command", "is required without --image", "cube run -- python3 app.py")
    group["ports"] = _published(errors, publish, driver)
    variables: dict[str, object] = {}
    for pair in env:
        key, equals, value = pair.partition("=")
        if not equals or not key:
            errors.add("env", f"{shown(pair)} is not in the form KEY=VALUE")
        variables[key] = value
    group["env"] = variables
    group["resources"] = {key: text for key, text in resources.items() if text is not None}
    errors.raise_if_any()
    job = name or safe_name(_last_part(image) if image else _last_part(command[0])) or "job"
    return parse_tree({"name": job, "type": "service", "groups": {GROUP: group}})


def book_task(data: object) -> JobSpec:
    """Convert the body of a `POST /tasks` request to a job.

    The request follows the API of the book "Build an Orchestrator in Go". The body is either a Task
    or a task event. The job's name comes from the Name field, or from ID if there is no name. The
    ID is stored in meta[BOOK_ID]. Raise BadConfig for invalid input.
    """
    tree = json_tree(data) if isinstance(data, bytes) else data
    errors = Errors()
    event = Table(errors, "", tree)
    if event.has("Task"):
        _ignore(event)
        event.text("ID", chars_max=BOOK_ID_CHARS_MAX)
        task = event.table("Task")
        event.close()
    else:
        task = event
    job = _book_job(task)
    task.close()
    errors.raise_if_any()
    try:
        return parse_tree(job)
    except BadConfig as error:
        raise BadConfig([_with_book_keys(problem) for problem in error.errors]) from None


def book_state(state: str) -> int:
    """Convert a Cube task state to its number in the API of "Build an Orchestrator in Go"."""
    return BOOK_STATES[state]


def safe_name(text: str) -> str:
    """Convert text to a job name. For example, `Test Chapter-9.1` becomes test-chapter-9-1."""
    name = re.sub(r"[^a-z0-9]+", "-", text[: 4 * NAME_CHARS_MAX].lower()).strip("-")
    return name[:NAME_CHARS_MAX].strip("-")


def _last_part(reference: str) -> str:
    """Return the base name of an image or program.

    For example, docker.io/library/nginx:1.27 gives nginx, and /usr/bin/python3 gives python3.
    """
    return re.split(r"[:@]", reference.rstrip("/").rpartition("/")[2])[0]


def _published(
    errors: Errors, publish: Sequence[str], driver: DriverName
) -> dict[str, dict[str, object]]:
    ports: dict[str, dict[str, object]] = {}
    for text in publish:
        match = _PUBLISH.fullmatch(text)
        if match is None:
            if driver is DriverName.PROCESS and NAME.fullmatch(text):
                ports[text] = {}
                continue
            errors.add("publish", f"{shown(text)} is not accepted", "write 8080:80, 80 or 53/udp")
            continue
        host = match[1]
        target = int(match[2])
        protocol = match[3] or "tcp"
        port: dict[str, object] = {"target": target, "protocol": protocol}
        if host is not None:
            port["host"] = int(host)
        else:
            port["host"] = target if driver is DriverName.PROCESS else ANY_PORT
        name = str(target) if protocol == "tcp" else f"{target}-{protocol}"
        if name in ports:
            errors.add("publish", f"{target}/{protocol} is published more than once")
        ports[name] = port
    return ports


def _ignore(table: Table) -> None:
    for key in _IGNORED:
        table.raw(key)
    state = table.raw("State")
    if isinstance(state, int) and state >= COMPLETED:
        table.error(
            "State", f"{shown(state)} is a final state", "to stop a task, use DELETE /tasks/{id}"
        )


def _book_job(task: Table) -> dict[str, object]:
    _ignore(task)
    hint = "accepted: letters, digits and -"
    task_id = task.text("ID", pattern=_BOOK_ID, accepted=hint, chars_max=BOOK_ID_CHARS_MAX)
    name = safe_name(task.text("Name"))
    if not name and not task_id and task.ok("Name", "ID"):
        task.error("Name", "is required", "a task needs a Name or an ID")
    policy = task.text("RestartPolicy")
    if policy not in _POLICIES:
        accepted = ", ".join(word for word in _POLICIES if word)
        task.error("RestartPolicy", f"{shown(policy)} is not accepted", f"accepted: {accepted}")
    type_, restart = _POLICIES.get(policy, _POLICIES["always"])
    group: dict[str, object] = {
        "image": task.text("Image", required=True),
        "resources": _book_resources(task),
        "ports": _book_ports(task),
        "restart": {"policy": restart},
        "checks": [],
    }
    if path := task.text("HealthCheck"):
        group["checks"] = [{"type": "http", "path": path, "port": _first_tcp(task, group["ports"])}]
    return {
        "name": name or safe_name(f"task-{task_id}"),
        "type": type_,
        "meta": {BOOK_ID: task_id} if task_id else {},
        "groups": {GROUP: group},
    }


def _book_resources(task: Table) -> dict[str, object]:
    """Read a task's resource fields: Cpu in cores, and Memory and Disk in bytes.

    A value of zero means unspecified.
    """
    resources: dict[str, object] = {}
    for key, cube_key in (("Cpu", "cpu"), ("Memory", "memory"), ("Disk", "disk")):
        value = task.raw(key)
        if isinstance(value, bool) or not isinstance(value, int | float | None):
            task.error(key, "must be a number")
        elif value:
            resources[cube_key] = value
    if "memory" in resources:
        # In "Build an Orchestrator in Go", the worker treats Memory as a limit.
        resources["memory_max"] = resources["memory"]
    return resources


def _book_ports(task: Table) -> dict[str, dict[str, object]]:
    ports: dict[str, dict[str, object]] = {}
    for key in ("ExposedPorts", "PortBindings"):
        table = task.table(key)
        for text, value in table.entries(BOOK_PORTS_MAX, "ports"):
            match = _PORT_PROTOCOL.fullmatch(text)
            if match is None:
                table.error(text, "is not a port", 'write "7777/tcp"')
                continue
            protocol = match[2] or "tcp"
            name = match[1] if protocol == "tcp" else f"{match[1]}-{protocol}"
            # The book's worker publishes every exposed port.
            exposed = {"target": int(match[1]), "protocol": protocol, "host": ANY_PORT}
            port = ports.setdefault(name, exposed)
            host = as_text(value) if key == "PortBindings" else ""
            if host is None or (host and not re.fullmatch(r"[0-9]{1,5}", host)):
                table.error(text, "is not bound to a port", 'write {"7777/tcp": "7777"}')
            elif host:
                port["host"] = int(host)
    return ports


def _first_tcp(task: Table, ports: object) -> str:
    if isinstance(ports, dict):
        for name, port in ports.items():
            if port["protocol"] == "tcp":
                return str(name)
    task.error("HealthCheck", "requires a tcp port", 'expose one in ExposedPorts: {"7777/tcp": {}}')
    return ""


_BOOK_KEYS = {
    f"groups.{GROUP}.image": "Image",
    f"groups.{GROUP}.resources.cpu": "Cpu",
    f"groups.{GROUP}.resources.memory": "Memory",
    f"groups.{GROUP}.resources.memory_max": "Memory",
    f"groups.{GROUP}.resources.disk": "Disk",
    f"groups.{GROUP}.checks[0].path": "HealthCheck",
    "name": "Name",
}


def _with_book_keys(error: ConfigError) -> ConfigError:
    path = _BOOK_KEYS.get(error.path, error.path)
    if path.startswith(f"groups.{GROUP}.ports."):
        path = "PortBindings" if path.endswith(".host") else "ExposedPorts"
    return ConfigError(path, error.problem, error.hint)
