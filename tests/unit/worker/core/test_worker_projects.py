"""Tests of how a worker treats the tasks of a job with its own `max_loss`."""

from collections.abc import Mapping
from typing import Any

import pytest

from cube.data.protection.set_plans import protection_of
from cube.data.volumes.sets import sets_on
from cube.model import commands as c
from cube.model.ids import TaskId
from cube.model.job import RESTARTS_UNLIMITED, DriverName, RestartCondition, RestartPolicy
from cube.model.launch import LeasedAttempt, RunState
from cube.model.lifecycle import Health, TaskState
from tests.fakes import worker_world
from tests.fakes.driver import FakeDriver
from tests.fakes.worker_world import NODE, World, in_world
from tests.support.builders import Machine, facts, group, job
from tests.support.volume_operations import assign_standby, record_round, volumes

DOCKER_TIMING = RestartPolicy(attempts=RESTARTS_UNLIMITED, delay_ms=100)
CRASHES = {"FAKE_RUN_FOR_MS": "50", "FAKE_EXIT_CODE": "1"}


class Guards:
    def __init__(self) -> None:
        self.terms: dict[TaskId, LeasedAttempt | None] = {}
        self.can_start = True


@pytest.fixture(autouse=True)
def guards(monkeypatch: pytest.MonkeyPatch) -> Guards:
    guards = Guards()

    class GuardedDriver(FakeDriver):
        def enforce_leases(self, _: int, attempts: Mapping[TaskId, LeasedAttempt | None]) -> None:
            guards.terms |= attempts

        def is_lease_enforced(self, task_id: TaskId, attempt: LeasedAttempt) -> bool:
            return guards.can_start and guards.terms.get(task_id) == attempt

    monkeypatch.setattr(worker_world, "FakeDriver", GuardedDriver)
    # The tests set the tasks' health, so the worker must not take over their checks.
    monkeypatch.setattr("cube.worker.worker_loop.has_rounds", lambda *_: False)
    return guards


def submit(world: World, max_loss_ms: int = 60_000, **changes: Any) -> None:
    values = {
        "env": {"FAKE_IGNORE_SIGTERM": "1"},
        "stop_timeout_ms": 60_000,
        "restart": RestartPolicy(RestartCondition.NEVER),
    }
    groups = {
        "db": group(driver=DriverName.FAKE, mounts=volumes("data"), **(values | changes)),
        "web": group(driver=DriverName.FAKE, env=CRASHES, restart=DOCKER_TIMING),
    }
    world.states.submit(job("wiki", groups, max_loss_ms=max_loss_ms))


def copy_data(machine: Machine) -> None:
    """Give the project a fresh copy on another node, without which it needs no lease."""
    for name in {"b", "c"}.difference(machine.state.node_names):
        machine.do(c.RegisterNode(facts(name)))
    for volume_set in sets_on(machine.state, NODE):
        for names in protection_of(machine.state, volume_set).standbys:
            standby = machine.state.storage.standby_of(NODE, names[0])
            if standby is None or standby.names != names:
                standby = assign_standby(machine, "a", "b", *names)
            record_round(machine, standby.id)


async def renew(world: World, seconds: int) -> None:
    """Let time pass with a leader, which grants a lease only on request."""
    for _ in range(seconds):
        await world.pass_ms(1_000)
        if world.leader:
            copy_data(world.states)
        if world.loop is not None and world.loop.wants_lease:
            world.lease()


async def start(world: World, name: str = "db") -> TaskId:
    world.states.place("wiki", name, (0, "a", ()))
    await renew(world, 2)
    return world.states.live("wiki", name)[0].id


def is_running(world: World, task: TaskId) -> bool:
    attempt = world.host.attempts.get((NODE, task))
    return attempt is not None and attempt.seen.state is RunState.RUNNING


def test_adding_and_removing_max_loss_restarts_nothing(guards: Guards) -> None:
    async def scenario(world: World) -> None:
        submit(world, 0)
        task = await start(world)
        for max_loss_ms in (60_000, 0, 60_000):
            await renew(world, 100)  # without max_loss, the node's last lease expires
            submit(world, max_loss_ms)
            await renew(world, 3)
            assert world.task(task).has_project_lease == bool(max_loss_ms)
            assert (guards.terms[task] is not None) == bool(max_loss_ms)
        assert (world.starts(task), is_running(world, task)) == (1, True)

    in_world(scenario)


