"""Which drivers a node has, and what is said of it to who starts it."""

from __future__ import annotations

from pathlib import Path

import pytest

from cube.agent.confined import CONFINED
from cube.agent.drivers import make_drivers, permit, told_of_processes
from cube.config import Config
from cube.config.load import build
from cube.host.system_clock import SystemClock
from cube.model.ids import ClusterId, NodeId

DOCKER = {"docker": {"enabled": "off"}}


def config(data_dir: Path, enabled: str, *, insecure: bool) -> Config:
    tree = {"drivers": {**DOCKER, "process": {"enabled": enabled}}}
    return build(tree, {}, {"data_dir": str(data_dir), "insecure": insecure})


@pytest.mark.parametrize(
    ("enabled", "insecure", "is_there"),
    [("auto", True, True), ("auto", False, False), ("on", False, True), ("off", True, False)],
)
def test_processes_are_for_who_wants_them(
    tmp_path: Path, enabled: str, insecure: bool, is_there: bool
) -> None:
    """Whoever the agent is: its own account has the node's keys."""
    one = config(tmp_path, enabled, insecure=insecure)
    drivers = make_drivers(one, ClusterId("c"), NodeId("n"), SystemClock())
    assert ("process" in drivers) is is_there


async def test_tasks_that_are_there_keep_their_driver_which_takes_no_new_ones(
    tmp_path: Path,
) -> None:
    """An agent of an earlier release had it without being told."""
    (tmp_path / "tasks/t/attempts/1").mkdir(parents=True)
    for enabled, is_healthy in (("auto", False), ("on", True)):
        one = config(tmp_path, enabled, insecure=False)
        driver = make_drivers(one, ClusterId("c"), NodeId("n"), SystemClock())["process"]
        await driver.open(lambda _: None)
        info = await driver.fingerprint()
        await driver.close()
        assert info.healthy is is_healthy
        assert ('[drivers.process] enabled = "on"' in info.reason) is not is_healthy
    assert make_drivers(
        config(tmp_path, "off", insecure=False), ClusterId("c"), NodeId("n"), SystemClock()
    ) == {}  # fmt: skip


async def test_a_service_for_containers_takes_no_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would inherit its limits."""
    monkeypatch.setenv(CONFINED, "1")
    one = config(tmp_path, "on", insecure=False)
    driver = make_drivers(one, ClusterId("c"), NodeId("n"), SystemClock())["process"]
    await driver.open(lambda _: None)
    info = await driver.fingerprint()
    await driver.close()
    assert not info.healthy
    assert "cube agent install" in info.reason
    assert "cube agent install" in told_of_processes(one, is_root=True)


async def test_what_jobs_may_ask_for_changes_while_the_agent_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scheduler goes by the driver's attribute."""
    monkeypatch.setattr("cube.drivers.process.driver.os.geteuid", lambda: 0)
    before = config(tmp_path, "on", insecure=False)
    after = build({"drivers": {"process": {"allow": ["root"], "users": ["web"]}}}, {}, {})
    drivers = make_drivers(before, ClusterId("c"), NodeId("n"), SystemClock())
    said = []
    for one in (before, after):
        permit(drivers, one)
        said.append((await drivers["process"].fingerprint()).attributes["allow"])
    assert said == ["", "root,user:web"]


def test_who_starts_an_agent_is_told_what_processes_mean(tmp_path: Path) -> None:
    def told(enabled: str, *, is_root: bool, insecure: bool = False) -> str:
        return told_of_processes(config(tmp_path, enabled, insecure=insecure), is_root=is_root)

    for enabled in ("auto", "on"):
        assert "makes him operator" in told(enabled, is_root=False)
        assert "operator" not in told(enabled, is_root=True)
        assert told(enabled, is_root=False, insecure=True) == ""
    for is_root in (True, False):
        assert 'enabled = "on"' in told("auto", is_root=is_root)
    assert told("on", is_root=True) == told("off", is_root=False) == ""
