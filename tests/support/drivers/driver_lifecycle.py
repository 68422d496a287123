"""Helpers for contract/process/test_process_driver_lifecycle.py, which other tests use too."""

import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.process.lease import FILE as LEASE_FILE
from cube.drivers.process.records import Claim
from cube.model.ids import TaskId
from cube.model.launch import Launch, LaunchLease
from tests.contract.driver_cases import read, text, until
from tests.contract.process_rig import ProcessRig, pids_of, process_rig, settings_for

DAEMON = (
    "import os, time\n"
    "if os.fork(): os._exit(0)\n"
    "os.setsid()\n"
    "if os.fork(): os._exit(0)\n"
    "os.closerange(0, 3)\n"
    "time.sleep(1000)\n"
)


@pytest.fixture(params=["groups", "no groups", "version 2"])
async def rig(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ProcessRig]:
    settings = settings_for(request.param, tmp_path)
    async with process_rig(tmp_path / "tasks", settings) as rig:
        if request.param != "no groups" and rig.process_driver.cgroup_version == "none":
            pytest.skip("no writable cgroups here")
        yield rig


@pytest.fixture
async def plain_rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks") as rig:
        yield rig


def attempt_dir(rig: ProcessRig, task_id: TaskId, attempt: int = 1) -> Path:
    return rig.directory / rig.node_id / task_id / "attempts" / str(attempt)


def claim_of(rig: ProcessRig, task_id: TaskId) -> Claim:
    return msgspec.json.decode((attempt_dir(rig, task_id) / "claim.json").read_bytes(), type=Claim)


def daemon_launch(rig: ProcessRig, launch: Launch, then: str) -> Launch:
    """Return a launch spec for a task that starts a daemon and then runs the script `then`.

    The daemon is double-forked and runs in a new session.
    """
    env = launch.env | {"DAEMON": DAEMON, "PYTHON": sys.executable}
    script = f'"$PYTHON" -c "$DAEMON"; echo ready; {then}'
    return msgspec.structs.replace(rig.shell(launch, script), env=env)


async def wait_for_text(rig: ProcessRig, task_id: TaskId, wanted: str) -> None:
    async def is_there() -> bool:
        return wanted in text(await read(rig, task_id))

    await until(is_there, rig.patience_s)


async def wait_for_no_processes(task_id: TaskId, patience_s: float = 10.0) -> None:
    async def is_empty() -> bool:
        return not pids_of(task_id)

    await until(is_empty, patience_s)


LOST_AFTER_MS, STOP_TIMEOUT_MS = 400, 400


def lease_file(rig: ProcessRig) -> str:
    return str(rig.directory / LEASE_FILE)


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def leased(rig: ProcessRig, launch: Launch, lost_after_ms: int = LOST_AFTER_MS) -> Launch:
    lease = LaunchLease(monotonic_ms(), lost_after_ms, STOP_TIMEOUT_MS)
    return msgspec.structs.replace(launch, lease=lease, stop_timeout_ms=STOP_TIMEOUT_MS)
