"""Container names and labels that identify Cube's containers, and parsers for engine data.

This module never talks to the engine.
"""

import datetime
import hashlib
import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import psutil

from cube.drivers.docker.health import ContainerStatus, check_of, health_of, listed_health
from cube.drivers.docker.leases.reach import RESTART_MARK
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import PAUSED, Launch, Observation, RunState
from cube.model.lifecycle import Health
from cube.model.parsing.addresses import PORT_MAX
from cube.model.units import whole_number

LABEL_CLUSTER = "cube.cluster"
LABEL_NODE = "cube.node"
LABEL_TASK = "cube.task"
LABEL_ATTEMPT = "cube.attempt"  # the container's first attempt; its name has the current one
LABEL_TASK_NAME = "cube.task_name"
LABEL_TTY = "cube.tty"  # set if the container has a terminal, so its output is not framed
LABEL_BOOT = "cube.boot"  # boot id of the agent's host when the container was created
LABEL_APP = "cube.app"  # volume label that holds the application that claimed the volume's name
# network label that holds the network's name in the job's `networks`
LABEL_NETWORK = "cube.network"
NAME_PREFIX = "cube-"
KEPT_PREFIX = "cube-logs-"
# NetworkMode prefix for sharing another container's network
CONTAINER_NETWORK_PREFIX = "container:"
# The exit code that the engine reports for a container that was running when its host went down.
EXIT_UNKNOWN = 255
HOST = "its host was rebooted"

REASON_CHARS_MAX = 200
# length of the readable part of a network's name; the digest makes the name unique
NETWORK_NAME_CHARS = 40
_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d)")
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)

Raw = Mapping[str, Any]  # JSON from the engine
# A function that tells whether the cluster has taken over the Docker volume with this name.
IsAdopted = Callable[[str], bool]


def container_name(task_name: str, task_id: TaskId, attempt: int) -> str:
    """Return an attempt's container name, such as `shop.web.0.cube-ID-1`.

    The engine enforces unique names, which prevents an attempt from starting twice.
    """
    return f"{task_name}.{NAME_PREFIX}{task_id}-{attempt}".lstrip(".")


def kept_name(task_id: TaskId, attempt: int) -> str:
    """Return the name of a finished attempt's container that is kept only for its logs."""
    return f"{KEPT_PREFIX}{task_id}-{attempt}"


def restarting_name(launch: Launch, inspected: Raw) -> str:
    """Return the name that an exited container has while it is being started for a new attempt.

    The name records the previous start, so that the old exit never passes for the new attempt's.
    """
    name = container_name(launch.task_name, launch.task_id, launch.attempt)
    return name + _restart_suffix(inspected)


def awaits_restart(inspected: Raw) -> bool:
    """Return True if the container has been named for a new attempt, but has not started it."""
    name = str(inspected.get("Name", ""))
    return RESTART_MARK in name and name.endswith(_restart_suffix(inspected))


def _restart_suffix(inspected: Raw) -> str:
    return f"{RESTART_MARK}{time_ns(inspected['State']['StartedAt'])}"


def attempt_in(name: str, task_id: str) -> tuple[int, bool] | None:
    """Return the attempt in the name of a task's container, and whether it is a kept_name()."""
    own_part = name.removeprefix("/").partition(RESTART_MARK)[0].rpartition(".")[2]
    stem, _, number = own_part.rpartition("-")
    attempt = whole_number(number)
    if attempt is None or stem not in (NAME_PREFIX + task_id, KEPT_PREFIX + task_id):
        return None
    return attempt, stem == KEPT_PREFIX + task_id


def network_names(launch: Launch) -> tuple[str, ...]:
    """Return the names of the engine networks that the task joins.

    The result is empty if the task uses the cluster's own network or no task network at all.
    """
    wanted = launch.network
    if wanted is None or wanted.address:
        return ()
    return tuple(
        f"{NAME_PREFIX}{re.sub(r'[^a-zA-Z0-9_.-]', '-', network)[:NETWORK_NAME_CHARS]}"
        f"-{network_digest(launch.cluster_id, network)}"
        for network in wanted.networks
    )


