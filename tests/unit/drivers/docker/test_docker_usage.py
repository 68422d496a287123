"""Tests for parsing the Docker Engine's container statistics, where any field may be missing."""

from cube.drivers.docker.usage import stats_of
from cube.model.launch import TaskStats

ENGINE_STATS = {
    "cpu_stats": {"cpu_usage": {"total_usage": 2_500_000_000}},
    "memory_stats": {"usage": 10_000, "limit": 50_000, "stats": {"total_inactive_file": 4_000}},
    "pids_stats": {"current": 3},
    "blkio_stats": {
        "io_service_bytes_recursive": [
            {"op": "Read", "value": 5}, {"op": "Write", "value": 6}, {"op": "read", "value": 7},
            {"op": "Total", "value": 18},
        ]
    },
    "networks": {"eth0": {"rx_bytes": 1, "tx_bytes": 2}, "eth1": {"rx_bytes": 10, "tx_bytes": 20}},
}  # fmt: skip


def test_complete_engine_statistics_are_converted_to_task_stats() -> None:
    assert stats_of(ENGINE_STATS, 40_000, 7) == TaskStats(
        at_ms=7,
        cpu_ms=2_500,
        memory_bytes=6_000,
        memory_limit_bytes=40_000,
        pids=3,
        read_bytes=12,
        written_bytes=6,
        received_bytes=11,
        sent_bytes=22,
    )


def test_missing_engine_statistics_are_left_unset() -> None:
    nothing = {
        "cpu_stats": {},
        "memory_stats": {},
        "blkio_stats": {"io_service_bytes_recursive": None},
    }
    for engine_stats in ({}, nothing):
        assert stats_of(engine_stats, 0, 7) == TaskStats(at_ms=7)


def test_container_without_memory_limit_does_not_report_host_memory_as_limit() -> None:
    assert stats_of(ENGINE_STATS, 0, 7).memory_limit_bytes is None
