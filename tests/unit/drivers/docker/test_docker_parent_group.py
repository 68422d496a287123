"""Tests for the parent cgroup of containers, using a temporary directory as the cgroup root."""

import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import docker.errors
import pytest

from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.labels import Raw
from cube.drivers.docker.parent_cgroup import ParentGroup, start_below
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState

FACTS = {"cgroup": "2", "cgroup_driver": "systemd", "userns": "", "hostname": socket.gethostname()}
RUNNING = Observation(task_id=TaskId("task"), attempt=1, state=RunState.RUNNING)
SMALL, LARGE, UNKNOWN = "a" * 64, "b" * 64, "c" * 64
LIMITS = {
    SMALL: {"CpuShares": 102, "MemoryReservation": 1000},
    LARGE: {"CpuShares": 2048, "MemoryReservation": 200},
}


class FakeEngine:
    """A fake Docker Engine and SDK client that has the containers listed in `LIMITS`."""

    def __init__(self, cgroup_driver: str) -> None:
        self.cgroup_driver = cgroup_driver

    async def facts(self) -> dict[str, str]:
        return FACTS | {"cgroup_driver": self.cgroup_driver}

    async def call(self, act: Callable[[Any], object]) -> object:
        return act(self)

    def inspect_container(self, container_id: str) -> Raw:
        if container_id not in LIMITS:
            raise docker.errors.NotFound(container_id)
        return {"HostConfig": LIMITS[container_id]}


def group_in(root: Path, cgroup_driver: str = "systemd") -> ParentGroup:
    (root / "cgroup.subtree_control").touch()
    (root / "units").mkdir()
    engine = cast("Engine", FakeEngine(cgroup_driver))
    return ParentGroup(lambda: engine, root, root / "daemon.json", root / "units")


@pytest.mark.parametrize(
    ("changes", "parent"),
    [
        ({}, "cube.slice"),
        ({"userns": "userns"}, "cube.slice"),
        ({"cgroup_driver": "cgroupfs"}, "/cube.slice"),
        ({"cgroup_driver": "none"}, ""),
        ({"cgroup": "1"}, ""),
        ({"cgroup": ""}, ""),
        ({"userns": "rootless"}, ""),
        ({"hostname": "another host"}, ""),
    ],
)
def test_parent_cgroup_is_used_only_with_a_local_engine_that_runs_as_root_on_cgroup_v2(
    tmp_path: Path, changes: dict[str, str], parent: str
) -> None:
    assert group_in(tmp_path).prepare(FACTS | changes) == parent


def test_slice_is_used_only_if_systemd_will_leave_it_running_at_a_shutdown(tmp_path: Path) -> None:
    group = group_in(tmp_path)
    assert group.prepare(FACTS) == "cube.slice"
    assert "DefaultDependencies=no" in (tmp_path / "units/cube.slice").read_text().splitlines()
    shutil.rmtree(tmp_path / "units")
    assert group.prepare(FACTS) == ""


def test_parent_cgroup_is_not_used_when_cgroups_are_not_writable(tmp_path: Path) -> None:
    group = ParentGroup(lambda: cast("Engine", None), tmp_path, tmp_path / "daemon.json")
    assert group.prepare(FACTS) == ""


@pytest.mark.parametrize(
    ("text", "parent"),
    [('{"cgroup-parent": "own.slice"}', ""), ("{}", "cube.slice"), ("", "cube.slice")],
)
def test_parent_cgroup_set_in_daemon_json_is_not_overridden(
    tmp_path: Path, text: str, parent: str
) -> None:
    (tmp_path / "daemon.json").write_text(text)
    assert group_in(tmp_path).prepare(FACTS) == parent


def test_container_starts_without_parent_cgroup_when_engine_rejects_it() -> None:
    requests = []

    def start(config: Raw) -> Observation:
        requests.append(config["HostConfig"])
        if "CgroupParent" in config["HostConfig"]:
            raise docker.errors.APIError("refused")
        return RUNNING

    assert start_below("cube.slice", {"HostConfig": {}}, start) == RUNNING
    assert requests == [{"CgroupParent": "cube.slice", "CpuShares": 2}, {}]


async def test_parent_cgroup_under_cgroupfs_tracks_sum_of_container_reservations(
    tmp_path: Path,
) -> None:
    parent = tmp_path / "cube.slice"
    for member in (SMALL, LARGE, UNKNOWN):
        (parent / member).mkdir(parents=True)
    files = (parent / "cpu.weight", parent / "memory.low")
    for file in files:
        file.touch()
    group = group_in(tmp_path, "cgroupfs")
    await group.update()
    assert [file.read_text() for file in files] == ["210", "1200"]
    (parent / LARGE).rmdir()
    await group.update()
    assert [file.read_text() for file in files] == ["10", "1000"]


async def test_parent_cgroup_under_systemd_is_configured_through_systemctl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / f"cube.slice/docker-{LARGE}.scope").mkdir(parents=True)
    (tmp_path / "systemctl").write_text('#!/bin/sh\necho "$@" > "$0.arguments"\n')
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    await group_in(tmp_path).update()
    wanted = "set-property --runtime cube.slice CPUWeight=200 MemoryLow=200\n"
    assert (tmp_path / "systemctl.arguments").read_text() == wanted
