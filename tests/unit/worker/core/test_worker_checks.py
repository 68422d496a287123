"""Tests for how health checks determine a task's health and trigger restarts."""

import pytest

from cube.model.job import (
    CheckSpec,
    CheckType,
    OnCheckFailure,
    PortSpec,
)
from cube.model.lifecycle import Health, TaskState
from tests.fakes.worker_world import PORTS, World, in_world, tcp_check
from tests.support.virtual_time import VirtualClock

S = TaskState


def test_new_task_becomes_healthy_quickly_regardless_of_check_interval() -> None:
    async def scenario(world: World) -> None:
        world.prober.bad.add(20_001)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(tcp_check(),))
        task = await world.until_state(id_, S.RUNNING)
        assert task.health is Health.UNKNOWN
        await world.pass_ms(3000)
        world.prober.bad.clear()
        await world.until(lambda: world.task(id_).health is Health.HEALTHY, 600)
        assert set(world.prober.asked) == {("host-a", 20_001)}

    in_world(scenario)


def test_task_is_restarted_after_enough_consecutive_check_failures() -> None:
    async def scenario(world: World) -> None:
        check = tcp_check(interval_ms=5000, start_period_ms=20_000, unhealthy_after=3)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(check,))
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        at_ms = VirtualClock().monotonic_ms()
        world.prober.bad.add(20_001)
        task = await world.until_state(id_, S.PENDING)
        assert 10_000 <= VirtualClock().monotonic_ms() - at_ms <= 15_100
        assert (task.attempt, task.reason) == (2, "unhealthy")
        assert task.message.startswith("check c: tcp :80 → refused")
        world.prober.bad.clear()
        await world.until_state(id_, S.RUNNING, attempt=2)
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        assert world.starts(id_) == 2

    in_world(scenario)


def test_task_that_never_responds_gets_its_full_start_period() -> None:
    async def scenario(world: World) -> None:
        world.prober.bad.add(20_001)
        check = tcp_check(interval_ms=1000, start_period_ms=30_000, unhealthy_after=3)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(check,))
        await world.until_state(id_, S.PENDING)
        assert 32_000 <= VirtualClock().monotonic_ms() <= 32_200

    in_world(scenario)


def test_failing_check_with_ignore_policy_does_not_restart_the_task() -> None:
    async def scenario(world: World) -> None:
        world.prober.bad.add(20_001)
        check = tcp_check(interval_ms=1000, on_failure=OnCheckFailure.IGNORE)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(check,))
        await world.until(lambda: world.task(id_).health is Health.UNHEALTHY)
        assert world.task(id_).message == "check c: tcp :80 → refused"
        await world.pass_ms(60_000)
        assert world.starts(id_) == 1
        world.prober.bad.clear()
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        assert world.task(id_).message == ""

    in_world(scenario)


def test_hanging_check_does_not_delay_other_checks_of_the_same_task() -> None:
    async def scenario(world: World) -> None:
        ports = {f"p{n}": PortSpec(80 + n) for n in range(8)}
        hanging = tuple(
            CheckSpec(f"h{n}", CheckType.TCP, port=f"p{n}", timeout_ms=60_000) for n in range(7)
        )
        good = CheckSpec("good", CheckType.TCP, port="p7", interval_ms=1000)
        world.prober.hangs |= {20_000 + n for n in range(7)}
        world.run(
            host_ports=tuple(20_000 + n for n in range(8)), ports=ports, checks=(*hanging, good)
        )
        await world.pass_ms(20_500)
        assert world.prober.asked.count(("host-a", 20_007)) >= 20
        assert world.prober.asked.count(("host-a", 20_000)) == 1

    in_world(scenario)


def test_exec_check_does_not_fail_the_task_while_the_engine_is_down() -> None:
    async def scenario(world: World) -> None:
        check = CheckSpec("x", CheckType.EXEC, command=("say", "no", "0"), interval_ms=1000)
        [id_] = world.run(checks=(check,))
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        world.host.engine_down = True
        await world.pass_ms(60_000)
        assert world.task(id_).health is Health.HEALTHY
        world.host.engine_down = False
        await world.pass_ms(5000)
        assert (world.task(id_).health, world.starts(id_)) == (Health.HEALTHY, 1)

    in_world(scenario)


def test_output_of_failing_exec_check_appears_in_the_task_message() -> None:
    async def scenario(world: World) -> None:
        check = CheckSpec(
            "x",
            CheckType.EXEC,
            command=("say", "disk full", "2"),
            interval_ms=1000,
            on_failure=OnCheckFailure.IGNORE,
        )
        [id_] = world.run(checks=(check,))
        await world.until(lambda: world.task(id_).health is Health.UNHEALTHY)
        assert world.task(id_).message == "check x: exit code 2: disk full"

    in_world(scenario)


def test_reason_for_a_failing_first_check_is_reported_before_task_becomes_unhealthy() -> None:
    async def scenario(world: World) -> None:
        world.prober.bad.add(20_001)
        check = tcp_check(interval_ms=5000, unhealthy_after=3)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(check,))
        await world.until(lambda: world.task(id_).message == "check c: tcp :80 → refused")
        assert (world.task(id_).health, world.task(id_).reason) == (
            Health.UNKNOWN,
            "check_failing",
        )
        world.prober.bad.clear()
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        assert world.task(id_).message == ""

    in_world(scenario)


@pytest.mark.parametrize(("uptime_ms", "reason"), [(0, "check_failing"), (60_000, "")])
def test_single_check_failure_of_a_healthy_task_is_reported_only_soon_after_its_start(
    uptime_ms: int, reason: str
) -> None:
    async def scenario(world: World) -> None:
        check = tcp_check(interval_ms=5000, unhealthy_after=3)
        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(check,))
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        await world.pass_ms(uptime_ms)
        world.prober.bad.add(20_001)
        await world.pass_ms(6000)
        assert (world.task(id_).health, world.task(id_).reason) == (Health.HEALTHY, reason)
        world.prober.bad.clear()
        await world.pass_ms(6000)
        assert (world.task(id_).reason, world.task(id_).message) == ("", "")

    in_world(scenario)
