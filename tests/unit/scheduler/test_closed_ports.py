"""Tests for deployments whose tasks run, but cannot be reached at their site's port."""

from typing import Any

import pytest

from cube.model.closed_ports import ClosedPort
from cube.model.deployment import DeploymentStatus
from cube.model.job import (
    CheckSpec,
    CheckType,
    DockerOptions,
    GroupSpec,
    MountSpec,
    MountType,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

LOOPBACK = ClosedPort(80, "127.0.0.1")
ELSEWHERE = ClosedPort(80, other_ports=(3000,))
SILENT = ClosedPort(80)
CHECKED: dict[str, Any] = {"checks": (CheckSpec("up", CheckType.EXEC, command=("true",)),)}
WITH_DATA: dict[str, Any] = {"mounts": (MountSpec(MountType.VOLUME, "/data", "data"),)}


class Sites(Cluster):
    """A cluster in which the tasks of group `g` have the port in `closed`, by their version."""

    def __init__(self, closed: dict[int, ClosedPort]) -> None:
        super().__init__("n1")
        self.closed = closed

    def advance_task(self, task: Task) -> None:
        super().advance_task(task)
        task = self.state.tasks[task.id]
        self.state.tally_of_job(task.job_id)  # as the API does, which enables a shortcut
        closed = self.closed.get(task.version) if task.group == "g" else None
        if task.state is TaskState.RUNNING and task.closed_port != closed:
            self.report(task, "running", health=task.health, closed_port=closed)

    def deploy(self, for_ms: int, **groups: GroupSpec) -> None:
        self.submit(job("web", groups))
        self.roll(for_ms)


def site(release: str, **changes: Any) -> GroupSpec:
    update = UpdatePolicy(order=UpdateOrder.START_FIRST)
    values = {"ingress": ("a.org",), "ports": {"http": PortSpec(80)}, "update": update, **changes}
    return group(command=(release,), **values)


@pytest.mark.parametrize(
    ("closed", "changes", "is_early", "cause"),
    [
        (LOOPBACK, {}, True, "127.0.0.1:80"),
        (LOOPBACK, CHECKED, True, "127.0.0.1:80"),
        (ClosedPort(80, is_redirecting=True), {}, True, "redirects its site to itself"),
        (ClosedPort(80, "::1"), {}, True, "[::1]:80"),
        (ClosedPort(0), {}, True, "exposes no port"),
        (ELSEWHERE, CHECKED, True, "port 3000"),
        (ELSEWHERE, {}, False, "port 3000"),
        (SILENT, CHECKED, False, "nothing listens"),
    ],
)
def test_unreachable_version_fails_with_the_cause_and_leaves_the_old_task_running(
    closed: ClosedPort, changes: dict[str, Any], is_early: bool, cause: str
) -> None:
    world = Sites({2: closed})
    world.deploy(60_000, g=site("old", **changes))
    old = world.live("web")[0]
    world.deploy(60_000, g=site("new", **changes))
    assert (world.state.jobs[old.job_id].version == 3) == is_early
    world.roll()
    failed = world.state.jobs[old.job_id].deployments[1]
    assert failed.status is DeploymentStatus.ROLLED_BACK
    assert cause in failed.message
    assert world.live("web")[0].id == old.id


def test_version_that_changes_only_the_sites_port_fails_early() -> None:
    world = Sites({2: ClosedPort(8080, other_ports=(80,))})
    world.deploy(60_000, g=site("old"))
    world.deploy(60_000, g=site("old", ports={"http": PortSpec(8080)}))
    assert world.deployment().rolls_back == 2


def test_unreachable_first_version_fails_and_succeeds_once_it_listens() -> None:
    world = Sites({1: LOOPBACK})
    world.deploy(60_000, g=site("old"))
    assert world.deployment().status is DeploymentStatus.FAILED
    world.closed.clear()
    world.roll()
    assert world.deployment().status is DeploymentStatus.SUCCESSFUL


@pytest.mark.parametrize(
    ("closed", "changes"), [(SILENT, {}), (SILENT, CHECKED), (ELSEWHERE, {}), (LOOPBACK, WITH_DATA)]
)
def test_slow_starter_gets_the_whole_deadline(closed: ClosedPort, changes: dict[str, Any]) -> None:
    world = Sites({2: closed})
    world.deploy(60_000, g=site("old", **changes))
    world.deploy(0, g=site("new", **changes))
    world.now_ms += UpdatePolicy().deadline_ms - 10_000
    world.roll(0)
    world.closed.clear()
    world.roll()
    assert (world.deployment().version, world.deployment().status) == (2, "successful")


@pytest.mark.parametrize("started", [(), ("g",)], ids=["healthy", "started"])
@pytest.mark.parametrize("count", [1, 2])
def test_dependent_group_starts_and_is_updated_while_the_port_is_closed(
    started: tuple[str, ...], count: int
) -> None:
    world = Sites({1: SILENT, 2: SILENT})
    for version, release in enumerate(("old", "new"), 1):
        helper = group(command=(release,), depends_on=("g",), depends_on_started=started)
        world.deploy(90_000, g=site(release, count=count, **CHECKED), helper=helper)
        assert world.live("web", "helper")[0].version == version
        del world.closed[version]
        world.roll()
        assert world.deployment().status is DeploymentStatus.SUCCESSFUL


def test_site_added_to_a_running_task_is_checked_before_the_deployment_succeeds() -> None:
    world = Sites({})
    world.deploy(60_000, g=site("old", ingress=()))
    world.now_ms += 60_000
    world.deploy(3_000, g=site("old"))
    world.closed[2] = ClosedPort(80, "127.0.0.1", was_open=True)
    world.roll()
    assert world.deployment().rolls_back == 2


def test_rollback_stops_the_new_task_whose_network_has_the_sites_server() -> None:
    world = Sites({})
    server = group(docker=DockerOptions(network_mode="group:g"))
    world.deploy(60_000, g=site("old"), server=server)
    old = world.live("web")[0]
    world.closed = {1: ClosedPort(80, was_open=True), 2: LOOPBACK, 3: ClosedPort(80, was_open=True)}
    world.deploy(60_000, g=site("new"), server=server)
    live = [task for task in world.state.tasks.values() if task.live and task.group == "g"]
    assert [task.id for task in live] == [old.id]
