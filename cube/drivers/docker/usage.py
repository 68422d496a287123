"""Measure a container's resource usage from the host's cgroups, or else through the engine."""

from typing import Any

from cube.drivers.docker import containers
from cube.drivers.docker.cgroups import usage_of
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import NodeLabels, Raw
from cube.model.ids import TaskId
from cube.model.launch import TaskStats

KNOWN_MAX = 1_000  # maximum number of cached containers, about 1 MB in total
# First API version with one-shot stats. Older engines wait two seconds for a second sample.
ONE_SHOT_API = (1, 41)


class UsageReader:
    """The implementation of Driver.stats for containers. Its methods run on threads."""

    def __init__(self, node_labels: NodeLabels) -> None:
        self._node_labels = node_labels
        # Cached details of containers whose cgroups are on this host. Inspecting the container for
        # every measurement would take ten times as long.
        self._known: dict[tuple[TaskId, int], Raw] = {}

    def sample(self, client: Client, task_id: TaskId, attempt: int, at_ms: int) -> TaskStats:
        known = self._known.pop((task_id, attempt), None)
        counted = None if known is None else usage_of(known, at_ms)
        if known is None or counted is None:
            known = containers.running(client, self._node_labels, task_id, attempt)
            counted = usage_of(known, at_ms)
        if counted is None:
            return _stats_from_engine(client, known, at_ms)
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        self._known[task_id, attempt] = {
            "Id": known["Id"],
            "State": {"Pid": known["State"]["Pid"]},
            "HostConfig": {"NetworkMode": known["HostConfig"].get("NetworkMode")},
        }
        return counted


def _stats_from_engine(client: Client, inspected: Raw, at_ms: int) -> TaskStats:
    version = tuple(int(part) for part in client.api_version.split(".")[:2])
    one_shot = True if version >= ONE_SHOT_API else None
    raw_stats: Any = client.stats(inspected["Id"], stream=False, one_shot=one_shot)
    return stats_of(raw_stats, inspected["HostConfig"].get("Memory") or 0, at_ms)


def stats_of(raw_stats: dict[str, Any], limit_bytes: int, at_ms: int) -> TaskStats:
    """Convert the engine's stats response to TaskStats. Any field may be missing on some hosts.

    `limit_bytes` is the container's own limit. It is passed separately because the engine reports
    the host's memory for containers without a limit.
    """
    memory: dict[str, Any] = raw_stats.get("memory_stats") or {}
    details: dict[str, int] = memory.get("stats") or {}
    used = memory.get("usage")
    cache = details.get("inactive_file", details.get("total_inactive_file", 0))
    cpu_ns = ((raw_stats.get("cpu_stats") or {}).get("cpu_usage") or {}).get("total_usage")
    networks: dict[str, dict[str, int]] | None = raw_stats.get("networks")
    return TaskStats(
        at_ms=at_ms,
        cpu_ms=None if cpu_ns is None else cpu_ns // 1_000_000,
        memory_bytes=None if used is None else max(0, used - cache),
        memory_limit_bytes=limit_bytes or None,
        pids=(raw_stats.get("pids_stats") or {}).get("current"),
        read_bytes=_io(raw_stats, "read"),
        written_bytes=_io(raw_stats, "write"),
        received_bytes=_sum(networks, "rx_bytes"),
        sent_bytes=_sum(networks, "tx_bytes"),
    )


def _io(raw_stats: dict[str, Any], kind: str) -> int | None:
    rows = (raw_stats.get("blkio_stats") or {}).get("io_service_bytes_recursive")
    if rows is None:
        return None
    return sum(int(row["value"]) for row in rows if row["op"].lower() == kind)


def _sum(networks: dict[str, dict[str, int]] | None, name: str) -> int | None:
    return None if networks is None else sum(network.get(name, 0) for network in networks.values())
