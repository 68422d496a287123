"""Tests for how a lease guard recognises its container's processes."""

import os

import pytest

from cube.drivers.docker.leases import reach

ID = "f3" * 32


@pytest.mark.parametrize(
    ("container", "cgroups", "is_member"),
    [
        (ID, f"5:cpu,cpuacct:/docker/{ID}\n0::/\n", True),
        (ID, f"0::/system.slice/docker-{ID}.scope\n", True),
        (ID, f"0::/system.slice/docker-{ID}.scope/init.scope\n", True),
        (ID, f"0::/system.slice/containerd.service/system.slice:docker:{ID}\n", True),
        (ID, f"0::/../{ID}\n", True),
        (ID, f"0::/system.slice/watch-{ID}.service\n", False),
        (ID, f"0::/docker/{ID}0\n", False),
        (ID, f"0::/docker/0{ID}\n", False),
        ("", "0::/\n", False),
    ],
)
def test_guard_finds_only_processes_in_its_containers_cgroup(
    monkeypatch: pytest.MonkeyPatch, container: str, cgroups: str, is_member: bool
) -> None:
    own = f"/proc/{os.getpid()}/cgroup"
    monkeypatch.setattr(reach, "read_text", lambda path: cgroups if path == own else "")
    assert reach.processes_of(container) == ([os.getpid()] if is_member else [])
