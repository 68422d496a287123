"""Tests for the drivers that an agent enables and the notices that it prints at startup."""

from pathlib import Path

import pytest

from cube.agent.confined import CONFINED
from cube.agent.drivers import make_drivers, permit, process_driver_notice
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
def test_process_driver_is_enabled_only_explicitly_or_in_insecure_mode(
    tmp_path: Path, enabled: str, insecure: bool, is_there: bool
) -> None:
    """The process driver must be enabled explicitly, no matter which user runs the agent.

    The reason is that the agent's user can read the node's keys.
    """
    agent_config = config(tmp_path, enabled, insecure=insecure)
    drivers = make_drivers(
        config=agent_config, cluster_id=ClusterId("c"), node_id=NodeId("n"), clock=SystemClock()
    )
    assert ("process" in drivers) is is_there


async def test_default_config_keeps_existing_process_tasks_but_rejects_new_process_tasks(
    tmp_path: Path,
) -> None:
    """An earlier configuration may have enabled the process driver."""
    (tmp_path / "tasks/t/attempts/1").mkdir(parents=True)
    for enabled, is_healthy in (("auto", False), ("on", True)):
        agent_config = config(tmp_path, enabled, insecure=False)
        driver = make_drivers(
            config=agent_config, cluster_id=ClusterId("c"), node_id=NodeId("n"), clock=SystemClock()
        )["process"]
        await driver.open(lambda _: None)
        info = await driver.fingerprint()
        await driver.close()
        assert info.healthy is is_healthy
        assert ('[drivers.process] enabled = "on"' in info.reason) is not is_healthy
    assert (
        make_drivers(
            config=config(tmp_path, "off", insecure=False),
            cluster_id=ClusterId("c"),
            node_id=NodeId("n"),
            clock=SystemClock(),
        )
        == {}
    )


async def test_agent_in_sandboxed_systemd_service_rejects_process_tasks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Process tasks would inherit the restrictions of the agent's systemd service."""
    monkeypatch.setenv(CONFINED, "1")
    agent_config = config(tmp_path, "on", insecure=False)
    driver = make_drivers(
        config=agent_config, cluster_id=ClusterId("c"), node_id=NodeId("n"), clock=SystemClock()
    )["process"]
    await driver.open(lambda _: None)
    info = await driver.fingerprint()
    await driver.close()
    assert not info.healthy
    assert "cube agent install" in info.reason
    assert "cube agent install" in process_driver_notice(agent_config, is_root=True)


async def test_process_driver_permissions_can_change_while_the_agent_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scheduler reads the permissions from the driver's `allow` attribute."""
    monkeypatch.setattr("cube.drivers.process.driver.os.geteuid", lambda: 0)
    before = config(tmp_path, "on", insecure=False)
    after = build({"drivers": {"process": {"allow": ["root"], "users": ["web"]}}}, {}, {})
    drivers = make_drivers(
        config=before, cluster_id=ClusterId("c"), node_id=NodeId("n"), clock=SystemClock()
    )
    allowed = []
    for agent_config in (before, after):
        permit(drivers, agent_config)
        allowed.append((await drivers["process"].fingerprint()).attributes["allow"])
    assert allowed == ["", "root,user:web"]


@pytest.mark.parametrize(
    ("docker", "uid", "has_landlock", "insecure", "is_closed"),
    [
        ("on", 0, False, False, True),
        ("auto", 0, False, False, True),
        ("off", 0, False, False, False),
        ("on", 1000, False, False, False),
        ("on", 0, True, False, False),
        ("on", 0, False, True, False),
    ],
)
@pytest.mark.root
async def test_root_agent_with_docker_rejects_process_tasks_without_landlock(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    docker: str,
    uid: int,
    has_landlock: bool,
    insecure: bool,
    is_closed: bool,
) -> None:
    """Allowing tasks to run as root makes the process driver accept tasks.

    After a reload that withdraws this permission, the driver rejects tasks again.
    """
    monkeypatch.setattr("cube.agent.drivers.os.geteuid", lambda: uid)
    monkeypatch.setattr("cube.agent.drivers.has_landlock", lambda: has_landlock)

    def allowing(*allow: str) -> Config:
        process = {"enabled": "on", "allow": list(allow)}
        tree = {"drivers": {"docker": {"enabled": docker}, "process": process}}
        return build(tree, {}, {"data_dir": str(tmp_path), "insecure": insecure})

    drivers = make_drivers(
        config=allowing("root"), cluster_id=ClusterId("c"), node_id=NodeId("n"), clock=SystemClock()
    )
    await drivers["process"].open(lambda _: None)
    await drivers["process"].close()
    for agent_config, expected in ((allowing("root"), False), (allowing(), is_closed)):
        permit(drivers, agent_config)
        info = await drivers["process"].fingerprint()
        assert info.healthy is not expected
        assert ("Landlock" in info.reason) is expected
        assert ("Landlock" in process_driver_notice(agent_config, is_root=uid == 0)) is expected


@pytest.mark.parametrize(
    ("docker", "uid", "insecure", "is_closed"),
    [
        ("on", 0, False, True),
        ("auto", 0, False, True),
        ("off", 0, False, False),
        ("on", 1000, False, False),
        ("on", 0, True, False),
    ],
)
@pytest.mark.parametrize("privilege", ["host_network", "host_namespaces"])
@pytest.mark.root
async def test_root_agent_that_shares_host_sockets_with_containers_takes_no_process_tasks(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    privilege: str,
    docker: str,
    uid: int,
    insecure: bool,
    is_closed: bool,
) -> None:
    """If containers can reach the host's sockets, a process task could pass one of them a file
    descriptor for the host's root directory.
    """
    monkeypatch.setattr("cube.agent.drivers.os.geteuid", lambda: uid)
    monkeypatch.setattr("cube.agent.drivers.has_landlock", lambda: True)

    def allowing(containers: list[str], processes: list[str]) -> Config:
        drivers = {
            "docker": {"enabled": docker, "allow": containers},
            "process": {"enabled": "on", "allow": processes},
        }
        return build({"drivers": drivers}, {}, {"data_dir": str(tmp_path), "insecure": insecure})

    risky = allowing([privilege], [])
    drivers = make_drivers(
        config=risky, cluster_id=ClusterId("c"), node_id=NodeId("n"), clock=SystemClock()
    )
    await drivers["process"].open(lambda _: None)
    await drivers["process"].close()
    assert (await drivers["process"].fingerprint()).healthy is not is_closed
    for agent_config, expected in (
        (allowing([], []), False),
        (risky, is_closed),
        (allowing([privilege], ["root"]), False),
    ):
        permit(drivers, agent_config)
        info = await drivers["process"].fingerprint()
        assert info.healthy is not expected
        assert (privilege in info.reason) is expected
        assert (privilege in process_driver_notice(agent_config, is_root=uid == 0)) is expected


def test_agent_explains_process_driver_risks_at_startup(tmp_path: Path) -> None:
    def notice(enabled: str, *, is_root: bool, insecure: bool = False) -> str:
        return process_driver_notice(config(tmp_path, enabled, insecure=insecure), is_root=is_root)

    for enabled in ("auto", "on"):
        assert "become an operator" in notice(enabled, is_root=False)
        assert "operator" not in notice(enabled, is_root=True)
        assert notice(enabled, is_root=False, insecure=True) == ""
    for is_root in (True, False):
        assert 'enabled = "on"' in notice("auto", is_root=is_root)
    assert notice("on", is_root=True) == notice("off", is_root=False) == ""
