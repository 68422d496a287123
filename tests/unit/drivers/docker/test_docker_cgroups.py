"""Tests for finding and reading a container's cgroup on cgroup v1 and v2 hosts."""

from pathlib import Path

import pytest

from cube.drivers.docker.cgroups import count_oom_kills, usage_of
from cube.model.launch import TaskStats

ID = "f3" * 32
COUNTS = {"v1": "oom_kill_disable 0\nunder_oom 0\noom_kill 4\n", "v2": "low 0\noom 9\noom_kill 5\n"}


@pytest.mark.parametrize(
    ("cgroup_text", "file", "count"),
    [
        (f"5:cpu,cpuacct:/docker/{ID}\n4:memory:/docker/{ID}\n0::/\n",
         f"memory/docker/{ID}/memory.oom_control", 4),
        (f"0::/system.slice/docker-{ID}.scope\n",
         f"system.slice/docker-{ID}.scope/memory.events", 5),
        (f"4:memory:/docker/{ID}\n0::/docker/{ID}\n", f"memory/docker/{ID}/memory.oom_control", 4),
        ("4:memory:/user.slice\n0::/user.slice\n", "memory/user.slice/memory.oom_control", 0),
        (f"4:memory:/docker/{ID}\n", "elsewhere", 0),
        ("", "elsewhere", 0),
    ],
)  # fmt: skip
def test_oom_kill_count_comes_only_from_the_cgroup_of_the_container_itself(
    cgroup_text: str, file: str, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "cube.drivers.docker.cgroups.read_text", {"/proc/7/cgroup": cgroup_text}.__getitem__
    )
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).write_text(COUNTS["v2" if file.endswith("events") else "v1"])
    assert count_oom_kills({"Id": ID, "State": {"Pid": 7}}, str(tmp_path)) == count
    assert count_oom_kills({"Id": ID, "State": {"Pid": 0}}, str(tmp_path)) == 0


FILES = {
    "/proc/7/net/dev": "Inter-|\n face |\n  lo: 9 0 0 0 0 0 0 0 9 0\n  eth0:100 1 0 0 0 0 0 0 20 1\n",
    "/c/cpuacct/docker/ID/cpuacct.usage": "5000000\n",
    "/c/memory/docker/ID/memory.usage_in_bytes": "4096\n",
    "/c/memory/docker/ID/memory.stat": "total_inactive_file 96\n",
    "/c/memory/docker/ID/memory.limit_in_bytes": "9223372036854771712\n",
    "/c/pids/docker/ID/pids.current": "3\n",
    "/c/blkio/docker/ID/blkio.throttle.io_service_bytes": (
        "8:0 Read 10\n8:0 Write 20\n8:16 Read 1\nTotal 31\n"
    ),
    "/c/docker/ID/cpu.stat": "usage_usec 5000\n",
    "/c/docker/ID/memory.current": "4096\n",
    "/c/docker/ID/memory.stat": "inactive_file 96\n",
    "/c/docker/ID/memory.max": "max\n",
    "/c/docker/ID/pids.current": "3\n",
    "/c/docker/ID/io.stat": "8:0 rbytes=10 wbytes=20 rios=7\n8:16 rbytes=1 wbytes=0\n",
}
V1 = "".join(
    f"{n}:{name}:/docker/ID\n" for n, name in enumerate(("cpu,cpuacct", "memory", "pids", "blkio"))
)


@pytest.mark.parametrize("cgroup_text", [V1, "0::/docker/ID\n"], ids=["v1", "v2"])
@pytest.mark.parametrize("mode", ["default", "host", "container:x"])
def test_usage_read_from_cgroup_files_matches_engine_statistics(
    cgroup_text: str, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(path: str) -> str:
        return (FILES | {"/proc/7/cgroup": cgroup_text}).get(path, "")

    for module in ("docker.cgroups", "process.usage"):
        monkeypatch.setattr(f"cube.drivers.{module}.read_text", read)
    inspected = {"Id": "ID", "State": {"Pid": 7}, "HostConfig": {"NetworkMode": mode}}
    own = mode == "default"
    assert usage_of(inspected, 8, "/c") == TaskStats(
        at_ms=8,
        cpu_ms=5,
        memory_bytes=4000,
        pids=3,
        read_bytes=11,
        written_bytes=20,
        received_bytes=100 if own else None,
        sent_bytes=20 if own else None,
    )
    monkeypatch.setitem(FILES, "/c/memory/docker/ID/memory.limit_in_bytes", "8192\n")
    monkeypatch.setitem(FILES, "/c/docker/ID/memory.max", "8192\n")
    limited = usage_of(inspected, 8, "/c")
    assert limited is not None and limited.memory_limit_bytes == 8192
    # The container runs on another host, so the local pid is an unrelated process.
    elsewhere = inspected | {"Id": "another"}
    assert usage_of(elsewhere, 8, "/c") is None
