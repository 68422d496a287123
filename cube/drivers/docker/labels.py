"""How we know what is ours: names and labels of containers, and what the engine says of them. Pure."""

from __future__ import annotations

import datetime
import hashlib
import re
from collections.abc import Mapping
from typing import Any

import msgspec

from cube.drivers.docker.health import Standing, health_of, listed_health
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch, Observation, RunState
from cube.model.lifecycle import Health

LABEL_CLUSTER = "cube.cluster"
LABEL_NODE = "cube.node"
LABEL_TASK = "cube.task"
LABEL_ATTEMPT = "cube.attempt"
LABEL_TASK_NAME = "cube.task_name"
LABEL_TTY = "cube.tty"  # it has a terminal: its output is not in frames
LABEL_BOOT = "cube.boot"  # the boot id of the host that the agent ran on
LABEL_APP = "cube.app"  # of a volume: the application that claimed its name
LABEL_NETWORK = "cube.network"  # of a network: the word that it is for
NAME_PREFIX = "cube-"
KEPT_PREFIX = "cube-logs-"
OTHERS_NETWORK = "container:"  # HostConfig.NetworkMode of one that has another one's network
# What the engine says of a container that ran when its host went down.
EXIT_UNKNOWN = 255
HOST = "its host was rebooted"

REASON_CHARS_MAX = 200
WORD_CHARS = 40  # of a word in its network's name, for people; the digest tells them apart
_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d)")
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)

Raw = Mapping[str, Any]  # JSON of the engine's


def container_name(task_id: TaskId, attempt: int) -> str:
    """The engine lets one container have it: that is what makes a start happen once."""
    return f"{NAME_PREFIX}{task_id}-{attempt}"


def kept_name(task_id: TaskId, attempt: int) -> str:
    """Of an ended attempt that is gone for everybody but logs()."""
    return f"{KEPT_PREFIX}{task_id}-{attempt}"


def network_names(launch: Launch) -> tuple[str, ...]:
    """Of the engine's networks that the task is on; none when it is in the cluster's own, or in no
    network between tasks."""
    wanted = launch.network
    if wanted is None or wanted.address:
        return ()
    return tuple(
        f"{NAME_PREFIX}{re.sub(r'[^a-zA-Z0-9_.-]', '-', word)[:WORD_CHARS]}"
        f"-{network_digest(launch.cluster_id, word)}"
        for word in wanted.networks
    )


def network_digest(cluster_id: ClusterId, word: str) -> str:
    """Two clusters of one engine do not meet, whatever they call their jobs."""
    return hashlib.blake2b(f"{cluster_id}/{word}".encode(), digest_size=5).hexdigest()


class Found(msgspec.Struct, frozen=True):
    """A container of ours in a listing. `is_kept`: only its output is of interest any more."""

    id: str
    task_id: TaskId
    attempt: int
    status: str  # the engine's word
    is_kept: bool
    has_tty: bool = False
    health: Health = Health.NONE

    @property
    def is_running(self) -> bool:
        return self.status in _RUNNING

    @property
    def is_unstarted(self) -> bool:
        return self.status == "created"

    @property
    def standing(self) -> Standing:
        return self.is_running, self.health


_RUNNING = frozenset({"running", "paused", "restarting"})


class Marks:
    """Of one cluster's node."""

    def __init__(self, cluster_id: ClusterId, node_id: NodeId, boot_id: str = "") -> None:
        """`boot_id`: of this host since it was last booted."""
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._boot_id = boot_id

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
            # Always: an image that was made of a task with a terminal has the label itself.
            LABEL_TTY: "1" if launch.docker.tty else "",
        }

    def observe(self, inspected: Raw, task_id: TaskId, attempt: int) -> Observation:
        """observe(), and that its host was rebooted since: it ended with that, as far as this shows."""
        seen = observe(inspected, task_id, attempt)
        labels = inspected["Config"].get("Labels") or {}
        is_same_boot = labels.get(LABEL_BOOT, self._boot_id) == self._boot_id
        if seen.state is not RunState.EXITED or is_same_boot:
            return seen
        exit_code = None if seen.exit_code == EXIT_UNKNOWN else seen.exit_code
        return msgspec.structs.replace(seen, exit_code=exit_code, interrupted=HOST)

    def volume_labels(self) -> dict[str, str]:
        return {LABEL_CLUSTER: self._cluster_id}

    def filters(self, task_id: TaskId | None = None) -> list[str]:
        """For the engine's `label` filter, which wants all of them."""
        wanted = [f"{LABEL_CLUSTER}={self._cluster_id}", f"{LABEL_NODE}={self._node_id}"]
        if task_id is not None:
            wanted.append(f"{LABEL_TASK}={task_id}")
        return wanted

    def are_on(self, labels: Mapping[str, str] | None) -> bool:
        labels = labels or {}
        return (
            labels.get(LABEL_CLUSTER) == self._cluster_id
            and labels.get(LABEL_NODE) == self._node_id
            and LABEL_TASK in labels
            and labels.get(LABEL_ATTEMPT, "").isdecimal()
        )

    def found(self, listed: Raw) -> Found | None:
        """From an item of GET /containers/json; None when it is not ours, or somebody renamed it."""
        labels = listed.get("Labels") or {}
        if not self.are_on(labels):
            return None
        task_id, attempt = TaskId(labels[LABEL_TASK]), int(labels[LABEL_ATTEMPT])
        names = {name.removeprefix("/") for name in listed.get("Names") or ()}
        is_kept = kept_name(task_id, attempt) in names
        if not is_kept and container_name(task_id, attempt) not in names:
            return None
        has_tty = bool(labels.get(LABEL_TTY))
        return Found(
            listed["Id"], task_id, attempt, listed["State"], is_kept, has_tty,
            listed_health(listed),
        )  # fmt: skip


def gone(task_id: TaskId, attempt: int) -> Observation:
    return Observation(task_id=task_id, attempt=attempt, state=RunState.GONE)


def observe(inspected: Raw, task_id: TaskId, attempt: int) -> Observation:
    """From GET /containers/X/json. What was created and never started has not run: GONE."""
    state = inspected["State"]
    status = state["Status"]
    if status in _RUNNING:
        health, said = health_of(inspected)
        return Observation(
            task_id=task_id,
            attempt=attempt,
            state=RunState.RUNNING,
            handle=inspected["Id"],
            partner=_partner(inspected),
            reason="paused" if status == "paused" else "",
            started_at_ms=time_ms(state["StartedAt"]),
            health=health,
            health_message=said,
        )
    if status not in ("exited", "dead"):
        return gone(task_id, attempt)
    exit_code = int(state["ExitCode"])
    # The engine also sets it when only a child of a task that ended well was killed.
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
        # The engine stamps a start when it has heard of it: a short task may have ended before.
        finished_at_ms=max(started_at_ms, time_ms(state["FinishedAt"])),
    )


def _partner(inspected: Raw) -> str:
    mode = (inspected.get("HostConfig") or {}).get("NetworkMode") or ""
    return mode.removeprefix(OTHERS_NETWORK) if mode.startswith(OTHERS_NETWORK) else ""


def time_ns(text: str) -> int:
    """Of the engine's RFC 3339 with up to nine digits; 0 for its zero time (year 1)."""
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
