"""Tests that guards stop leased containers without the agent, on a private engine.

A test expires a lease by not renewing it. Closing the driver stands for the agent's death; see
tests/faults/test_leased_containers.py for real agents.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.docker.driver import DockerSettings
from cube.drivers.docker.leases import guard
from cube.drivers.process import lease, spawning
from cube.drivers.process.lease import monotonic_ms, write_lease
from cube.drivers.process.wire import pack
from cube.model.errors import DriverFailed
from cube.model.launch import Launch, LaunchLease, LeasedAttempt, RunState
from cube.ports.leases import LeaseEnforcer
from tests.contract.docker_rig import WAIT_FOREVER, DockerRig, run, shell
from tests.contract.driver_cases import new_task_id, until, wait_for_output
from tests.contract.private_engine import PrivateEngine, private_engine

pytestmark = [pytest.mark.docker, pytest.mark.root]

LOST_AFTER_MS = 1_000
HOUR_MS = 3_600_000
NO_LEADER = "its node had no contact with a leader"
OBEYS = f"trap 'exit 7' USR1; echo ready; {WAIT_FOREVER}"
IGNORES = f"trap '' USR1; echo ready; {WAIT_FOREVER}"


@pytest.fixture(scope="module")
def engine() -> Iterator[PrivateEngine]:
    with private_engine() as engine:
        yield engine


@pytest.fixture
async def rig(engine: PrivateEngine, tmp_path: Path) -> AsyncIterator[DockerRig]:
    rig = DockerRig(engine.host, DockerSettings(host=engine.host, data_dir=str(tmp_path)))
    await rig.open()
    yield rig
    await rig.close()
    for pid in guards_of(""):
        # A guard exits by itself once its container has stopped.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if str(tmp_path).encode() in Path(f"/proc/{pid}/fd/0").read_bytes():
                os.kill(pid, signal.SIGKILL)


def guards_of(task_id: str) -> list[int]:
    """Return the pids of the task's guards that this process has started."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_child = f"PPid:\t{os.getpid()}\n" in (path / "status").read_text()
            if is_child and f"\0guard of {task_id}".encode() in (path / "cmdline").read_bytes():
                found.append(int(path.name))
    return found


async def wait(rig: DockerRig, condition: Callable[[], object]) -> None:
    async def holds() -> bool:
        return bool(condition())

    await until(holds, rig.patience_s)


def leased(rig: DockerRig, script: str, from_ms: int, lost_after_ms: int = HOUR_MS) -> Launch:
    stop_timeout_ms = 3_000 if script == OBEYS else 200
    return msgspec.structs.replace(
        shell(rig.launch(new_task_id()), script),
        lease=LaunchLease(from_ms, lost_after_ms, stop_timeout_ms),
        stop_signal="SIGUSR1",
        stop_timeout_ms=stop_timeout_ms,
    )


async def started(rig: DockerRig, launch: Launch) -> str:
    """Start the container, and return its id once it has set its signal handlers."""
    handle = (await run(rig, launch)).handle
    await wait_for_output(rig, launch.task_id, "ready")
    return handle


def enforce(rig: DockerRig, launch: Launch, handle: str, from_ms: int) -> None:
    """Give a running container a short lease, as the worker does when the job has changed."""
    assert isinstance(rig.driver, LeaseEnforcer)
    terms = LeasedAttempt(handle, LOST_AFTER_MS, launch.stop_signal, launch.stop_timeout_ms, False)
    rig.driver.enforce_leases(from_ms, {launch.task_id: terms})


async def expiring(rig: DockerRig, launch: Launch, before: Callable[[str], object]) -> int:
    """Start the container, call `before`, shorten the lease and kill the agent. Return the pid."""
    handle = await started(rig, launch)
    pid: int = rig.inspected(launch.task_id)["State"]["Pid"]
    before(handle)
    enforce(rig, launch, handle, monotonic_ms())
    record = Path(rig.settings.data_dir, "guards", launch.task_id)
    terms = b"lost_after_ms=%d\0" % LOST_AFTER_MS
    await wait(rig, lambda: record.exists() and terms in record.read_bytes())
    await rig.kill_agent()
    return pid


