"""Tests for writing cgroup limits, using a temporary directory as the cgroup root."""

from pathlib import Path

import msgspec
import pytest

from cube.drivers.process.cgroups import detect, quota_us, shares, weight
from cube.drivers.process.host import cgroup_pids, kill_round, oom_kills
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch

UNLIMITED = Launch(
    cluster_id=ClusterId("c"),
    node_id=NodeId("node-1"),
    task_id=TaskId("task"),
    task_name="shop.web.0",
    job="shop",
    group="web",
    attempt=1,
)
LIMITS = msgspec.structs.replace(
    UNLIMITED,
    cpu_milli=250,
    cpu_max_milli=1500,
    memory_bytes=64 << 20,
    memory_limit_bytes=128 << 20,
    pids_limit=100,
)


def file_contents(directory: str) -> dict[str, str]:
    return {path.name: path.read_text() for path in Path(directory).iterdir()}


def test_cgroup_v1_creates_one_group_per_controller_hierarchy(tmp_path: Path) -> None:
    for controller in ("cpu", "memory", "pids", "freezer"):
        (tmp_path / controller).mkdir()
    groups = detect(tmp_path, "cube", "node-1")
    assert (groups.version, groups.controllers) == ("1", ("cpu", "memory", "pids"))
    directories = groups.create("task.1", LIMITS)
    assert directories == [
        str(tmp_path / c / "cube/node-1/task.1") for c in ("cpu", "memory", "pids")
    ]
    assert file_contents(directories[0]) == {
        "cpu.shares": "256",
        "cpu.cfs_period_us": "100000",
        "cpu.cfs_quota_us": "150000",
    }
    assert file_contents(directories[1]) == {
        "memory.soft_limit_in_bytes": str(64 << 20),
        "memory.limit_in_bytes": str(128 << 20),
        "memory.memsw.limit_in_bytes": str(128 << 20),
    }
    assert file_contents(directories[2]) == {"pids.max": "100"}
    assert list(groups.leftovers()) == ["task.1"]


def test_cgroup_v1_uses_only_mounted_controllers(tmp_path: Path) -> None:
    (tmp_path / "pids").mkdir()
    groups = detect(tmp_path, "cube", "node-1")
    assert (groups.version, groups.controllers) == ("1", ("pids",))
    assert "not mounted" in groups.reason
    assert groups.create("task.1", LIMITS) == [str(tmp_path / "pids/cube/node-1/task.1")]