def network_digest(cluster_id: ClusterId, network: str) -> str:
    """Hash a network name with the cluster id, so that names never collide on a shared engine."""
    return hashlib.blake2b(f"{cluster_id}/{network}".encode(), digest_size=5).hexdigest()


class Found(msgspec.Struct, frozen=True):
    """One of this node's containers. `is_kept` is True if it is kept only for its logs."""

    id: str
    task_id: TaskId
    attempt: int
    status: str  # container status as reported by the engine
    is_kept: bool
    has_tty: bool = False
    health: Health = Health.NONE
    has_volumes: bool = False
    task_name: str = ""

    @property
    def is_running(self) -> bool:
        return self.status in _RUNNING

    @property
    def is_unstarted(self) -> bool:
        return self.status == "created"

    @property
    def run_status(self) -> ContainerStatus:
        return self.is_running, self.health


_RUNNING = frozenset({"running", "paused", "restarting"})


class NodeLabels:
    """The labels that identify the containers of one node in one cluster."""

    def __init__(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        boot_id: str = "",
        is_adopted: IsAdopted = lambda _: False,
    ) -> None:
        """Create the labels. `boot_id` identifies this host's current boot."""
        self.is_adopted = is_adopted
        # The highest attempt of each task that has a container, since no label can be changed.
        self.attempts: dict[TaskId, int] = {}
        self.task_names: dict[TaskId, str] = {}  # of the same tasks
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._boot_id = boot_id

    def name_of(self, task_id: TaskId, attempt: int) -> str:
        """Return the name of a known task's container."""
        return container_name(self.task_names.get(task_id, ""), task_id, attempt)

    def labels(self, launch: Launch) -> dict[str, str]:
        return {
            LABEL_CLUSTER: self._cluster_id,
            LABEL_NODE: self._node_id,
            LABEL_TASK: launch.task_id,
            LABEL_ATTEMPT: str(launch.attempt),
            LABEL_BOOT: self._boot_id,
            LABEL_TASK_NAME: launch.task_name,
            "cube.job": launch.job,
            "cube.group": launch.group,
            # Always set this label, because an image committed from a task with a terminal would
            # otherwise pass its own value on to the container.
            LABEL_TTY: "1" if launch.docker.tty else "",
        }

    def observe(self, inspected: Raw, task_id: TaskId, attempt: int) -> Observation:
        """Return a container's observation, marked as interrupted if the host has since rebooted."""
        observation = observe(inspected, task_id, attempt)
        labels = inspected["Config"].get("Labels") or {}
        is_same_boot = labels.get(LABEL_BOOT, self._boot_id) == self._boot_id
        if observation.state is not RunState.EXITED or is_same_boot:
            return observation
        was_restarted = labels.get(LABEL_ATTEMPT) != str(attempt)
        if was_restarted and observation.started_at_ms >= psutil.boot_time() * 1000:
            return observation
        exit_code = None if observation.exit_code == EXIT_UNKNOWN else observation.exit_code
        return msgspec.structs.replace(observation, exit_code=exit_code, interrupted=HOST)

    def volume_labels(self) -> dict[str, str]:
        return {LABEL_CLUSTER: self._cluster_id}

    def owns_volume(self, name: str, labels: Mapping[str, str]) -> bool:
        return labels.get(LABEL_CLUSTER) == self._cluster_id or self.is_adopted(name)

    def filters(self, task_id: TaskId | None = None) -> list[str]:
        """Return values for the engine's `label` filter, all of which must match."""
        wanted = [f"{LABEL_CLUSTER}={self._cluster_id}", f"{LABEL_NODE}={self._node_id}"]
        if task_id is not None:
            wanted.append(f"{LABEL_TASK}={task_id}")
        return wanted

    def matches(self, labels: Mapping[str, str] | None) -> bool:
        labels = labels or {}
        return (
            labels.get(LABEL_CLUSTER) == self._cluster_id
            and labels.get(LABEL_NODE) == self._node_id
            and LABEL_TASK in labels
            and labels.get(LABEL_ATTEMPT, "").isdecimal()
        )

    def found(self, listed: Raw) -> Found | None:
        """Parse one item of the response to GET /containers/json.

        Return None if the container does not belong to this node or has been renamed.
        """
        labels = listed.get("Labels") or {}
        if not self.matches(labels):
            return None
        task_id = TaskId(labels[LABEL_TASK])
        parsed = [one for name in listed.get("Names") or () if (one := attempt_in(name, task_id))]
        if not parsed:
            return None
        attempt, is_kept = parsed[0]
        has_tty = bool(labels.get(LABEL_TTY))
        return Found(
            listed["Id"],
            task_id,
            attempt,
            listed["State"],
            is_kept,
            has_tty,
            listed_health(listed),
            any(mount.get("Name") for mount in listed.get("Mounts") or ()),
            labels.get(LABEL_TASK_NAME, ""),
        )