def deny_signals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new guards depend on the engine, like those of an agent that is not root."""
    deny = "import os; os.pidfd_open = lambda pid: os.open('/nowhere', 0); "
    monkeypatch.setattr(guard, "BOOTSTRAP", deny + guard.BOOTSTRAP)


def is_dead(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    return True


async def assert_lease_stop(rig: DockerRig, launch: Launch, exit_code: int) -> None:
    await wait(rig, lambda: rig.inspected(launch.task_id)["State"]["Status"] == "exited")
    await wait(rig, lambda: not guards_of(launch.task_id))
    [seen] = await (await rig.restart()).recover()
    assert (seen.exit_code, seen.interrupted) == (exit_code, NO_LEADER)


@pytest.mark.parametrize("is_privileged", [True, False])
@pytest.mark.parametrize(
    ("script", "exit_code"), [(OBEYS, 7), (IGNORES, 137)], ids=["obeys", "not"]
)
async def test_paused_container_is_stopped_when_its_lease_expires_without_an_agent(
    rig: DockerRig,
    script: str,
    exit_code: int,
    is_privileged: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if not is_privileged:
        deny_signals(monkeypatch)
    launch = leased(rig, script, monotonic_ms())
    await expiring(rig, launch, rig.client.pause)
    await assert_lease_stop(rig, launch, exit_code)


async def test_container_without_a_stop_signal_gets_its_own(rig: DockerRig) -> None:
    launch = leased(rig, OBEYS, monotonic_ms())
    handle = await started(rig, launch)
    enforce(rig, msgspec.structs.replace(launch, stop_signal=""), handle, monotonic_ms())
    await assert_lease_stop(rig, launch, 7)


async def test_container_is_killed_while_the_engine_hangs(
    rig: DockerRig, engine: PrivateEngine
) -> None:
    launch = leased(rig, IGNORES, monotonic_ms())
    with contextlib.ExitStack() as stack:
        pid = await expiring(rig, launch, lambda _: stack.enter_context(engine.hung()))
        await wait(rig, lambda: is_dead(pid))
    await assert_lease_stop(rig, launch, 137)


async def test_unprivileged_guard_kills_container_when_the_engine_is_back(
    rig: DockerRig, engine: PrivateEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    deny_signals(monkeypatch)
    launch = leased(rig, IGNORES, monotonic_ms())
    try:
        pid = await expiring(rig, launch, lambda _: engine.signal(signal.SIGKILL))
        record = Path(rig.settings.data_dir, "guards", launch.task_id)
        await wait(rig, lambda: b"stage=stopped" in record.read_bytes())
    finally:
        engine.start()
    await wait(rig, lambda: is_dead(pid))


async def test_container_started_without_a_lease_gets_a_guard(rig: DockerRig) -> None:
    launch = msgspec.structs.replace(leased(rig, OBEYS, 0), lease=None)
    await expiring(rig, launch, lambda _: guards_of(launch.task_id) and pytest.fail("a guard"))
    await assert_lease_stop(rig, launch, 7)


async def test_container_that_crashed_earlier_is_not_reported_as_a_lease_stop(
    rig: DockerRig,
) -> None:
    launch = leased(rig, IGNORES, monotonic_ms())
    await expiring(rig, launch, rig.client.kill)
    await wait(rig, lambda: not guards_of(launch.task_id))
    [seen] = await (await rig.restart()).recover()
    assert seen.interrupted == "it was stopped outside Cube"


@pytest.mark.parametrize("is_file_writable", [True, False])
async def test_renewed_lease_keeps_container_running(
    rig: DockerRig, is_file_writable: bool, tmp_path: Path
) -> None:
    launch, witness = (leased(rig, IGNORES, monotonic_ms()) for _ in range(2))
    handles = [await started(rig, one) for one in (launch, witness)]
    from_ms = monotonic_ms()
    if is_file_writable:
        write_lease(str(tmp_path / lease.FILE), from_ms + HOUR_MS)
        await rig.restart()
    enforce(rig, launch, handles[0], from_ms if is_file_writable else from_ms + HOUR_MS)
    # The witness's lease is over in any case, a second after the other would have been.
    terms = LeasedAttempt(handles[1], 2 * LOST_AFTER_MS - HOUR_MS, "SIGKILL", 200, False)
    assert isinstance(rig.driver, LeaseEnforcer)
    rig.driver.enforce_leases(from_ms, {witness.task_id: terms})
    await wait(rig, lambda: not rig.inspected(witness.task_id)["State"]["Running"])
    assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.RUNNING


async def test_container_has_one_guard_until_it_is_removed(rig: DockerRig, tmp_path: Path) -> None:
    launch = leased(rig, OBEYS, monotonic_ms())
    write_lease(str(tmp_path / lease.FILE), monotonic_ms())
    await started(rig, launch)

    async def replaced(old: int) -> int:
        await wait(rig, lambda: len(now := guards_of(launch.task_id)) == 1 and now != [old])
        return guards_of(launch.task_id)[0]

    [pid] = guards_of(launch.task_id)
    os.kill(pid, signal.SIGKILL)
    pid = await replaced(pid)
    await rig.restart()
    await replaced(pid)
    assert (await rig.driver.stop(launch.task_id, 1, "SIGUSR1", 60_000)).interrupted == ""
    await rig.driver.remove(launch.task_id, keep_logs=True)
    await wait(rig, lambda: not guards_of(launch.task_id))
    assert not list((tmp_path / "guards").iterdir())


@pytest.mark.parametrize("content", [None, f"{'0' * 36} {10**18:020d}\n"], ids=["old", "rebooted"])
async def test_next_agent_stops_container_if_agent_and_guard_were_both_killed(
    rig: DockerRig, tmp_path: Path, content: str | None
) -> None:
    launch = leased(rig, IGNORES, monotonic_ms(), 60_000)
    await started(rig, launch)
    await rig.kill_agent()
    os.kill(guards_of(launch.task_id)[0], signal.SIGKILL)
    write_lease(str(tmp_path / lease.FILE), max(0, monotonic_ms() - 60_000))
    if content:
        (tmp_path / lease.FILE).write_text(content)
    await rig.restart()
    await assert_lease_stop(rig, launch, 137)


async def test_container_that_has_not_started_is_deleted_when_its_lease_expires(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch = leased(rig, IGNORES, monotonic_ms() + 3_000, LOST_AFTER_MS)
    monkeypatch.setattr("cube.drivers.docker.containers._start_created", lambda *_: None)
    await rig.driver.start(launch)
    await rig.kill_agent()
    await wait(rig, lambda: not guards_of(launch.task_id))
    assert rig.containers() == [], "a late request could still start it"


async def test_start_that_a_hung_engine_carries_out_after_the_lease_does_not_survive(
    rig: DockerRig, engine: PrivateEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch = leased(rig, IGNORES, monotonic_ms() + 3_000, LOST_AFTER_MS)
    record = tmp_path / "guards" / launch.task_id
    with contextlib.ExitStack() as stack:
        monkeypatch.setattr(
            "cube.drivers.docker.networks.join", lambda *_: stack.enter_context(engine.hung())
        )
        starting = asyncio.create_task(rig.driver.start(launch))
        await wait(rig, lambda: record.exists() and b"stage=expired" in record.read_bytes())
        write_lease(str(tmp_path / lease.FILE), monotonic_ms() + HOUR_MS)
    await asyncio.gather(starting, return_exceptions=True)
    await wait(rig, lambda: not guards_of(launch.task_id))
    assert [one["State"] for one in rig.containers()] in ([], ["exited"])


async def test_container_does_not_start_without_a_guard(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spawning, "PACKAGE_ROOT", "/nowhere")
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(leased(rig, OBEYS, monotonic_ms()))
    assert (failed.value.code, rig.containers()) == ("no_guard", [])


async def test_renewal_does_not_allow_a_start_that_was_chosen_under_an_expired_lease(
    rig: DockerRig, tmp_path: Path
) -> None:
    await asyncio.to_thread(write_lease, str(tmp_path / lease.FILE), monotonic_ms())
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(leased(rig, OBEYS, monotonic_ms() - HOUR_MS - 3_000))
    assert (failed.value.code, rig.containers()) == ("no_lease", [])


def test_guard_exits_when_another_guard_replaces_its_record_at_once(tmp_path: Path) -> None:
    fields = {
        "record": tmp_path / "record",
        "leased_from_ms": monotonic_ms(),
        "lost_after_ms": HOUR_MS,
        "stop_signal": 0,
        "stop_timeout_ms": 0,
    }
    order = pack([(key, str(value).encode()) for key, value in fields.items()])
    overtaken = (
        "from cube.drivers.docker.leases import guard; import pathlib; "
        "guard.write_over = lambda path, _: pathlib.Path(path).write_text('a newer record'); "
        "guard.main()"
    )
    with spawning.order_file(order) as stdin:
        command = [sys.executable, "-c", overtaken]
        ended = subprocess.run(command, stdin=stdin, timeout=20, check=False)
    assert ended.returncode == guard.EXIT_REPLACED