def test_cgroup_v2_creates_one_group_and_enables_controllers_in_its_parents(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpuset cpu io memory pids\n")
    groups = detect(tmp_path, "cube", "node-1")
    assert (groups.version, groups.controllers) == ("2", ("cpu", "memory", "pids"))
    for ancestor in (tmp_path, tmp_path / "cube", tmp_path / "cube/node-1"):
        # Each controller is enabled by a separate write. This test uses a regular file, which keeps
        # only the last write.
        assert (ancestor / "cgroup.subtree_control").read_text() == "+pids"
    directories = groups.create("task.1", LIMITS)
    assert directories == [str(tmp_path / "cube/node-1/task.1")]
    assert file_contents(directories[0]) == {
        "cpu.weight": "25",
        "cpu.max": "150000 100000",
        "memory.low": str(64 << 20),
        "memory.max": str(128 << 20),
        "memory.swap.max": "0",
        "pids.max": "100",
    }


def test_cgroup_v2_uses_only_available_controllers(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("hugetlb pids")
    groups = detect(tmp_path, "cube", "node-1")
    assert groups.controllers == ("pids",)
    assert file_contents(groups.create("task.1", LIMITS)[0]) == {"pids.max": "100"}


def test_cgroup_v2_task_without_reservation_gets_minimum_cpu_weight(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpu memory pids")
    directories = detect(tmp_path, "cube", "node-1").create("task.1", UNLIMITED)
    assert file_contents(directories[0]) == {"cpu.weight": "1"}


def test_cgroup_detection_reports_a_reason_when_cgroups_are_not_mounted(tmp_path: Path) -> None:
    groups = detect(tmp_path / "none", "cube", "node-1")
    assert (groups.version, groups.controllers) == ("none", ())
    assert "not mounted" in groups.reason
    assert groups.create("task.1", LIMITS) == []
    assert list(groups.leftovers()) == []


def test_cgroup_detection_reports_a_reason_when_cgroups_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpu memory pids")
    (tmp_path / "cube").write_text("in the way")
    groups = detect(tmp_path, "cube", "node-1")
    assert groups.version == "none"
    assert "cannot use" in groups.reason


@pytest.mark.parametrize(
    ("cpu_milli", "wanted_shares", "wanted_weight"),
    [
        (1, 2, 1),
        (100, 102, 10),
        (1000, 1024, 100),
        (256_000, 262_144, 10_000),
        (10**9, 262_144, 10_000),
    ],
)
def test_millicores_are_converted_to_cpu_shares_and_weight(
    cpu_milli: int, wanted_shares: int, wanted_weight: int
) -> None:
    assert (shares(cpu_milli), weight(cpu_milli)) == (wanted_shares, wanted_weight)


def test_cpu_quota_is_never_below_the_kernel_minimum() -> None:
    assert [quota_us(milli) for milli in (1, 10, 200, 2000)] == [1000, 1000, 20_000, 200_000]


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("memory.events", "low 0\nhigh 0\nmax 12\noom 3\noom_kill 2\noom_group_kill 0\n"),
        ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
    ],
)
def test_oom_kills_are_read_from_both_cgroup_versions(tmp_path: Path, file: str, text: str) -> None:
    assert oom_kills([str(tmp_path)]) == 0
    (tmp_path / file).write_text(text)
    assert oom_kills([str(tmp_path / "absent"), str(tmp_path)]) == 2


def test_killing_a_cgroup_also_stops_its_processes_from_forking(tmp_path: Path) -> None:
    for name in ("pids.max", "cgroup.kill", "cgroup.procs"):
        (tmp_path / name).write_text("")
    kill_round(set(), [str(tmp_path)])
    assert (tmp_path / "pids.max").read_text() == "0"
    assert (tmp_path / "cgroup.kill").read_text() == "1"


def test_error_for_a_failed_cgroup_limit_write_names_the_file(tmp_path: Path) -> None:
    (tmp_path / "pids").mkdir()
    groups = detect(tmp_path, "cube", "node-1")
    (tmp_path / "pids/cube/node-1/task.1/pids.max").mkdir(parents=True)
    with pytest.raises(DriverFailed) as failed:
        groups.create("task.1", LIMITS)
    assert failed.value.code == "limits_not_set"
    assert "pids.max to '100'" in failed.value.message


def test_cgroup_member_pids_are_read_from_every_existing_hierarchy(tmp_path: Path) -> None:
    (tmp_path / "cgroup.procs").write_text("12\n345\n")
    assert cgroup_pids([str(tmp_path), str(tmp_path / "absent")]) == {12, 345}


def test_parent_cgroups_protect_the_memory_reserved_by_their_tasks_on_cgroup_v2(
    tmp_path: Path,
) -> None:
    (tmp_path / "cgroup.controllers").write_text("memory")
    first, second = detect(tmp_path, "cube", "node-1"), detect(tmp_path, "cube", "node-2")
    first.create("task.1", LIMITS)
    first.create("task.2", LIMITS)
    second.create("task.3", LIMITS)
    assert (tmp_path / "cube/node-1/memory.low").read_text() == str(128 << 20)
    assert (tmp_path / "cube/memory.low").read_text() == str(192 << 20)


def test_cgroup_v2_parent_weight_is_the_sum_of_its_task_weights(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpu")
    first, second, _ = (detect(tmp_path, "cube", f"node-{number}") for number in (1, 2, 3))
    first.create("task.1", LIMITS)
    first.create("task.2", LIMITS)
    second.create("task.3", LIMITS)
    parents = ("cube/node-1", "cube/node-2", "cube/node-3", "cube")
    weights = [(tmp_path / parent / "cpu.weight").read_text() for parent in parents]
    assert weights == ["50", "25", "1", "75"]
    second.create("task.4", msgspec.structs.replace(LIMITS, cpu_milli=200_000))
    assert (tmp_path / "cube/cpu.weight").read_text() == "10000"