def gone(task_id: TaskId, attempt: int) -> Observation:
    return Observation(task_id=task_id, attempt=attempt, state=RunState.GONE)


def observe(inspected: Raw, task_id: TaskId, attempt: int) -> Observation:
    """Convert a response from GET /containers/X/json to an Observation.

    A container that was never started is reported as GONE.
    """
    state = inspected["State"]
    status = state["Status"]
    if status in _RUNNING:
        health, health_message = health_of(inspected)
        return Observation(
            task_id=task_id,
            attempt=attempt,
            state=RunState.RUNNING,
            handle=inspected["Id"],
            partner=_partner(inspected),
            reason=PAUSED if status == "paused" else "",
            started_at_ms=time_ms(state["StartedAt"]),
            health=health,
            health_message=health_message,
            image_check=check_of(inspected),
            image_port=_lowest_port(inspected),
        )
    if status not in ("exited", "dead") or awaits_restart(inspected):
        return gone(task_id, attempt)
    exit_code = int(state["ExitCode"])
    # The engine also sets OOMKilled when only a child process was killed and the task succeeded.
    oom_killed = bool(state["OOMKilled"]) and exit_code != 0
    started_at_ms = time_ms(state["StartedAt"])
    return Observation(
        task_id=task_id,
        attempt=attempt,
        state=RunState.EXITED,
        handle=inspected["Id"],
        exit_code=exit_code,
        oom_killed=oom_killed,
        reason="oom_killed" if oom_killed else state.get("Error", "")[:REASON_CHARS_MAX],
        started_at_ms=started_at_ms,
        # The engine records the start time with a delay, so a short task may appear to exit before
        # it starts.
        finished_at_ms=max(started_at_ms, time_ms(state["FinishedAt"])),
    )


def observe_listed(listed: Raw, task_id: TaskId, attempt: int) -> Observation:
    """Convert a running container's item in GET /containers/json to an Observation."""
    exposed = [f"{port['PrivatePort']}/{port['Type']}" for port in listed.get("Ports") or ()]
    return Observation(
        task_id=task_id,
        attempt=attempt,
        state=RunState.RUNNING,
        handle=listed["Id"],
        partner=_partner(listed),
        health=listed_health(listed),
        image_port=_lowest_port({"Config": {"ExposedPorts": exposed}}),
    )


def _lowest_port(inspected: Raw) -> int:
    """Return the lowest exposed TCP port, or 0. An image can list any text as a port."""
    exposed = (inspected.get("Config") or {}).get("ExposedPorts") or ()
    numbers = [whole_number(text.removesuffix("/tcp"), 5) for text in exposed]
    return min((number for number in numbers if number and number <= PORT_MAX), default=0)


def _partner(inspected: Raw) -> str:
    mode = (inspected.get("HostConfig") or {}).get("NetworkMode") or ""
    return (
        mode.removeprefix(CONTAINER_NETWORK_PREFIX)
        if mode.startswith(CONTAINER_NETWORK_PREFIX)
        else ""
    )


def time_ns(text: str) -> int:
    """Parse the engine's RFC 3339 time to nanoseconds. Return 0 for its zero time (year 1)."""
    match = _TIME.fullmatch(text)
    if match is None:
        return 0
    seconds, fraction, zone = match.groups()
    at = datetime.datetime.fromisoformat(seconds + zone.replace("Z", "+00:00"))
    if at < _EPOCH:
        return 0
    whole = (at - _EPOCH) // datetime.timedelta(seconds=1)
    return whole * 1_000_000_000 + int((fraction or "0").ljust(9, "0"))


def time_ms(text: str) -> int:
    return time_ns(text) // 1_000_000
