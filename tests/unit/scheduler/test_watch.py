"""Tests for how long deployments watch their tasks, and for the crashes that they still catch."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.job import JobSpec
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.task import Task
from cube.scheduler.plan import Scheduler
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import job_spec

START_MS = 1_000
ATTEMPTS = 4
CHECKED: dict[str, Any] = {"checks": [{"type": "exec", "command": ["true"]}]}
KINDS = pytest.mark.parametrize("kind", [CHECKED, {}], ids=["checked", "unchecked"])


def service(release: str, count: int = 1, *, exits_s: float = 0, **keys: Any) -> dict[str, object]:
    """Return a group whose tasks exit after `exits_s`, or never if that is 0."""
    env = {"RELEASE": release, "EXITS_MS": str(int(exits_s * 1000))}
    return {"driver": "docker", "image": "app", "ports": {}, "count": count, "env": env, **keys}


def shop(**groups: dict[str, object]) -> JobSpec:
    return job_spec("shop", "service", **groups)


def chain(
    release: str, count: int, kind: dict[str, Any], bad: str = "", exits_s: int = 0
) -> JobSpec:
    groups = {
        name: service(release, count, exits_s=exits_s * (name == bad), depends_on=needs, **kind)
        for name, needs in (("a", []), ("b", ["a"]), ("c", ["b"]))
    }
    return shop(**groups)


class Timed(Cluster):
    """A cluster whose tasks take a second to start, pass their checks at once and stop at once.

    The scheduler runs only after a change or at the time that it asked for.
    """

    def __init__(self, *, changes_leader: bool = False) -> None:
        super().__init__("n1", "n2", "n3")
        self.changes_leader = changes_leader
        self.starts_s: dict[str, list[int]] = {}  # when the last deploy's tasks started, by group
        self.failing_s: float | None = None  # the uptime at which new tasks' checks begin to fail

    def next_ms(self) -> int:
        return self.now_ms

    def deploy(self, spec: JobSpec) -> tuple[DeploymentStatus, float]:
        """Return the outcome of the spec's deployment, and the seconds until it was decided."""
        self.submit(spec)
        began_ms, version = self.now_ms, self.deployment("shop").version
        self.starts_s = {}
        while (found := self.deployment("shop")).version == version and found.is_open:
            before = self.state.index
            if self.changes_leader:
                self.change_leader()
            due = [self.plan().wake_at_ms]
            due += [self._act(task, began_ms) for task in list(self.state.tasks.values())]
            if self.state.index == before:
                self.now_ms = min(at_ms for at_ms in due if at_ms is not None)
        status = found.status if found.version == version else DeploymentStatus.ROLLED_BACK
        return status, (self.now_ms - began_ms) / 1000

    def _act(self, task: Task, began_ms: int) -> int | None:
        """Make the report that is due for the task, or return the time of the next one."""
        if task.ended or task.desired is not Desired.RUN:
            self.advance_task(task)
            return None
        if task.state is not TaskState.RUNNING:
            if self.now_ms < (due_ms := max(task.created_at_ms, task.state_at_ms) + START_MS):
                return due_ms
            self.report(task, "running", health=Health.HEALTHY)
            if task.attempt == 1:
                self.starts_s.setdefault(task.group, []).append((self.now_ms - began_ms) // 1000)
            return None
        if self.failing_s and task.created_at_ms >= began_ms and not task.reason:
            if self.now_ms < (due_ms := task.started_at_ms + int(self.failing_s * 1000)):
                return due_ms
            self.report(task, "running", health=Health.HEALTHY, reason="check_failing")
            return None
        group = self.state.group_of(task)
        assert group is not None
        if not (exits_ms := int(str(group.env["EXITS_MS"]))):
            self.advance_task(task)  # pulls the next image
        elif self.now_ms < task.started_at_ms + exits_ms:
            return task.started_at_ms + exits_ms
        elif task.attempt < ATTEMPTS:
            self.report(task, "pending", task.attempt + 1, exit_code=1, reason="exited")
        else:
            self.fail(task)
        return None


def running(spec: JobSpec, *, changes_leader: bool = False) -> Timed:
    cluster = Timed(changes_leader=changes_leader)
    assert cluster.deploy(spec)[0] is DeploymentStatus.SUCCESSFUL
    cluster.now_ms += 60_000
    return cluster


@pytest.mark.parametrize(
    ("keys", "first_s", "scale_s"),
    [
        (CHECKED, 3, 3),
        ({}, 11, 4),
        ({"update": {"min_healthy": "10s"}, **CHECKED}, 11, 11),
        ({"update": {"min_healthy": "0s"}}, 1, 1),
    ],
)
def test_checked_first_deploy_and_scaling_wait_briefly_unless_min_healthy_is_set(
    keys: dict[str, Any], first_s: int, scale_s: int
) -> None:
    cluster = Timed()
    assert cluster.deploy(shop(web=service("1", 2, **keys))) == ("successful", first_s)
    assert cluster.deploy(shop(web=service("1", 9, **keys))) == ("successful", scale_s)


SLOW = ([1, 12, 23, 34], 44)


@pytest.mark.parametrize("changes_leader", [False, True])
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (CHECKED, ([1, 12, 13, 14], 20)),
        ({}, ([1, 12, 15, 18], 24)),
        ({"update": {"order": "start-first"}, **CHECKED}, ([1, 12, 13, 14], 20)),
        ({"update": {"parallelism": 2}, **CHECKED}, ([1, 1, 12, 12], 18)),
        ({"update": {"min_healthy": "10s"}, **CHECKED}, SLOW),
        ({"mounts": [{"type": "volume", "source": "data", "target": "/d"}], **CHECKED}, SLOW),
    ],
)
def test_update_speeds_up_after_its_first_task_unless_min_healthy_is_set_or_it_keeps_data(
    keys: dict[str, Any], expected: tuple[list[int], int], changes_leader: bool
) -> None:
    cluster = running(shop(web=service("1", 4, **keys)), changes_leader=changes_leader)
    assert cluster.deploy(shop(web=service("2", 4, **keys))) == ("successful", expected[1])
    assert cluster.starts_s == {"web": expected[0]}


