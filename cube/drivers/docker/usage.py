"""What a container uses, as this host counts it, or else its engine."""

from __future__ import annotations

from typing import Any

from cube.drivers.docker import containers
from cube.drivers.docker.cgroups import usage_of
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import Marks, Raw
from cube.model.ids import TaskId
from cube.model.launch import TaskStats

KNOWN_MAX = 1_000  # 1 MB
ONE_SHOT_API = (1, 41)  # before, the engine waits two seconds for a second sample


class Usages:
    """See Driver.stats. Its calls are on threads."""

    def __init__(self, marks: Marks) -> None:
        self._marks = marks
        # Containers that this host counts: to ask the engine who they are takes ten times as long.
        self._known: dict[tuple[TaskId, int], Raw] = {}

    def look(self, client: Client, task_id: TaskId, attempt: int, at_ms: int) -> TaskStats:
        known = self._known.pop((task_id, attempt), None)
        counted = None if known is None else usage_of(known, at_ms)
        if known is None or counted is None:
            known = containers.running(client, self._marks, task_id, attempt)
            counted = usage_of(known, at_ms)
        if counted is None:
            return _ask(client, known, at_ms)
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        self._known[task_id, attempt] = {
            "Id": known["Id"],
            "State": {"Pid": known["State"]["Pid"]},
            "HostConfig": {"NetworkMode": known["HostConfig"].get("NetworkMode")},
        }
        return counted


def _ask(client: Client, inspected: Raw, at_ms: int) -> TaskStats:
    version = tuple(int(part) for part in client.api_version.split(".")[:2])
    one_shot = True if version >= ONE_SHOT_API else None
    told: Any = client.stats(inspected["Id"], stream=False, one_shot=one_shot)
    return stats_of(told, inspected["HostConfig"].get("Memory") or 0, at_ms)


def stats_of(told: dict[str, Any], limit_bytes: int, at_ms: int) -> TaskStats:
    """The engine's answer, of which anything may be missing: on some hosts it cannot count all.
    `limit_bytes`: the container's own, since the engine tells the host's memory for one without."""
    memory: dict[str, Any] = told.get("memory_stats") or {}
    details: dict[str, int] = memory.get("stats") or {}
    used = memory.get("usage")
    cache = details.get("inactive_file", details.get("total_inactive_file", 0))
    cpu_ns = ((told.get("cpu_stats") or {}).get("cpu_usage") or {}).get("total_usage")
    networks: dict[str, dict[str, int]] | None = told.get("networks")
    return TaskStats(
        at_ms=at_ms,
        cpu_ms=None if cpu_ns is None else cpu_ns // 1_000_000,
        memory_bytes=None if used is None else max(0, used - cache),
        memory_limit_bytes=limit_bytes or None,
        pids=(told.get("pids_stats") or {}).get("current"),
        read_bytes=_io(told, "read"),
        written_bytes=_io(told, "write"),
        received_bytes=_sum(networks, "rx_bytes"),
        sent_bytes=_sum(networks, "tx_bytes"),
    )


def _io(told: dict[str, Any], kind: str) -> int | None:
    rows = (told.get("blkio_stats") or {}).get("io_service_bytes_recursive")
    if rows is None:
        return None
    return sum(int(row["value"]) for row in rows if row["op"].lower() == kind)


def _sum(networks: dict[str, dict[str, int]] | None, name: str) -> int | None:
    return None if networks is None else sum(one.get(name, 0) for one in networks.values())