def test_guard_runs_whenever_the_state_shows_the_lease(guards: Guards) -> None:
    async def scenario(world: World) -> None:
        submit(world, 0)
        task = await start(world)
        submit(world)
        for can_start in (False, True):
            guards.can_start = can_start
            await renew(world, 5)
            assert world.task(task).has_project_lease == can_start
        world.leader = False
        submit(world, 0)
        await renew(world, 5)
        assert guards.terms[task] is not None

    in_world(scenario)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_task_stops_with_its_lease_and_resumes_unless_it_is_replaced(is_replaced: bool) -> None:
    async def scenario(world: World) -> None:
        submit(world)
        task = await start(world)
        world.leader = False
        await world.pass_ms(26_900)
        assert is_running(world, task)
        await world.pass_ms(200)
        assert not is_running(world, task)
        world.states.down("a")
        await world.pass_ms(600_000)
        assert len(world.host.prepared) == 1
        if is_replaced:
            world.stop(task, "volume_failed_over")
        world.leader = True
        await renew(world, 30)
        assert world.starts(task) == (1 if is_replaced else 2)
        assert (world.task(task).state is TaskState.RUNNING) != is_replaced

    in_world(scenario)


def test_slow_restart_of_the_agent_stops_nothing() -> None:
    async def scenario(world: World) -> None:
        submit(world)
        task = await start(world)
        await world.kill_agent()
        await world.pass_ms(20_000)
        world.start_agent()
        await renew(world, 60)
        assert (world.starts(task), is_running(world, task)) == (1, True)

    in_world(scenario)


def test_ordinary_stop_gets_its_whole_timeout() -> None:
    async def scenario(world: World) -> None:
        submit(world)
        task = await start(world)
        world.stop(task)
        await renew(world, 59)
        assert is_running(world, task)

    in_world(scenario)


def test_crashing_service_is_retried_when_the_data_comes_up_but_not_at_its_crashes() -> None:
    async def scenario(world: World) -> None:
        submit(world, env=CRASHES | {"FAKE_RUN_FOR_MS": "15000"}, restart=DOCKER_TIMING)
        web = await start(world, "web")
        await renew(world, 60)  # the next restart is 40 seconds away
        before = world.starts(web)
        await start(world)
        assert world.starts(web) > before
        await renew(world, 60)
        before = world.starts(web)
        await renew(world, 30)
        assert world.starts(web) == before

    in_world(scenario)


def submit_chain(world: World, policy: RestartCondition, entry: str = "db") -> None:
    """Submit a database that is healthy once a test says so, and an `app` that needs `entry`."""
    groups = {
        "db": group(driver=DriverName.FAKE, mounts=volumes("data"), env={"FAKE_HEALTHCHECK": "1"}),
        "migrate": group(driver=DriverName.FAKE, one_shot=True, depends_on=("db",)),
        "app": group(
            driver=DriverName.FAKE,
            mounts=volumes("files"),
            depends_on=(entry,),
            restart=RestartPolicy(policy),
        ),
    }
    world.states.submit(job("wiki", groups, max_loss_ms=60_000))


@pytest.mark.parametrize("entry", ["db", "wiki/db", "migrate"])
@pytest.mark.parametrize("verdict", [Health.HEALTHY, Health.UNHEALTHY])
def test_new_task_waits_for_the_check_of_its_dependency(entry: str, verdict: Health) -> None:
    async def scenario(world: World) -> None:
        submit_chain(world, RestartCondition.NEVER, entry)
        app = await start(world, "app")
        db = await start(world)
        assert world.task(app).message == "waiting for db, on which it depends"
        world.host.set_health(NODE, db, verdict)
        await renew(world, 1)
        assert (is_running(world, app), world.task(app).message) == (True, "")

    in_world(scenario)


def test_project_resumes_in_order_although_the_state_is_out_of_date() -> None:
    async def scenario(world: World) -> None:
        submit_chain(world, RestartCondition.NEVER)
        db = await start(world)
        world.host.set_health(NODE, db, Health.HEALTHY)
        app = await start(world, "app")
        world.leader = False  # no report gets through
        await world.pass_ms(3_600_000)
        await renew(world, 5)
        assert (is_running(world, db), is_running(world, app)) == (True, False)
        world.host.set_health(NODE, db, Health.HEALTHY)
        await renew(world, 1)
        assert is_running(world, app)

    in_world(scenario)


@pytest.mark.parametrize(("policy", "wait_s"), [("always", 0), ("on-failure", 60), ("never", 600)])
def test_task_starts_at_last_without_its_dependency(policy: str, wait_s: int) -> None:
    async def scenario(world: World) -> None:
        submit_chain(world, RestartCondition(policy))
        app = await start(world, "app")
        await renew(world, wait_s - 3)
        assert is_running(world, app) == (not wait_s)
        await renew(world, 3)
        assert is_running(world, app)

    in_world(scenario)
