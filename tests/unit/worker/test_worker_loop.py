"""Tests for how the worker's event loop handles results, failures and overload."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.ids import NodeId
from cube.model.job import CheckSpec, CheckType, MountSpec, MountType, PortSpec, SecretRef
from cube.model.launch import PAUSED, DriverInfo, Launch, LogChunk, RunState
from cube.model.lifecycle import TaskState
from cube.model.outcome import Done
from cube.model.resources import Resources
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.stored_values import StoredKind
from cube.worker import worker_loop
from cube.worker.core import inputs as i
from cube.worker.core.inputs import ProbeResult
from cube.worker.core.instructions import Probe
from cube.worker.driver_facts import DriverFacts
from cube.worker.local_tasks import DriverTasks
from tests.fakes.driver import FakeDriver
from tests.fakes.worker_world import NODE, World
from tests.support import builders
from tests.support.virtual_time import VirtualClock, run_virtual
from tests.support.volume_operations import advance, start, volumes
from tests.support.worker.loop import in_world, make_driver
from tests.support.worker.machine import make_task

S = TaskState


def test_unexpected_driver_exception_crashes_the_worker_loop() -> None:
    async def scenario(world: World) -> None:
        async def broken(self: FakeDriver, launch: Launch) -> None:
            raise ZeroDivisionError("a bug")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FakeDriver, "prepare", broken)
            world.run()
            with pytest.raises(ExceptionGroup) as failure:
                await world.pass_ms(100)
            assert failure.group_contains(ZeroDivisionError)
            world.forget_agent()

    in_world(scenario)


def test_task_starts_are_queued_at_the_driver_limit_without_blocking_task_stops() -> None:
    async def scenario(world: World) -> None:
        [old] = world.run("old")
        await world.until_state(old, S.RUNNING)
        ids = world.run(
            count=20, resources=Resources(1, 1, 0), env={"FAKE_START_BLOCK_MS": "10000"}
        )
        await world.pass_ms(9_000)
        world.stop(old)
        await world.until_state(old, S.COMPLETED)
        assert VirtualClock().monotonic_ms() < 10_000
        await world.pass_ms(2_000)
        assert sum(world.starts(id_) for id_ in ids) == 8
        await world.until(lambda: all(world.task(id_).state is S.RUNNING for id_ in ids))
        assert VirtualClock().monotonic_ms() < 31_000

    in_world(scenario)


def test_excess_driver_notifications_are_dropped_and_resync_detects_the_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(worker_loop, "HINTS_MAX", 0)

    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        world.host.end(NODE, id_, 1, 0)
        await world.until_state(id_, S.RUNNING, attempt=2)
        assert VirtualClock().monotonic_ms() > 50_000

    in_world(scenario)


def test_error_while_checking_a_port_is_treated_as_port_in_use() -> None:
    async def scenario(world: World) -> None:
        world.ports.error = OSError("no such address")
        [id_] = world.run(host_ports=(20_001,), ports={"http": PortSpec(80)})
        task = await world.until_state(id_, S.REJECTED)
        assert (task.reason, "no such address" in task.message) == ("port_taken", True)

    in_world(scenario)


def test_task_starts_even_if_the_agent_lacks_permission_to_bind_its_port() -> None:
    async def scenario(world: World) -> None:
        world.ports.error = PermissionError("below 1024")
        [id_] = world.run(host_ports=(20_001,), ports={"http": PortSpec(80)})
        await world.until_state(id_, S.RUNNING)

    in_world(scenario)


def test_worker_passes_every_health_check_result_to_its_on_checked_callback() -> None:
    async def scenario(world: World) -> None:
        results: list[tuple[str, bool | None]] = []
        assert world.loop is not None
        world.loop.on_checked = lambda probe, result, _ms: results.append(
            (probe.check.name, result.is_healthy)
        )
        check = CheckSpec("up", CheckType.TCP, port="http")
        world.run(host_ports=(20_001,), ports={"http": PortSpec(80)}, checks=(check,))
        await world.until(lambda: len(results) == 2)
        assert set(results) == {("up", True)}

    in_world(scenario)


@pytest.mark.parametrize(
    ("is_backing_up", "is_paused", "expected"),
    [(True, True, None), (True, False, False), (False, True, False)],
)
def test_failed_check_counts_neither_way_only_while_a_backup_freezes_the_task(
    is_backing_up: bool, is_paused: bool, expected: bool | None
) -> None:
    async def scenario(world: World) -> None:
        results: list[bool | None] = []
        check = CheckSpec("up", CheckType.EXEC, command=("hang",))
        [id_] = world.run(mounts=volumes("data"), checks=(check,))
        await world.until_state(id_, S.RUNNING)
        assert world.loop is not None
        world.loop.on_checked = lambda _probe, result, _ms: results.append(result.is_healthy)
        attempt = world.host.attempts[NODE, id_]
        attempt.seen = msgspec.structs.replace(attempt.seen, reason=PAUSED if is_paused else "")
        if is_backing_up:
            node = world.states.state.nodes[NODE].name
            assert start(world.states, "backup", node, node) == Done()
        await world.until(lambda: len(results) == 2)
        assert results == [expected, expected]

    in_world(scenario)


def test_hold_is_signalled_once_the_task_has_stopped_and_a_failed_move_restarts_it() -> None:
    async def scenario(world: World) -> None:
        world.states.do(c.RegisterNode(builders.facts("target")))
        [id_] = world.run(mounts=volumes("data"), env={"FAKE_IGNORE_SIGTERM": "1"})
        await world.until_state(id_, S.RUNNING)
        assert world.loop is not None
        start(world.states, "move", world.states.state.nodes[NODE].name, "target")
        advance(world.states, "holding")
        world.states.wake()
        await asyncio.wait_for(world.loop.wait_until_held("first1"), 60)
        assert world.host.attempts[NODE, id_].seen.state is RunState.EXITED
        await world.pass_ms(120_000)
        assert (world.starts(id_), world.task(id_).reason) == (1, "volume_held")
        world.states.do(c.SetEligibility(NodeId("id-target"), False))
        advance(world.states, "done")
        world.states.wake()
        await world.until_state(id_, S.RUNNING, attempt=2)

    in_world(scenario)


def test_idle_worker_wakes_only_to_resync() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        assert world.loop is not None
        world.loop.recent.clear()
        await world.pass_ms(600_000)
        assert len(world.loop.recent) <= 10 * 3, "a resync a minute: an alarm and an answer"

    in_world(scenario)


def test_unrelated_state_changes_do_not_wake_the_worker() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        await world.until_state(id_, S.RUNNING)
        assert world.loop is not None
        world.loop.recent.clear()
        for _ in range(50):
            world.states.submit(builders.job(f"other{world.states.state.index}"))
            world.states.wake()
            await world.pass_ms(10)
        assert len(world.loop.recent) <= 2

    in_world(scenario)


def test_worker_receives_states_in_order_and_ends_with_the_newest() -> None:
    async def scenario(world: World) -> None:
        await world.pass_ms(100)
        assert world.loop is not None
        world.loop.recent.clear()
        for number in range(5):
            world.run(f"job{number}")
            await asyncio.sleep(0)
        await world.pass_ms(10)
        assignments = [
            x for _, inputs in world.loop.recent for x in inputs if isinstance(x, i.Assignments)
        ]
        assert [len(wanted.tasks) for wanted in assignments][-1] == 5
        assert all(a.index < b.index for a, b in itertools.pairwise(assignments))

    in_world(scenario)


def test_cancelling_the_worker_closes_drivers_but_leaves_tasks_running() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run()
        [slow] = world.run("slow", env={"FAKE_PREPARE_BLOCK_MS": "60000"})
        await world.until_state(id_, S.RUNNING)
        await world.until_state(slow, S.PREPARING)
        listeners = world.host.listeners
        assert listeners
        await world.kill_agent()
        assert not listeners
        assert world.host.attempts[NODE, id_].seen.state is RunState.RUNNING

    in_world(scenario)


# Driver status, logs, secrets and applications


class Facts(FakeDriver):
    info = DriverInfo("fake", True)

    async def fingerprint(self) -> DriverInfo:
        return self.info


def test_driver_status_is_reported_initially_and_then_only_on_change() -> None:
    async def main() -> None:
        driver = make_driver(Facts)
        assert isinstance(driver, Facts)
        reported: list[dict[str, DriverInfo]] = []

        async def on_change(infos: dict[str, DriverInfo]) -> None:
            reported.append(infos)

        running = asyncio.get_running_loop().create_task(
            DriverFacts({"fake": driver}).run(on_change)
        )
        await asyncio.sleep(100)
        assert reported == [{"fake": DriverInfo("fake", True)}]
        driver.info = DriverInfo("fake", False, "gone")
        await asyncio.sleep(11)
        assert reported[1:] == [{"fake": DriverInfo("fake", False, "gone")}]
        running.cancel()

    run_virtual(main())


async def test_logs_are_read_from_the_driver_of_the_task_and_fail_if_that_driver_is_missing() -> (
    None
):
    class Talker(FakeDriver):
        async def logs(self, task_id: str, **_: Any) -> AsyncIterator[LogChunk]:
            yield LogChunk("stdout", f"{task_id} says".encode())

    logs = DriverTasks({"fake": make_driver(Talker)}, VirtualClock())
    options: dict[str, Any] = {"streams": ("stdout",), "tail": None, "since_ms": 0, "follow": False}
    chunks = [chunk async for chunk in logs.logs(make_task(), **options)]
    assert [chunk.data for chunk in chunks] == [b"task-1 says"]
    with pytest.raises(DriverFailed) as failure:
        logs.logs(make_task(driver="docker"), **options)
    assert failure.value.code == "no_driver"


def secret(world: World, value: bytes) -> None:
    data, fingerprint = world.values.seal("db", value)
    world.states.do(c.StoreVersion(StoredKind.SECRET, "db", data, len(value), fingerprint))


def test_secret_values_reach_only_the_driver(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(world: World) -> None:
        secret(world, b"canary")
        mounts = (MountSpec(MountType.SECRET, "db", "db", True, 0, 0o400),)
        [task_id] = world.run(env={"P": SecretRef("db")}, mounts=mounts)
        await world.until_state(task_id, S.RUNNING)
        launch = world.host.attempts[NODE, task_id].launch
        assert (launch.env["P"], launch.files[0].data) == ("canary", b"canary")
        assert "P" not in world.host.prepared[-1].env, "who pulls the image needs none"
        # The task gets the new version of the secret only through a rollout.
        secret(world, b"newer")
        world.host.end(NODE, task_id, 1, VirtualClock().now_ms())
        await world.until_state(task_id, S.RUNNING, attempt=2)
        assert world.host.attempts[NODE, task_id].launch.env["P"] == "canary"
        assert world.loop is not None
        dumped = repr((world.loop.recent, world.worker.tasks, world.states.state.tasks))
        assert "canary" not in dumped + caplog.text

    caplog.set_level("DEBUG")
    in_world(scenario)


def test_unusable_secret_fails_the_task_with_advice() -> None:
    async def scenario(world: World) -> None:
        secret(world, b"canary\xff")
        [task_id] = world.run(env={"P": SecretRef("db")})
        await world.until(lambda: world.task(task_id).ended)
        task = world.task(task_id)
        assert (task.reason, task.message) == (
            "secret_not_text",
            "env P: secret db is not text; mount it as a file instead; gave up after 3 restarts in 10m",
        )  # fmt: skip

    in_world(scenario)


@pytest.mark.parametrize(
    ("value", "printed"),
    [
        ("Zq7!", "login failed for app/Zq7!"),
        ("Zq-first-line\nZq-2", "got Zq-2 and Zq-first-line"),
        ("Zq-cut-by-the-limit", "." * 197 + "Zq-cut-by-the-limit"),
        ("postgres://app:Zq-password@db", "wrong: Zq-password"),
    ],
)
def test_secrets_are_redacted_from_check_output_in_the_state(value: str, printed: str) -> None:
    async def scenario(world: World) -> None:
        data, fingerprint = world.values.seal("db", value.encode())
        world.states.do(c.StoreVersion(StoredKind.SECRET, "db", data, len(value), fingerprint))
        check = CheckSpec("up", CheckType.EXEC, command=("say", " " * 100 + printed, "1"))
        [id_] = world.run(env={"PASSWORD": SecretRef("db")}, checks=(check,))
        await world.until(lambda: "exit code 1" in world.task(id_).message)
        output = world.task(id_).message.partition("exit code 1")[2]
        assert "(hidden)" in output and "Zq" not in output

    in_world(scenario)


def test_hanging_checks_of_one_application_do_not_use_up_the_exec_capacity_of_other_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        hanging: list[str] = []

        async def run_check(probe: Probe, *_: object) -> ProbeResult:
            if probe.check.command == ("hang",):
                hanging.append(probe.task_id)
                await asyncio.Event().wait()
            return ProbeResult(probe.token, False, "was checked")

        monkeypatch.setattr("cube.worker.worker_loop.run_check", run_check)
        world.states.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop", "job=shop-2")))
        checks = tuple(CheckSpec(f"c{n}", CheckType.EXEC, command=("hang",)) for n in range(16))
        for task_id in (*world.run("shop", checks=checks), *world.run("shop-2", checks=checks)):
            await world.until_state(task_id, TaskState.RUNNING)
        [other] = world.run("bank", checks=(CheckSpec("up", CheckType.EXEC, command=("true",)),))
        await world.until(lambda: "was checked" in world.task(other).message)
        assert len(hanging) == 16

    in_world(scenario)


def test_application_runs_a_limited_number_of_http_checks_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        endless: list[str] = []

        async def run_check(probe: Probe, *_: object) -> ProbeResult:
            if probe.check.path == "/endless":
                endless.append(probe.task_id)
                await asyncio.Event().wait()
            return ProbeResult(probe.token, False, "was checked")

        monkeypatch.setattr("cube.worker.worker_loop.run_check", run_check)
        jobs = ("shop", "shop-2", "shop-3")
        world.states.do(ChangeApp("shop", AppAction.ASSIGN, tuple(f"job={job}" for job in jobs)))
        ports = {"http": PortSpec(target=80)}
        check = CheckSpec("up", CheckType.HTTP, port="http", path="/")
        checks = tuple(
            CheckSpec(f"c{n}", CheckType.HTTP, port="http", path="/endless") for n in range(16)
        )
        for port, job in enumerate(jobs, 20_001):
            [task_id] = world.run(job, checks=checks, ports=ports, host_ports=(port,))
            await world.until_state(task_id, TaskState.RUNNING)
        [other] = world.run("bank", checks=(check,), ports=ports, host_ports=(20_000,))
        await world.until(lambda: "was checked" in world.task(other).message)
        assert len(endless) == 32

    in_world(scenario)


@pytest.mark.parametrize("is_granted", [False, True])
def test_driver_is_told_the_registry_and_volume_permissions_of_a_task(is_granted: bool) -> None:
    async def scenario(world: World) -> None:
        world.states.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        if is_granted:
            world.states.do(ChangeApp("shop", AppAction.GRANT, ("registry=local",)))
        [own] = world.run("shop", mounts=(MountSpec(MountType.VOLUME, "/d", "shop_db"),))
        [other] = world.run("bank")
        for task_id in (own, other):
            await world.until_state(task_id, TaskState.RUNNING)
        started = [attempt.launch for attempt in world.host.attempts.values()]
        for launches in (world.host.prepared, started):
            assert {o.job: (o.app, o.must_prove_access, o.volume_claims) for o in launches} == {
                "shop": ("shop", not is_granted, {"shop_db": "shop"}),
                "bank": ("", False, {}),
            }

    in_world(scenario)


def test_driver_is_told_the_former_owner_of_a_volume_whose_ownership_was_released() -> None:
    async def scenario(world: World) -> None:
        world.states.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        world.run("shop", mounts=(MountSpec(MountType.VOLUME, "/d", "shop_db"),))
        world.states.do(ChangeApp("shop", AppAction.RELEASE, ("volume=shop_db",)))
        await world.until(lambda: world.host.prepared)
        assert world.host.prepared[0].volume_claims == {"shop_db": "shop"}

    in_world(scenario)
