"""Tests for how engine restarts, upgrades, full disks and host reboots affect tasks."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import psutil
import pytest

from cube.drivers.docker import driver as docker_driver
from cube.drivers.docker.driver import DockerDriver, DockerSettings
from cube.host.system_clock import SystemClock
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId
from cube.model.launch import RunState
from cube.worker.core.endings import cause_of
from tests.contract.docker_rig import WAIT_FOREVER, DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, until
from tests.contract.private_engine import PrivateEngine, private_engine

CALL_MS, PING_MS = 10_000, 1_000
BOUND_S = 60.0


async def opened(engine: PrivateEngine) -> DockerRig:
    settings = DockerSettings(host=engine.host, call_timeout_ms=CALL_MS, ping_timeout_ms=PING_MS)
    rig = DockerRig(engine.host, settings)
    await rig.open()
    return rig


async def until_healthy(rig: DockerRig) -> None:
    async def is_healthy() -> bool:
        return (await rig.driver.fingerprint()).healthy

    await until(is_healthy, rig.patience_s)


@pytest.fixture(scope="module")
def engine() -> Iterator[PrivateEngine]:
    with private_engine("--no-live-restore") as engine:
        yield engine


@pytest.fixture
async def rig(engine: PrivateEngine) -> AsyncIterator[DockerRig]:
    rig = await opened(engine)
    yield rig
    await rig.close()


@pytest.mark.docker
@pytest.mark.root
class TestWithoutLiveRestore:
    async def test_tasks_stopped_by_engine_crash_are_reported_as_interrupted(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        runs = shell(rig.launch(new_task_id()), "exec sleep 1000")
        graceful = rig.launch(new_task_id())  # exits with code 0 on SIGTERM
        failed_task, done = (rig.exits(rig.launch(new_task_id()), code) for code in (7, 0))
        await asyncio.gather(*(run(rig, launch) for launch in (runs, graceful, failed_task, done)))
        for launch in (failed_task, done):
            await ended(rig, launch.task_id)
        await stop_engine(engine, signal.SIGKILL)
        engine.start()
        await until_healthy(rig)

        async def was_reported() -> bool:
            return any(
                observation.task_id == runs.task_id and observation.state is RunState.EXITED
                for observation in rig.changes
            )

        await until(was_reported, rig.patience_s)
        observation = await rig.driver.inspect(runs.task_id, 1)
        assert (observation.state, observation.exit_code) == (RunState.EXITED, 128 + signal.SIGTERM)
        assert cause_of(observation).message == "interrupted: the Docker Engine was stopped"
        observation = await rig.driver.inspect(graceful.task_id, 1)
        assert (observation.exit_code, observation.interrupted) == (
            0,
            "the Docker Engine was stopped",
        )
        for launch, code in ((failed_task, 7), (done, 0)):
            observation = await rig.driver.inspect(launch.task_id, 1)
            assert (observation.exit_code, observation.interrupted) == (code, "")
        # The next attempt starts normally.
        later = await run(rig, rig.launch(runs.task_id, 2))
        assert later.state is RunState.RUNNING

    async def test_tasks_stopped_by_engine_shutdown_are_reported_immediately(
        self, engine: PrivateEngine, rig: DockerRig
    ) -> None:
        """An old engine that is shutting down still responds on open connections, but it would kill
        any newly started attempt. A newer one only keeps sending events.
        """
        graceful = rig.launch(new_task_id())
        slow = shell(rig.launch(new_task_id()), f"trap 'sleep 1; exit 0' TERM; {WAIT_FOREVER}")
        await asyncio.gather(run(rig, slow), run(rig, graceful))
        engine.signal(signal.SIGTERM)

        async def is_known() -> bool:
            with contextlib.suppress(DriverFailed):
                return (await rig.driver.inspect(graceful.task_id, 1)).state is RunState.EXITED
            return False

        await until(is_known, rig.patience_s)
        with pytest.raises(DriverFailed) as failed:
            await run(rig, rig.launch(graceful.task_id, 2))
        assert failed.value.code == "engine_down"
        await stop_engine(engine, signal.SIGTERM)

        async def were_reported() -> bool:
            ended = {change.task_id for change in rig.changes if change.state is RunState.EXITED}
            return ended == {slow.task_id, graceful.task_id}

        # The exits are reported even though the engine is down.
        await until(were_reported, rig.patience_s)
        while_down = {change.task_id: change for change in rig.changes}
        await rig.kill_agent()
        engine.start()
        found = {
            observation.task_id: observation
            for observation in await (await rig.restart()).recover()
        }
        for launch in (slow, graceful):
            for observation in (while_down[launch.task_id], found[launch.task_id]):
                assert (observation.exit_code, observation.interrupted) == (
                    0,
                    "the Docker Engine was stopped",
                )
            assert await rig.driver.inspect(launch.task_id, 1) == found[launch.task_id]

    async def test_host_reboot_is_reported_as_cause_of_task_exit(
        self, engine: PrivateEngine, rig: DockerRig, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        runs = rig.launch(new_task_id())
        own = rig.exits(rig.launch(new_task_id()), 255)
        await run(rig, runs)
        await run(rig, own)
        await ended(rig, own.task_id)
        await rig.kill_agent()
        lose_power(engine)
        monkeypatch.setattr(docker_driver, "boot_id", lambda: "another-boot")
        engine.start()
        driver = await rig.restart()
        await until_healthy(rig)
        found = {observation.task_id: observation for observation in await driver.recover()}
        observation = found[runs.task_id]
        assert (observation.state, observation.exit_code) == (RunState.EXITED, None)
        assert cause_of(observation).message == "interrupted: its host was rebooted"
        assert (await run(rig, rig.launch(runs.task_id, 2))).state is RunState.RUNNING


async def stop_engine(engine: PrivateEngine, how: signal.Signals) -> None:
    """Send the signal to the engine and wait until it has exited."""
    with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError, FileNotFoundError):
        process = psutil.Process(int((engine.home / "docker.pid").read_text()))
        process.send_signal(how)
        await asyncio.to_thread(process.wait, BOUND_S)


def lose_power(engine: PrivateEngine) -> None:
    """Simulate a power failure by killing all engine processes and deleting its runtime state."""
    home = str(engine.home)
    doomed = [
        process
        for process in psutil.process_iter(["cmdline"])
        if process.pid != os.getpid()
        and any(home in word for word in process.info["cmdline"] or ())
    ]
    for process in [*doomed, *(child for parent in doomed for child in children_of(parent))]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(doomed, BOUND_S)
    for point in sorted((m for m in mounts() if m.startswith(f"{home}/")), reverse=True):
        os.system(f"umount --lazy {point}")
    for run_dir in ("cd", "exec"):
        shutil.rmtree(engine.home / run_dir, ignore_errors=True)


def children_of(process: psutil.Process) -> list[psutil.Process]:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.children(recursive=True)
    return []


def mounts() -> list[str]:
    return [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]


@pytest.mark.docker
@pytest.mark.root
async def test_start_on_full_disk_fails_transiently_and_leaves_no_container() -> None:
    with private_engine("--disk", "24") as engine:
        rig = await opened(engine)
        try:
            stays, restarts, ends = (rig.launch(new_task_id()) for _ in range(3))
            for one in (stays, restarts, ends):
                await run(rig, one)
            filler = engine.home / "data" / "filler"
            with contextlib.suppress(OSError), filler.open("wb") as file:
                while True:
                    file.write(b"\0" * 4096)
                    file.flush()
            launch = rig.launch(new_task_id())
            with pytest.raises(DriverFailed, match="free some space") as failed:
                await run(rig, launch)
            assert (failed.value.code, failed.value.transient) == ("disk_full", True)
            assert (await rig.driver.inspect(stays.task_id, 1)).state is RunState.RUNNING
            # The engine cannot record these exits, and goes on listing the containers as running.
            for one in (restarts, ends):
                os.kill(rig.inspected(one.task_id)["State"]["Pid"], signal.SIGKILL)
                await ended(rig, one.task_id)
            second = msgspec.structs.replace(restarts, attempt=2)
            with pytest.raises(DriverFailed, match="free some space"):
                await run(rig, second)
            filler.unlink()
            assert (await run(rig, second)).state is RunState.RUNNING
            await rig.driver.remove(ends.task_id, keep_logs=True)
            assert len(rig.client.containers()) == 2
            assert (await run(rig, launch)).state is RunState.RUNNING
            assert len(rig.containers(launch.task_id)) == 1
        finally:
            await rig.close()


# -- engine versions, tested with a stub engine so that they run everywhere ------------------------


ACCEPT_TURNS = 5  # event loop iterations between accept() and the start of the handler


class StubEngine:
    """A stub Docker engine of a given version that serves pings, info and an idle event stream."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.asked: list[str] = []

    @contextlib.asynccontextmanager
    async def running(
        self, version: str, api_version: str, oldest: str = "1.24"
    ) -> AsyncIterator[None]:
        writers: list[asyncio.StreamWriter] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers.append(writer)
            while line := (await reader.readline()).decode():
                while (await reader.readline()).strip():
                    pass
                path = line.split()[1]
                self.asked.append(path)
                # See moby's daemon/server/middleware/version.go.
                is_too_old = path.startswith("/v1.") and path[2:6] < oldest
                status = "400 Bad Request" if is_too_old else "200 OK"
                head = f"HTTP/1.1 {status}\r\nApi-Version: {api_version}\r\n"
                if "/events" in path:
                    writer.write(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode())
                    continue
                info = {"ServerVersion": version, "LoggingDriver": "json-file"}
                info |= {"MinAPIVersion": oldest} if path == "/version" else {}
                is_list = "/containers/json" in path
                body = json.dumps([] if is_list else info).encode()
                writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)

        server = await asyncio.start_unix_server(serve, self._path)
        try:
            yield
        finally:
            # asyncio leaks a connection that it has just accepted when its server closes. Stop
            # accepting first, and let such connections reach serve().
            asyncio.get_running_loop().remove_reader(server.sockets[0].fileno())
            for _ in range(ACCEPT_TURNS):
                await asyncio.sleep(0)
            server.close()
            for writer in writers:
                writer.close()
            self._path.unlink(missing_ok=True)


