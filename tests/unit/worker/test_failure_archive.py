"""Tests for which attempts the worker archives, and for the archive's files."""

import asyncio
import stat
from pathlib import Path

import pytest

from cube.model import commands as c
from cube.model.diagnostics.failures import Failure
from cube.model.errors import Unavailable
from cube.model.ids import TaskId
from cube.model.job import JobType
from cube.model.launch import LogChunk
from cube.model.lifecycle import TaskState
from cube.worker.adapters.failure_files import FailureFiles
from tests.fakes.failures import failure
from tests.fakes.worker_world import NODE, PORTS, World, in_world, tcp_check
from tests.support.virtual_time import VirtualClock

DAY_MS = 86_400_000


async def crash(world: World, task_id: TaskId, attempt: int) -> None:
    await world.until_state(task_id, TaskState.RUNNING, attempt)
    now_ms = VirtualClock().now_ms()
    world.host.write(NODE, task_id, "stderr", f"boom {attempt}\n", now_ms)
    world.host.end(NODE, task_id, 3, now_ms)
    await world.until(lambda: world.task(task_id).attempt > attempt)


def kept(world: World) -> list[tuple[int, str, bytes]]:
    return [
        (one.attempt, one.message, b"".join(chunk.data for chunk in output))
        for one, output in world.failures.kept.items()
    ]


def test_each_crash_is_kept_with_its_own_output_until_it_expires() -> None:
    async def scenario(world: World) -> None:
        [task_id] = world.run()
        await crash(world, task_id, 1)
        await crash(world, task_id, 2)
        world.stop(task_id)
        await world.until(lambda: world.task(task_id).released)
        world.reap(task_id)
        await world.kill_agent()
        await world.pass_ms(7 * DAY_MS - 600_000)
        world.start_agent()
        await world.pass_ms(60_000)
        message = "exited with code 3"
        assert kept(world) == [(1, message, b"boom 1\n"), (2, message, b"boom 2\n")]
        await world.pass_ms(660_000)
        assert kept(world) == []

    in_world(scenario)


def test_requested_restarts_stops_and_completions_are_not_kept() -> None:
    async def scenario(world: World) -> None:
        [web] = world.run()
        [batch] = world.run("sum", type=JobType.BATCH, env={"FAKE_RUN_FOR_MS": "100"})
        await world.until_state(web, TaskState.RUNNING)
        world.states.do(c.RestartTask(web))
        await world.until_state(web, TaskState.RUNNING, 2)
        world.stop(web)
        await world.until(lambda: world.task(web).released and world.task(batch).released)
        assert kept(world) == []

    in_world(scenario)


def test_task_that_is_stopped_while_its_check_fails_is_kept() -> None:
    async def scenario(world: World) -> None:
        world.prober.bad.add(20_000)
        [task_id] = world.run(
            ports=PORTS, host_ports=(20_000,), checks=(tcp_check(),), env={"FAKE_STDERR": "no db\n"}
        )
        await world.until(lambda: "refused" in world.task(task_id).message)
        world.stop(task_id, "update")
        await world.until(lambda: world.task(task_id).released)
        assert kept(world) == [(1, "check c: tcp :80 → refused", b"no db\n")]

    in_world(scenario)


def test_failed_one_off_command_is_not_kept() -> None:
    async def scenario(world: World) -> None:
        world.run()
        task_id = TaskId("00000000000000aa")
        world.states.do(c.StartOneOff(job="web", group="g", slot=0, node_id=NODE, task_id=task_id))
        await world.until_state(task_id, TaskState.RUNNING)
        world.host.end(NODE, task_id, 3, VirtualClock().now_ms())
        await world.until(lambda: world.task(task_id).released)
        assert kept(world) == []

    in_world(scenario)


def test_failure_is_listed_as_soon_as_the_state_shows_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        save = world.failures.save

        async def slowly(one: Failure, output: list[LogChunk]) -> None:
            await asyncio.sleep(0.5)
            await save(one, output)

        monkeypatch.setattr(world.failures, "save", slowly)
        [task_id] = world.run()
        await crash(world, task_id, 1)
        assert len(await world.archive.of_job(world.task(task_id).job_id)) == 1

    in_world(scenario)


def test_crash_that_was_reported_but_not_saved_is_kept_by_the_next_agent() -> None:
    async def scenario(world: World) -> None:
        [task_id] = world.run()
        world.failures.is_full = True
        await crash(world, task_id, 1)
        await world.kill_agent()
        assert kept(world) == []
        world.failures.is_full = False
        for _ in range(2):
            await world.restart_agent()
            await world.pass_ms(100)
        assert kept(world) == [(1, "exited with code 3", b"boom 1\n")]

    in_world(scenario)


def test_failures_are_deleted_with_their_job_but_not_because_of_a_stale_state() -> None:
    async def scenario(world: World) -> None:
        [task_id] = world.run()
        await crash(world, task_id, 1)
        world.caught_up = False
        world.states.do(c.DeleteJob("web"))
        await world.pass_ms(120_000)
        assert len(kept(world)) == 1
        world.caught_up = True
        await world.pass_ms(61_000)
        assert kept(world) == []

    in_world(scenario)


def test_task_restarts_although_the_disk_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(_failure: Failure, _output: object) -> None:
        await asyncio.Event().wait()

    async def scenario(world: World) -> None:
        monkeypatch.setattr(world.failures, "save", hang)
        [task_id] = world.run()
        await crash(world, task_id, 1)
        await world.until_state(task_id, TaskState.RUNNING, 2)

    in_world(scenario)


async def test_files_are_private_and_damaged_ones_are_discarded(tmp_path: Path) -> None:
    one, output = failure(message="two\nlines"), [LogChunk("stderr", b"\xff\n", 5)]
    assert await FailureFiles(tmp_path).load() == []
    await FailureFiles(tmp_path).save(one, output)
    (path,) = (tmp_path / "failures").iterdir()
    assert [stat.S_IMODE(p.stat().st_mode) for p in (path.parent, path)] == [0o700, 0o600]
    path.with_suffix(".new").write_bytes(path.read_bytes())
    path.with_name("damaged").write_bytes(b"\xff{")

    files = FailureFiles(tmp_path)
    assert (await files.load(), await files.output(one)) == ([one], output)
    path.write_bytes(path.read_bytes()[:-2])
    assert b"damaged" in (await files.output(one))[0].data
    await files.delete([one])
    assert (await files.output(one), list(path.parent.iterdir())) == ([], [])


async def test_unwritable_directory_raises_unavailable(tmp_path: Path) -> None:
    (tmp_path / "failures").touch()
    with pytest.raises(Unavailable):
        await FailureFiles(tmp_path).save(failure(), [])
