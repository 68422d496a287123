"""Tests for a Docker engine that hangs, dies, restarts or is absent.

The tests use their own private engine.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cube.drivers.docker.driver import DockerDriver, DockerSettings
from cube.drivers.docker.engine.engine import Engine
from cube.host.system_clock import SystemClock
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId
from cube.model.launch import Launch, Observation, RunState
from cube.ports.images import ImageStore
from cube.volumes.adapters.toolbox import Toolbox
from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
from tests.contract.docker_rig import TRAP_SIGTERM, WAIT_FOREVER, DockerRig, run, shell
from tests.contract.driver_cases import (
    BOTH_STREAMS,
    new_task_id,
    read,
    until,
    wait_for_output,
)
from tests.contract.private_engine import PrivateEngine, private_engine

# Short timeouts detect a hang quickly. A healthy engine responds within milliseconds.
CALL_MS, PING_MS = 3_000, 500
BOUND_S = 30.0  # time limit for calls that must not hang, even on a loaded machine


@pytest.fixture(scope="module")
def engine() -> Iterator[PrivateEngine]:
    with private_engine() as engine:
        yield engine


@pytest.fixture
async def rig(engine: PrivateEngine) -> AsyncIterator[DockerRig]:
    settings = DockerSettings(
        host=engine.host, call_timeout_ms=CALL_MS, ping_timeout_ms=PING_MS, pool_size=4
    )
    rig = DockerRig(engine.host, settings)
    await rig.open()
    yield rig
    await rig.close()


async def until_healthy(rig: DockerRig) -> None:
    async def is_healthy() -> bool:
        return (await rig.driver.fingerprint()).healthy

    await until(is_healthy, rig.patience_s)


async def wait_for_report(rig: DockerRig, launch: Launch, state: RunState) -> Observation:
    def reported() -> list[Observation]:
        return [c for c in rig.changes if c.task_id == launch.task_id and c.state is state]

    async def was_reported() -> bool:
        return bool(reported())

    await until(was_reported, rig.patience_s)
    return reported()[-1]


async def assert_down(call: object) -> None:
    with pytest.raises(DriverFailed) as failed:
        await call  # type: ignore[misc]
    assert (failed.value.code, failed.value.transient) == ("engine_down", True)


@pytest.mark.docker
@pytest.mark.root
class TestEngineFaults:
    async def test_driver_calls_fail_instead_of_blocking_when_engine_hangs(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        launch = rig.launch(new_task_id())
        before = await run(rig, launch)
        with engine.hung():
            async with asyncio.timeout(BOUND_S):
                info = await rig.driver.fingerprint()
                assert not info.healthy
                assert "not responding" in info.reason
                assert str(engine.home) in info.reason
                await assert_down(rig.driver.inspect(launch.task_id, 1))
                await assert_down(rig.driver.start(rig.launch(new_task_id())))
                await assert_down(rig.driver.stop(launch.task_id, 1, "SIGTERM", 600_000))
                await assert_down(rig.driver.remove(launch.task_id, keep_logs=False))
                await assert_down(rig.driver.recover())
                await assert_down(rig.driver.execute(launch.task_id, 1, ("true",), 600_000))
                await assert_down(read(rig, launch.task_id))
                assert isinstance(rig.driver, ImageStore)
                await assert_down(rig.driver.images())
                await assert_down(rig.driver.remove_image("sha256:" + 64 * "0", ()))
        await until_healthy(rig)
        assert await rig.driver.inspect(launch.task_id, 1) == before
        assert (await run(rig, rig.launch(new_task_id()))).state is RunState.RUNNING

    async def test_calls_in_progress_fail_and_release_threads_when_engine_hangs(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        """The test makes ten times as many calls as there are threads before the hang is detected."""
        launch = rig.launch(new_task_id())
        before = await run(rig, launch)
        with engine.hung():
            async with asyncio.timeout(BOUND_S):
                calls = [rig.driver.inspect(launch.task_id, 1) for _ in range(40)]
                results = await asyncio.gather(*calls, return_exceptions=True)
        assert {getattr(result, "code", result) for result in results} == {"engine_down"}
        await until_healthy(rig)
        async with asyncio.timeout(BOUND_S):
            calls = [rig.driver.inspect(launch.task_id, 1) for _ in range(40)]
            assert set(await asyncio.gather(*calls)) == {before}

    async def test_start_retried_after_lost_response_creates_only_one_container(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        launch = rig.launch(new_task_id())
        await rig.driver.prepare(launch)
        with engine.hung():
            async with asyncio.timeout(BOUND_S):
                await assert_down(rig.driver.start(launch))
        await until_healthy(rig)
        # The engine may be handling the queued request and creating the container right now.
        # start() either adopts that container or creates its own.
        assert (await rig.driver.start(launch)).state is RunState.RUNNING
        assert len(rig.containers(launch.task_id)) == 1

    async def test_containers_survive_engine_crash_and_restart(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        stays, ends, waits = (rig.launch(new_task_id()) for _ in range(3))
        ends = shell(
            ends, f"{TRAP_SIGTERM}echo up; while [ ! -e /tmp/end ]; do sleep 0.05; done; exit 9"
        )
        before = [await run(rig, launch) for launch in (stays, ends, waits)]
        await wait_for_output(rig, ends.task_id, "up")
        pids = [rig.inspected(launch.task_id)["State"]["Pid"] for launch in (stays, ends, waits)]
        rig.changes.clear()
        engine.signal(signal.SIGKILL)
        try:
            async with asyncio.timeout(BOUND_S):
                await until_down(rig)
                await assert_down(rig.driver.inspect(stays.task_id, 1))
            # One container exits while the engine is down.
            Path(f"/proc/{pids[1]}/root/tmp/end").touch()
        finally:
            engine.start()
        await until_healthy(rig)
        assert (await wait_for_report(rig, ends, RunState.EXITED)).exit_code == 9
        assert await rig.driver.inspect(stays.task_id, 1) == before[0]
        assert rig.inspected(stays.task_id)["State"]["Pid"] == pids[0]
        assert {c.task_id for c in rig.changes} == {ends.task_id}
        # Check that the event stream works again. The driver scans only once after reconnecting, so
        # that scan cannot detect this exit.
        await rig.driver.stop(waits.task_id, 1, "SIGTERM", 60_000)
        await wait_for_report(rig, waits, RunState.EXITED)

    async def test_cluster_volume_can_be_created_again_after_engine_restart(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        connection = Engine(DockerSettings(host=engine.host))
        disk = EngineVolumeDisk(Toolbox(connection, rig.cluster_id, rig.node_id))
        try:
            await disk.create("spare")
            engine.signal(signal.SIGKILL)
            try:
                await until_down(rig)
            finally:
                engine.start()
            await until_healthy(rig)
            await disk.create("spare")
            await disk.remove("spare")
        finally:
            await connection.close()

    async def test_container_removed_while_disconnected_is_reported_as_gone(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        """The container is removed after the engine restarts but before the driver scans it."""
        launch = rig.launch(new_task_id())
        observation = await run(rig, launch)
        engine.signal(signal.SIGKILL)
        engine.start()
        rig.client.remove_container(observation.handle, force=True)
        await wait_for_report(rig, launch, RunState.GONE)

    async def test_log_stream_fails_if_engine_dies_and_can_still_be_closed_if_engine_hangs(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        launch = shell(rig.launch(new_task_id()), f"{TRAP_SIGTERM}echo once; {WAIT_FOREVER}")
        await run(rig, launch)
        following = rig.driver.logs(
            launch.task_id, streams=BOTH_STREAMS, tail=None, since_ms=0, follow=True
        )
        async with asyncio.timeout(BOUND_S):
            assert (await anext(following)).data == b"once\n"
            with engine.hung():
                await following.aclose()  # type: ignore[attr-defined]  # logs() returns a generator
        await until_healthy(rig)
        following = rig.driver.logs(
            launch.task_id, streams=BOTH_STREAMS, tail=None, since_ms=0, follow=True
        )
        async with asyncio.timeout(BOUND_S):
            assert (await anext(following)).data == b"once\n"
            engine.signal(signal.SIGKILL)
            try:
                await assert_down(anext(following))
            finally:
                engine.start()
        await until_healthy(rig)


async def until_down(rig: DockerRig) -> None:
    async def is_down() -> bool:
        return not (await rig.driver.fingerprint()).healthy

    await until(is_down, rig.patience_s)


# -- tests that need no engine and run everywhere --------------------------------------------------


def driver_without_engine(path: Path) -> DockerDriver:
    settings = DockerSettings(host=f"unix://{path}", call_timeout_ms=CALL_MS, ping_timeout_ms=200)
    return DockerDriver(ClusterId("c"), NodeId("n"), settings, SystemClock())


async def test_absent_engine_makes_driver_unhealthy_with_clear_reason(tmp_path: Path) -> None:
    driver = driver_without_engine(tmp_path / "docker.sock")
    assert not (await driver.fingerprint()).healthy
    task_id = new_task_id()
    await assert_down(driver.inspect(task_id, 1))  # The driver is not open yet.
    async with asyncio.timeout(BOUND_S):
        await driver.open(lambda _: None)
        try:
            info = await driver.fingerprint()
            assert not info.healthy
            assert "is Docker installed and running?" in info.reason
            assert str(tmp_path) in info.reason
            await assert_down(driver.inspect(task_id, 1))
            await assert_down(driver.recover())
            await assert_down(driver.stop(task_id, 1, "SIGTERM", 60_000))
        finally:
            await driver.close()
    assert not (await driver.fingerprint()).healthy
    await assert_down(driver.recover())


async def run_loop_briefly() -> None:
    """Run the event loop long enough for new connections to reach their handlers."""
    for _ in range(8):
        await asyncio.sleep(0)


async def close(server: asyncio.Server) -> None:
    """Close the server after letting pending connections reach their handlers.

    asyncio 3.11 leaks a connection that was accepted but has not reached its handler.
    """
    for listening in server.sockets:
        asyncio.get_running_loop().remove_reader(listening.fileno())
    await run_loop_briefly()
    server.close()


async def test_opening_driver_does_not_wait_for_absent_engine(tmp_path: Path) -> None:
    settings = DockerSettings(host=f"unix://{tmp_path}/docker.sock", ping_timeout_ms=600_000)
    driver = DockerDriver(ClusterId("c"), NodeId("n"), settings, SystemClock())
    async with asyncio.timeout(BOUND_S):
        await driver.open(lambda _: None)
        await driver.close()


async def test_engine_that_accepts_connections_but_never_responds_is_treated_as_hung(
    tmp_path: Path,
) -> None:
    held: list[asyncio.StreamWriter] = []

    async def never_respond(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        held.append(writer)

    path = tmp_path / "docker.sock"
    server = await asyncio.start_unix_server(never_respond, path)
    driver = driver_without_engine(path)
    async with asyncio.timeout(BOUND_S):
        await driver.open(lambda _: None)
        try:
            info = await driver.fingerprint()
            assert not info.healthy
            assert "not responding" in info.reason
            await assert_down(driver.inspect(new_task_id(), 1))
        finally:
            await driver.close()
            await close(server)
            for writer in held:
                writer.transport.abort()
            await run_loop_briefly()


async def test_engine_that_returns_invalid_responses_is_treated_as_down(tmp_path: Path) -> None:
    async def respond_with_garbage(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.readline()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n<nonsense")
        writer.close()

    path = tmp_path / "docker.sock"
    server = await asyncio.start_unix_server(respond_with_garbage, path)
    driver = driver_without_engine(path)
    async with asyncio.timeout(BOUND_S):
        await driver.open(lambda _: None)
        try:
            assert not (await driver.fingerprint()).healthy
            await assert_down(driver.inspect(new_task_id(), 1))
        finally:
            await driver.close()
            await close(server)
