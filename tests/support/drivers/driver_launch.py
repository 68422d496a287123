"""Helpers for contract/process/test_process_driver_launch.py, which other tests use too."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.model.launch import Launch
from tests.contract.driver_cases import (
    ended,
    read,
    text,
)
from tests.contract.process_rig import ProcessRig, process_rig

MIB = 1024 * 1024
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[ProcessRig]:
    async with process_rig(tmp_path / "tasks") as rig:
        yield rig


@pytest.fixture
async def limited(rig: ProcessRig) -> ProcessRig:
    if rig.process_driver.cgroup_version == "none":
        pytest.skip("no writable cgroups here")
    return rig


def changed(launch: Launch, **changes: object) -> Launch:
    return msgspec.structs.replace(launch, **changes)


async def output_of(rig: ProcessRig, launch: Launch) -> str:
    await rig.driver.start(launch)
    observation = await ended(rig, launch.task_id)
    output = text(await read(rig, launch.task_id))
    assert observation.exit_code == 0, output
    return output
