"""Tests that all of a task's processes end when the task does, even if no agent is running."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from cube.drivers.process.host import boot_id, stat_of
from cube.drivers.process.lease import read_lease, write_lease
from cube.drivers.process.wire import pack, unpack
from cube.model.errors import DriverFailed
from cube.model.launch import Launch, Observation, RunState
from tests.contract.driver_cases import NEVER_MS, ended, new_task_id, read, text, until
from tests.contract.process_rig import ProcessRig, pids_of
from tests.support.drivers.driver_lifecycle import (
    LOST_AFTER_MS,
    STOP_TIMEOUT_MS,
    claim_of,
    daemon_launch,
    lease_file,
    leased,
    monotonic_ms,
    plain_rig,
    rig,
    wait_for_no_processes,
    wait_for_text,
)

__all__ = ["plain_rig", "rig"]  # re-export the pytest fixtures

# -- cause of the exit -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("is_shut_down", "interrupted"), [(True, "its host was shut down"), (False, "")]
)
async def test_exit_during_host_shutdown_is_reported_as_interrupted(
    plain_rig: ProcessRig, is_shut_down: bool, interrupted: str
) -> None:
    """A host shutdown also sends a signal to the supervisor, so the supervisor knows why the
    command exited with code 0.
    """
    rig = plain_rig
    launch = rig.shell(
        rig.launch(new_task_id()), "trap 'exit 0' TERM; echo ready; while :; do sleep 0.05; done"
    )
    observed = await rig.driver.start(launch)
    await wait_for_text(rig, launch.task_id, "ready\n")
    if is_shut_down:
        os.kill(claim_of(rig, launch.task_id).supervisor_pid, signal.SIGTERM)
    os.kill(int(observed.handle), signal.SIGTERM)
    observed = await ended(rig, launch.task_id)
    assert (observed.exit_code, observed.interrupted) == (0, interrupted)


# -- child processes -------------------------------------------------------------------------------


async def test_daemonized_child_is_killed_when_main_process_of_task_exits(rig: ProcessRig) -> None:
    launch = daemon_launch(rig, rig.launch(new_task_id()), "exit 3")
    await rig.driver.start(launch)
    observed = await ended(rig, launch.task_id)
    assert observed.exit_code == 3
    assert pids_of(launch.task_id) == set()
    assert text(await read(rig, launch.task_id)) == "ready\n"


async def test_daemonized_child_is_killed_when_task_is_stopped(rig: ProcessRig) -> None:
    launch = daemon_launch(rig, rig.launch(new_task_id()), "sleep 1000; true")
    await rig.driver.start(launch)
    await wait_for_text(rig, launch.task_id, "ready\n")

    # A process scan may miss the daemon if it runs between the daemon's two forks.
    async def daemon_is_running() -> bool:
        return len(pids_of(launch.task_id)) >= 3

    await until(daemon_is_running, rig.patience_s)
    observed = await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
    assert observed.state is RunState.EXITED
    assert pids_of(launch.task_id) == set()


@pytest.mark.parametrize("is_killed", [True, False])
async def test_processes_left_by_exec_are_killed_with_task(
    rig: ProcessRig, is_killed: bool
) -> None:
    launch = rig.shell(rig.launch(new_task_id()), "while [ ! -e go ]; do sleep 0.01; done")
    await rig.driver.start(launch)
    argv = ("sh", "-c", "sleep 1000 & setsid sleep 1000 & echo left")
    result = await rig.driver.execute(launch.task_id, 1, argv, NEVER_MS)
    assert result.output == b"left\n"
    if is_killed:
        await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    else:
        (rig.work(launch.task_id) / "go").touch()
        await ended(rig, launch.task_id)
    await wait_for_no_processes(launch.task_id)


async def test_stop_signal_can_be_given_by_name_or_number(plain_rig: ProcessRig) -> None:
    rig = plain_rig
    for name, number in (("SIGUSR1", 10), ("INT", 2), ("15", 15), ("SIGKILL", 9)):
        launch = rig.launch(new_task_id())
        await rig.driver.start(launch)
        observed = await rig.driver.stop(launch.task_id, 1, name, NEVER_MS)
        assert observed.exit_code == 128 + number
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.stop(new_task_id(), 1, "SIGSOMETHING", 0)
    assert (failed.value.code, failed.value.transient) == ("bad_signal", False)


async def test_killing_task_does_not_wait_for_graceful_stop_that_is_in_progress(
    plain_rig: ProcessRig,
) -> None:
    rig = plain_rig
    launch = rig.ignores_sigterm(rig.launch(new_task_id()))
    await rig.driver.start(launch)
    await wait_for_text(rig, launch.task_id, "ready\n")
    graceful = asyncio.create_task(rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS))
    await asyncio.sleep(0)
    observed = await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    assert observed.exit_code == 137
    assert await graceful == observed


async def test_fifty_tasks_can_be_started_recovered_and_stopped_concurrently(
    rig: ProcessRig,
) -> None:
    launches = [rig.launch(new_task_id()) for _ in range(50)]
    observed = await asyncio.gather(*(rig.driver.start(launch) for launch in launches))
    assert {o.state for o in observed} == {RunState.RUNNING}
    assert len({o.handle for o in observed}) == 50
    await rig.restart()
    by_id = {o.task_id: o for o in observed}
    assert {o.task_id: o for o in await rig.driver.recover()} == by_id

    async def end(launch: Launch) -> Observation:
        return await rig.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)

    stopped = await asyncio.gather(*(end(launch) for launch in launches))
    assert {o.exit_code for o in stopped} == {143}
    for launch in launches:
        await rig.driver.remove(launch.task_id, keep_logs=False)
    assert list((rig.directory / rig.node_id).iterdir()) == []


async def test_agent_reaps_exited_supervisors(plain_rig: ProcessRig) -> None:
    rig, own_pid = plain_rig, os.getpid()
    launch = rig.exits(rig.launch(new_task_id()), 0)
    await rig.driver.start(launch)
    pid = claim_of(rig, launch.task_id).supervisor_pid
    await ended(rig, launch.task_id)

    async def is_reaped() -> bool:
        stat = stat_of(pid)
        return stat is None or stat[1] != own_pid

    await until(is_reaped, rig.patience_s)


def test_supervisor_arguments_are_unchanged_after_packing_and_unpacking() -> None:
    fields = [("argv", b"a=b"), ("argv", b""), ("env", b"X=\n\xff=")]
    assert unpack(pack(fields)) == {"argv": [b"a=b", b""], "env": [b"X=\n\xff="]}
    assert unpack(b"") == {}
    assert len(boot_id()) == 36


# -- leases, enforced by the supervisor alone ------------------------------------------------------


@pytest.mark.parametrize("stubborn", [False, True])
async def test_task_is_stopped_when_lease_expires_even_if_agent_is_dead(
    rig: ProcessRig, stubborn: bool
) -> None:
    launch = rig.launch(new_task_id())
    launch = leased(rig, rig.ignores_sigterm(launch) if stubborn else launch)
    await rig.driver.start(launch)
    await rig.kill_agent()

    async def is_gone() -> bool:
        return not pids_of(launch.task_id)

    await until(is_gone, rig.patience_s)
    assert launch.lease is not None
    assert monotonic_ms() >= launch.lease.from_ms + LOST_AFTER_MS, "before its time"
    await rig.open()
    observed = await ended(rig, launch.task_id)
    assert observed.exit_code == (137 if stubborn else 143)
    assert observed.interrupted == "its node had no contact with a leader"


async def test_renewed_lease_keeps_task_running(plain_rig: ProcessRig) -> None:
    rig = plain_rig
    launch = leased(rig, rig.launch(new_task_id()))
    other = leased(rig, rig.launch(new_task_id()))
    write_lease(lease_file(rig), monotonic_ms() + 3_600_000)
    for each in (launch, other):
        await rig.driver.start(each)
    # When the initial lease expires, the supervisor reads the lease file.
    await asyncio.sleep(2 * (LOST_AFTER_MS + STOP_TIMEOUT_MS) / 1000)
    assert pids_of(launch.task_id)
    assert (await rig.driver.inspect(other.task_id, 1)).state is RunState.RUNNING


async def test_malformed_lease_or_lease_from_another_boot_is_ignored(plain_rig: ProcessRig) -> None:
    rig = plain_rig
    path = Path(lease_file(rig))
    for content in (
        f"{'0' * len(boot_id())} {10**19:020d}\n",
        f"{boot_id()} soon\n",
        f"{boot_id()} 123\n",
        "",
        "\udcff" * 60,
    ):
        path.write_text(content, errors="surrogateescape")
        assert read_lease(str(path)) is None
    launch = leased(rig, rig.launch(new_task_id()))
    await rig.driver.start(launch)
    assert (await ended(rig, launch.task_id)).exit_code == 143
    write_lease(str(path), 41)
    write_lease(str(path), 42)
    assert read_lease(str(path)) == 42
