"""Tests for the attributes that a host reports, and for matching constraints against them."""

from pathlib import Path

import pytest

from cube.host import machine as host
from cube.host import shutdown
from cube.host.shutdown import is_host_shutting_down
from cube.model import commands as c
from cube.model.attributes import attribute
from cube.model.job import Constraint, Operator, Placement
from cube.scheduler.plan import Scheduler
from tests.support.builders import Machine, facts, group, job


def test_host_reports_attributes_capacity_and_stats(tmp_path: Path) -> None:
    found = host.attributes()
    assert sorted(found) == ["node.arch", "node.cores", "node.kernel", "node.os"]
    assert all(found.values())
    assert host.capacity(tmp_path).cpu_milli == int(found["node.cores"]) * 1000
    stats = host.stats(tmp_path)
    assert stats.cpu_cores == int(found["node.cores"])
    assert 0 < stats.memory_used_bytes <= stats.memory_total_bytes


@pytest.mark.parametrize(
    ("machine", "arch"), [("x86_64", "amd64"), ("aarch64", "arm64"), ("riscv64", "riscv64")]
)
def test_host_architecture_is_reported_with_the_names_that_container_images_use(
    monkeypatch: pytest.MonkeyPatch, machine: str, arch: str
) -> None:
    monkeypatch.setattr("platform.machine", lambda: machine)
    assert host.attributes()["node.arch"] == arch


@pytest.mark.parametrize(
    ("name", "operator", "value", "is_placed"),
    [
        ("node.os", Operator.EQ, "linux", True),
        ("node.os", Operator.EQ, "plan9", False),
        ("node.arch", Operator.EXISTS, "", True),
        ("node.cores", Operator.GE, "1", True),
        ("node.cores", Operator.GT, "100000", False),
        ("node.kernel", Operator.GE, "1.0", True),
    ],
)
def test_placement_constraints_match_host_attributes(
    name: str, operator: Operator, value: str, is_placed: bool
) -> None:
    machine = Machine()
    machine.do(c.RegisterNode(facts("n1", attributes=host.attributes())))
    (node,) = machine.state.nodes.values()
    assert attribute(node, name)
    placement = Placement(constraints=(Constraint(name, operator, value),))
    machine.submit(job("web", {"g": group(placement=placement)}))
    plan = Scheduler().plan(machine.state, machine.now_ms, 1, "seed")
    placed = 0 if plan.command is None else len(plan.command.placements)
    assert placed == is_placed


@pytest.mark.parametrize(
    ("answer", "is_ending"),
    [("echo stopping; exit 1", True), ("echo degraded; exit 1", False), ("sleep 100", False)],
)
async def test_host_shutdown_is_detected_through_systemctl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, is_ending: bool
) -> None:
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"#!/bin/sh\n[ $1 = is-system-running ] && exec sh -c '{answer}'\n")
    systemctl.chmod(0o755)
    monkeypatch.setattr(shutdown, "RESPONSE_TIMEOUT_S", 0.3 if "sleep" in answer else 30.0)
    assert await is_host_shutting_down(str(systemctl), tmp_path) is is_ending


async def test_host_without_systemd_is_never_considered_shutting_down(tmp_path: Path) -> None:
    assert not await is_host_shutting_down("/nowhere/systemctl", tmp_path)
    assert not await is_host_shutting_down("true", tmp_path / "none")