@pytest.mark.parametrize(("oldest", "spoken"), [("1.40", "1.45"), ("1.48", "1.48")])
async def test_driver_reports_new_docker_version_after_engine_is_upgraded_while_idle(
    tmp_path: Path, oldest: str, spoken: str
) -> None:
    path = tmp_path / "docker.sock"
    engine = StubEngine(path)
    settings = DockerSettings(host=f"unix://{path}", ping_timeout_ms=PING_MS)
    driver = DockerDriver(ClusterId("c"), NodeId("n"), settings, SystemClock())
    try:
        async with asyncio.timeout(BOUND_S):
            async with engine.running("20.10.24", "1.41"):
                await driver.open(lambda _: None)
                assert (await driver.fingerprint()).attributes["version"] == "20.10.24"
            # The driver makes no calls during the upgrade. Only its event stream breaks.
            async with engine.running("29.10.2", "1.57", oldest):

                async def is_listening_again() -> bool:
                    return any(asked.startswith(f"/v{spoken}/events") for asked in engine.asked)

                await until(is_listening_again, BOUND_S)
                info = await driver.fingerprint()
                assert (info.attributes["version"], info.attributes["api_version"]) == (
                    "29.10.2", spoken,
                )  # fmt: skip
    finally:
        await driver.close()


async def test_driver_detects_engine_that_starts_later_than_agent(tmp_path: Path) -> None:
    path = tmp_path / "docker.sock"
    engine = StubEngine(path)
    settings = DockerSettings(host=f"unix://{path}", ping_timeout_ms=PING_MS)
    driver = DockerDriver(ClusterId("c"), NodeId("n"), settings, SystemClock())
    async with asyncio.timeout(BOUND_S):
        await driver.open(lambda _: None)
        try:
            assert not (await driver.fingerprint()).healthy
            async with engine.running("20.10.24", "1.41"):

                async def is_healthy() -> bool:
                    return (await driver.fingerprint()).healthy

                await until(is_healthy, BOUND_S)
                assert await driver.recover() == []
        finally:
            await driver.close()