def test_update_waits_in_full_once_a_check_of_a_healthy_task_has_failed() -> None:
    cluster = running(shop(web=service("1", 4, **CHECKED)))
    cluster.failing_s = 5
    cluster.deploy(shop(web=service("2", 4, **CHECKED)))
    assert cluster.starts_s["web"] == SLOW[0]


def test_changed_checks_are_watched_in_full_on_each_running_task() -> None:
    cluster = running(shop(web=service("1", 3, **CHECKED)))
    checks = [{"type": "exec", "command": ["other"]}]
    assert cluster.deploy(shop(web=service("1", 3, checks=checks))) == ("successful", 30)


@pytest.mark.parametrize(
    ("keys", "starts_s"),
    [(CHECKED, [1, 2, 3]), ({}, [1, 4, 7]), ({"update": {"min_healthy": "10s"}}, [1, 12, 23])],
)
def test_waits_of_dependent_groups_overlap_unless_min_healthy_is_set(
    keys: dict[str, Any], starts_s: list[int]
) -> None:
    cluster = running(chain("1", 1, keys))
    assert cluster.deploy(chain("2", 1, keys)) == ("successful", starts_s[-1] + 10)
    assert [cluster.starts_s[name] for name in "abc"] == [[at_s] for at_s in starts_s]


@KINDS
@pytest.mark.parametrize(("count", "bad"), [(1, "a"), (1, "b"), (1, "c"), (6, "a"), (2, "c")])
@pytest.mark.parametrize("exits_s", [1, 3, 5, 8])
def test_release_that_crashes_is_rolled_back_after_replacing_one_replica(
    kind: dict[str, Any], count: int, bad: str, exits_s: int
) -> None:
    cluster = running(chain("1", count, kind), changes_leader=exits_s == 5)
    assert cluster.deploy(chain("2", count, kind, bad, exits_s))[0] == "rolled_back"
    assert len(cluster.starts_s[bad]) == 1


