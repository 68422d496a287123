"""Tests that the driver sees whether a task writes, and whether its volume changes."""

import time

import msgspec
import pytest

from cube.drivers.docker.storage import writes
from cube.model.job import MountSpec, MountType
from cube.ports.volumes import WriteInspector
from tests.contract.docker_rig import run, shell
from tests.contract.driver_cases import new_task_id, until

pytestmark = pytest.mark.docker

# Runs each file that appears at /next, as a child of the task's program.
OBEY = "while :; do [ -e /next ] && { sh /next; rm /next; }; sleep 0.05; done"


@pytest.mark.parametrize(
    ("script", "is_written", "is_changed"),
    [
        ("head -c 1000000 /dev/zero", False, False),
        ("head -c 1000000 /dev/zero >/log", True, False),
        ("head -c 1000000 /dev/zero >>/data/a/b/file", True, True),
        ("chown 7 /data/a/b/file", False, True),
        ("rm /data/a/b/file", False, True),
        ("cat /data/a/b/file /data/link/passwd", False, False),
    ],
)
async def test_writes_of_a_task_and_changes_of_its_volume_are_seen(
    rig, script, is_written, is_changed
):
    driver = rig.driver
    assert isinstance(driver, WriteInspector)
    mounts = (MountSpec(MountType.VOLUME, "/data", source=f"test-{new_task_id()}"),)
    launch = msgspec.structs.replace(shell(rig.launch(new_task_id()), OBEY), mounts=mounts)
    attempt = launch.task_id, 1

    async def has_obeyed():
        return (await driver.execute(*attempt, ("test", "-e", "/next"), 10_000)).exit_code == 1

    async def obey(text):
        await driver.execute(*attempt, ("sh", "-c", f"echo '{text}' >/n; mv /n /next"), 10_000)
        await until(has_obeyed, rig.patience_s)

    await run(rig, launch)
    await obey("mkdir -p /data/a/b; touch /data/a/b/file; ln -s /etc /data/link")
    since_ns = time.time_ns()
    before = await driver.written_bytes(*attempt)
    await obey(script)
    after = await driver.written_bytes(*attempt)
    assert (after - before >= 1_000_000) is is_written
    inspected = rig.inspected(launch.task_id)
    assert writes.has_changed_since(inspected, since_ns) is is_changed
    assert await driver.has_changed_data(*attempt, 600_000) is True
    await driver.stop(*attempt, "SIGKILL", 0)
    await driver.remove(launch.task_id, keep_logs=False)
    await driver.remove_volume(mounts[0].source)
