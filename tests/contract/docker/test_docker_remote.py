"""Tests for an engine reached over plain TCP or mutual TLS.

The connection is configured through DOCKER_HOST, DOCKER_TLS_VERIFY and DOCKER_CERT_PATH.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cube.drivers.docker.driver import DockerSettings
from cube.drivers.process.lease import monotonic_ms
from cube.model.errors import DriverFailed
from cube.model.launch import RunState
from cube.model.sessions import ExecOrder, FileOrder
from cube.ports.session import Session
from tests.contract.docker.test_docker_leases import (
    OBEYS,
    assert_lease_stop,
    deny_signals,
    expiring,
    leased,
)
from tests.contract.docker_rig import TRAP_SIGTERM, WAIT_FOREVER, DockerRig, run, shell
from tests.contract.driver_cases import new_task_id, read, text, until
from tests.contract.private_engine import PrivateEngine, private_engine
from tests.support.engine_certificates import make_certificates
from tests.support.ports import free_port

pytestmark = [pytest.mark.docker, pytest.mark.root]

TIMEOUT_S = 60.0
LARGE_BYTES = 3_000_000  # many times larger than any buffer along the way


class Remote:
    def __init__(self, engine: PrivateEngine, port: int, certs: Path | None) -> None:
        self.engine, self.certs = engine, certs
        self.environment = {"DOCKER_HOST": f"tcp://127.0.0.1:{port}"}
        if certs is not None:
            self.environment |= {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(certs)}


@pytest.fixture(scope="module", params=["tcp", "tls"])
def remote(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Remote]:
    port = free_port()
    certs: Path | None = None
    flags = ["--tcp", str(port)]
    if request.param == "tls":
        certs = tmp_path_factory.mktemp("certs")
        make_certificates(certs)
        flags += ["--certs", str(certs)]
    with private_engine(*flags) as engine:
        yield Remote(engine, port, certs)


@pytest.fixture
async def rig(
    remote: Remote, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> AsyncIterator[DockerRig]:
    """Yield a test harness whose driver connects over TCP.

    The client that the harness uses to inspect the engine connects over the Unix socket.
    """
    for name, value in remote.environment.items():
        monkeypatch.setenv(name, value)
    rig = DockerRig(remote.engine.host, DockerSettings(host=None, data_dir=str(tmp_path)))
    await rig.open()
    yield rig
    await rig.close()


async def communicate(session: Session, *data: bytes) -> tuple[bytes, int | None]:
    """Send the input to the session and return its output and exit code."""

    async def feed() -> None:
        for piece in data:
            await session.write(piece)
        await session.end_input()

    feeding = asyncio.create_task(feed())
    output = b""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            async for entry in session.output():
                output += entry.data
            code = await session.exit_code()
            await feeding
    finally:
        feeding.cancel()
        await session.close()
    return output, code


async def test_start_exec_and_stop_work_on_remote_engine(rig: DockerRig) -> None:
    launch = shell(rig.launch(new_task_id()), f"{TRAP_SIGTERM}echo hello; {WAIT_FOREVER}")
    observation = await run(rig, launch)
    assert observation.state is RunState.RUNNING
    assert [entry.task_id for entry in await rig.driver.recover()] == [launch.task_id]
    done = await rig.driver.execute(launch.task_id, 1, ("sh", "-c", "echo one; exit 3"), 30_000)
    assert (done.exit_code, done.output) == (3, b"one\n")
    ended = await rig.driver.stop(launch.task_id, 1, "SIGTERM", 30_000)
    assert ended.exit_code == 0
    assert text(await read(rig, launch.task_id)) == "hello\n"


async def test_guard_stops_a_leased_container_through_the_remote_engine(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    deny_signals(monkeypatch)
    launch = leased(rig, OBEYS, monotonic_ms())
    await expiring(rig, launch, lambda _: None)
    await assert_lease_stop(rig, launch, 7)


async def test_remote_exec_reads_input_until_eof(rig: DockerRig) -> None:
    """Output that the command writes after EOF must still arrive."""
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    order = ExecOrder(argv=("sh", "-c", "wc -c; echo after; exit 5"))
    session = await rig.driver.open_exec(launch.task_id, 1, order)
    pieces = [b"x" * 60_000] * (LARGE_BYTES // 60_000)
    assert await communicate(session, *pieces) == (f"{LARGE_BYTES}\nafter\n".encode(), 5)
    session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=("cat",)))
    assert await communicate(session) == (b"", 0)


async def test_slow_reader_receives_all_output_from_remote_engine(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    argv = ("head", "-c", str(LARGE_BYTES), "/dev/zero")
    session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=argv))
    size = 0
    async for piece in session.output():
        size += len(piece.data)
        await asyncio.sleep(0)
    assert (size, await session.exit_code()) == (LARGE_BYTES, 0)
    await session.close()


async def test_terminal_session_works_on_remote_engine(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    order = ExecOrder(argv=("sh",), tty=True, rows=33, columns=77)
    session = await rig.driver.open_exec(launch.task_id, 1, order)
    output, code = await communicate(session, b"tty; exit 4\n")
    assert code == 4
    assert b"/dev/pts/" in output


async def test_files_are_copied_in_and_out_on_remote_engine(rig: DockerRig) -> None:
    launch = shell(rig.launch(new_task_id()), f"{TRAP_SIGTERM}rm /bin/tar; {WAIT_FOREVER}")
    await run(rig, launch)
    get = ExecOrder(argv=("false",), files=FileOrder(action="get", path="/bin/sh"))
    archive, code = await communicate(await rig.driver.open_exec(launch.task_id, 1, get))
    assert code == 0
    put = ExecOrder(argv=("false",), files=FileOrder(action="put", path="/tmp"))
    pieces = [archive[start : start + 60_000] for start in range(0, len(archive), 60_000)]
    assert await communicate(await rig.driver.open_exec(launch.task_id, 1, put), *pieces) == (
        b"",
        0,
    )
    done = await rig.driver.execute(launch.task_id, 1, ("cmp", "/bin/sh", "/tmp/sh"), 30_000)
    assert done.exit_code == 0


async def test_closing_remote_session_kills_its_command(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    session = await rig.driver.open_exec(launch.task_id, 1, ExecOrder(argv=("sleep", "1239")))
    async with asyncio.timeout(TIMEOUT_S):
        await session.close()

    async def has_exited() -> bool:  # The engine notices the exit a little later.
        running = rig.client.inspect_container(observation.handle)["ExecIDs"]
        return not any(rig.client.exec_inspect(entry)["Running"] for entry in running or ())

    await until(has_exited, TIMEOUT_S)


async def test_tls_engine_rejects_client_certificate_from_unknown_ca(
    remote: Remote, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    if remote.certs is None:
        return  # Nothing to test, because plain TCP connections are not authenticated.
    for name, source in (("ca", "ca"), ("cert", "other"), ("key", "other-key")):
        (tmp_path / f"{name}.pem").write_bytes((remote.certs / f"{source}.pem").read_bytes())
    for name, value in {**remote.environment, "DOCKER_CERT_PATH": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    rig = DockerRig(remote.engine.host, DockerSettings(host=None))
    await rig.open()
    info = await rig.driver.fingerprint()
    assert not info.healthy
    with pytest.raises(DriverFailed, match="certificate"):
        await rig.driver.recover()
    await rig.close()