@KINDS
@pytest.mark.parametrize("update", [{}, {"min_healthy": "10s"}], ids=["default", "explicit"])
@pytest.mark.parametrize("exits_s", [11, 13, 15])
def test_release_that_crashes_while_other_replicas_are_replaced_is_rolled_back(
    kind: dict[str, Any], update: dict[str, str], exits_s: int
) -> None:
    cluster = running(shop(web=service("1", 2, update=update, **kind)))
    bad = service("2", 2, exits_s=exits_s, update=update, **kind)
    assert cluster.deploy(shop(web=bad))[0] == "rolled_back"


@KINDS
@pytest.mark.parametrize("others", [{}, {"db": service("1")}], ids=["alone", "among others"])
@pytest.mark.parametrize("exits_s", [0.01, 1, 1.9])
def test_first_deploy_of_a_service_that_exits_at_once_fails(
    kind: dict[str, Any], others: dict[str, Any], exits_s: float
) -> None:
    assert Timed().deploy(shop(web=service("1", exits_s=exits_s, **kind), **others))[0] == "failed"


@pytest.mark.parametrize("others", [{}, {"db": service("1", **CHECKED)}], ids=["alone", "with db"])
@pytest.mark.parametrize("exits_s", [3.5, 5, 9.5])
@pytest.mark.parametrize(
    "keys",
    [{}, {"count": 3}, {"mounts": [{"type": "volume", "source": "data", "target": "/d"}]}],
    ids=["plain", "replicas", "data"],
)
def test_first_deploy_of_an_unchecked_service_that_crashes_late_fails(
    keys: dict[str, Any], exits_s: float, others: dict[str, Any]
) -> None:
    assert Timed().deploy(shop(web=service("1", exits_s=exits_s, **keys), **others))[0] == "failed"


def test_first_deploy_starts_dependent_groups_without_waiting_for_the_watch() -> None:
    cluster = Timed()
    assert cluster.deploy(chain("1", 1, {})) == ("successful", 13)
    assert cluster.starts_s == {"a": [1], "b": [2], "c": [3]}


@pytest.mark.parametrize("command", [c.StopJob("shop"), c.DeleteJob("shop")], ids=["stop", "rm"])
def test_unchecked_service_is_watched_in_full_when_its_job_is_deployed_again(
    command: c.StopJob | c.DeleteJob,
) -> None:
    cluster = running(shop(web=service("1")))
    cluster.do(command)
    cluster.roll()
    assert cluster.deploy(shop(web=service("1", 2))) == ("successful", 11)


def test_unchecked_service_that_is_scaled_up_from_zero_and_crashes_late_fails() -> None:
    cluster = running(shop(web=service("1", 0, exits_s=5)))
    assert cluster.deploy(shop(web=service("1", 1, exits_s=5)))[0] == "failed"


@KINDS
@pytest.mark.parametrize("exits_s", [1, 8])
def test_update_that_adds_a_crashing_service_fails(kind: dict[str, Any], exits_s: int) -> None:
    cluster = running(shop(db=service("1")))
    added = service("1", exits_s=exits_s, **kind)
    assert cluster.deploy(shop(db=service("1"), web=added))[0] == "rolled_back"


def test_version_after_a_failed_first_one_is_watched_in_full() -> None:
    cluster = Timed()
    assert cluster.deploy(shop(web=service("1", exits_s=1)))[0] == "failed"
    assert cluster.deploy(shop(web=service("2", exits_s=8)))[0] == "failed"


@pytest.mark.parametrize(("has_exited", "status"), [(False, "successful"), (True, "running")])
def test_new_leader_waits_for_late_reports_before_a_deployment_succeeds(
    has_exited: bool, status: str
) -> None:
    cluster = Timed()
    cluster.submit(shop(web=service("1")))
    cluster.settle()
    cluster.now_ms += 11_000  # the election
    cluster.scheduler = Scheduler(leads_since_ms=cluster.now_ms)
    assert cluster.plan().wake_at_ms == cluster.now_ms + 5_000
    if has_exited:
        cluster.report(cluster.live("shop", "web")[0], "pending", 2, exit_code=1, reason="exited")
    cluster.now_ms += 5_000
    cluster.plan()
    assert cluster.deployment("shop").status == status
