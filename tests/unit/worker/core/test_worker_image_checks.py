"""Tests for an image's own HEALTHCHECK, and for image digests that are no longer available."""

from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.job import CheckSpec, JobType
from cube.model.lifecycle import Health, TaskState
from tests.fakes.worker_world import NODE, PORTS, World, in_world, tcp_check
from tests.support.volume_operations import assign_standby, protect, volumes

S = TaskState
CHECKED: dict[str, Any] = {"env": {"FAKE_HEALTHCHECK": "1"}}


def test_task_without_checks_takes_its_health_from_the_image_healthcheck() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(**CHECKED)
        task = await world.until_state(id_, S.RUNNING)
        assert (task.health, task.serving) == (Health.UNKNOWN, False)
        world.host.set_health(NODE, id_, Health.UNKNOWN, "false → exit code 1")
        await world.until(
            lambda: world.task(id_).message == "check HEALTHCHECK: false → exit code 1"
        )
        world.host.set_health(NODE, id_, Health.HEALTHY)
        await world.until(lambda: world.task(id_).serving)
        assert world.task(id_).message == ""
        # A restarted engine resets the health status, but the task keeps serving.
        for is_new_agent in (False, True):
            if is_new_agent:
                await world.kill_agent()
            world.host.set_health(NODE, id_, Health.UNKNOWN)
            if is_new_agent:
                world.start_agent()
            await world.pass_ms(120_000)
            assert world.task(id_).serving
        assert all(one.health is not Health.NONE for one in world.reports if one.state is S.RUNNING)
        assert world.starts(id_) == 1
        assert world.skipped == []

    in_world(scenario)


def test_failed_image_healthcheck_marks_task_unhealthy_without_restart() -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(**CHECKED)
        await world.until_state(id_, S.RUNNING)
        world.host.set_health(NODE, id_, Health.UNHEALTHY, "false → exit code 1")
        await world.until(lambda: world.task(id_).health is Health.UNHEALTHY)
        await world.pass_ms(120_000)
        assert world.starts(id_) == 1
        await world.restart_agent()
        world.host.set_health(NODE, id_, Health.HEALTHY)
        await world.until(lambda: world.task(id_).serving)

    in_world(scenario)


@pytest.mark.parametrize(
    ("by_engine", "exit_code", "expected"),
    [
        (Health.UNKNOWN, "0", Health.HEALTHY),
        (Health.UNHEALTHY, "0", Health.HEALTHY),
        (Health.HEALTHY, "1", Health.UNHEALTHY),
    ],
)
def test_agent_runs_image_healthcheck_once_rounds_can_starve_it(
    by_engine: Health, exit_code: str, expected: Health
) -> None:
    async def scenario(world: World) -> None:
        env = CHECKED["env"] | {"FAKE_EXEC_EXIT_CODE": exit_code}
        [id_] = world.run(env=env, mounts=volumes("data"))
        await world.until_state(id_, S.RUNNING)
        world.host.set_health(NODE, id_, by_engine)
        await world.pass_ms(120_000)
        assert world.task(id_).health is by_engine
        protect(world.states, world.task(id_).job)
        assign_standby(world.states, "a", "b")
        for _ in range(2):
            await world.pass_ms(120_000)
            assert (world.task(id_).health, world.starts(id_)) == (expected, 1)
            await world.restart_agent()

    in_world(scenario)


@pytest.mark.parametrize("group", [{"one_shot": True}, {"type": JobType.BATCH}])
def test_image_healthcheck_is_ignored_for_batch_and_one_shot_tasks(group: dict[str, Any]) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(**CHECKED, **group)
        await world.until_state(id_, S.RUNNING)
        world.host.set_health(NODE, id_, Health.UNHEALTHY, "false → exit code 1")
        await world.pass_ms(120_000)
        assert (world.task(id_).health, world.starts(id_)) == (Health.NONE, 1)

    in_world(scenario)


def test_checks_in_the_job_spec_override_the_image_healthcheck_even_after_an_in_place_update() -> (
    None
):
    async def scenario(world: World) -> None:
        def check(*checks: CheckSpec) -> None:
            spec = world.states.state.jobs[world.task(id_).job_id].spec
            group = msgspec.structs.replace(spec.groups["g"], checks=checks)
            world.states.submit(msgspec.structs.replace(spec, groups={"g": group}))
            version = world.task(id_).version + 1
            world.states.do(c.ApplyPlan(1, "", updates=((id_, version),)))
            assert world.task(id_).version == version

        [id_] = world.run(host_ports=(20_001,), ports=PORTS, checks=(tcp_check(),), **CHECKED)
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        world.host.set_health(NODE, id_, Health.UNHEALTHY, "false → exit code 1")
        await world.pass_ms(120_000)
        assert (world.task(id_).health, world.starts(id_)) == (Health.HEALTHY, 1)
        world.host.set_health(NODE, id_, Health.UNKNOWN)
        check()
        await world.until(lambda: world.task(id_).health is Health.UNKNOWN)
        world.host.set_health(NODE, id_, Health.HEALTHY)
        await world.until(lambda: world.task(id_).health is Health.HEALTHY)
        world.prober.bad.add(20_001)
        check(tcp_check())
        await world.until_state(id_, S.PENDING)

    in_world(scenario)


def test_task_does_not_run_the_tag_when_its_pinned_digest_is_unavailable() -> None:
    first, second = ("sha256:" + 64 * digit for digit in "12")

    async def scenario(world: World) -> None:
        world.host.digests["app"] = first
        [id_] = world.run(image="app")
        assert (await world.until_state(id_, S.RUNNING)).image_digest == first
        world.host.digests["app"] = second
        world.host.end(NODE, id_, 1, 0)
        assert (await world.until_state(id_, S.RUNNING, attempt=2)).image_digest == first
        world.host.gone.add(first)
        world.host.end(NODE, id_, 1, 0)
        await world.until(lambda: world.task(id_).reason == "image_missing")
        assert world.host.attempts[NODE, id_].launch.image_digest == first

    in_world(scenario)


@pytest.mark.parametrize(("is_needed", "port"), [(True, 80), (False, 0)])
def test_task_reports_the_port_of_its_image_only_for_a_site(is_needed: bool, port: int) -> None:
    async def scenario(world: World) -> None:
        [id_] = world.run(env={"FAKE_IMAGE_PORT": "80"}, ingress_image_port=is_needed)
        assert (await world.until_state(id_, S.RUNNING)).image_port == port
        await world.restart_agent()
        await world.pass_ms(120_000)
        assert world.task(id_).image_port == port

    in_world(scenario)
