"""Tests that a volume does not inherit the backups that another application made under its name."""

import datetime
import json
from unittest.mock import AsyncMock, MagicMock

import pytest

from cube.data.deploys.handover import plan_handover
from cube.model import commands as c
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.operations import VolumeSettings
from cube.model.storage.requests import StartBackup, StartRestore
from cube.ports.volume_backups import StagedCopy, StoredBackup
from cube.volumes import backup_runners
from cube.volumes.core.retention import expired_backups
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.builders import Machine, World, job_spec
from tests.support.command_line import Done, cube
from tests.support.volumes.restic_output import parse_backups
from tests.support.volumes.volume_commands import DB

FIRST, SECOND, THIRD = "a" * 64, "b" * 64, "c" * 64


def cluster(app: str, volume: str = "data") -> World:
    """Return a cluster with the volumes "data" and "wal", in which `app` owns `volume`.

    All such clusters have the same backup series, as a deleted volume and its successor do.
    """
    world = World()
    world.running(job_spec("db", db=DB), "n1")
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    if app:
        world.do(ChangeApp(app, AppAction.ASSIGN, (f"volume={volume}",)))
    return world


async def back_up(world: World, id_: str, year: int) -> StoredBackup:
    """Run a backup, and return it as it is read back from restic's listing."""
    node = world.state.node_names["n1"]
    request = StartBackup(id="backup1", names=("data", "wal"), source=node, target=node)
    repository, staging = AsyncMock(), MagicMock()
    copy = StagedCopy(volumes={}, sizes={}, at_ms=0, freeze_ms=0)
    staging.copy.return_value.__aenter__.return_value = copy
    operation = MagicMock(state=world.state, request=request)
    await backup_runners.back_up(operation, repository, staging, AsyncMock())
    time = datetime.datetime(year, 1, 1, tzinfo=datetime.UTC).isoformat()
    listed = [{"id": id_, "time": time, "tags": repository.back_up.await_args.args[1]}]
    return parse_backups(json.dumps(listed).encode())[0]


def restored_snapshots(world: Machine) -> list[str]:
    requests = (operation.request for operation in world.state.storage.operations)
    return [request.snapshot for request in requests if isinstance(request, StartRestore)]


async def run(world: World, line: str, *backups: StoredBackup) -> Done:
    async with served(world) as api:
        api.shared.volumes = FakeLocalVolumes(backups=[one.snapshot for one in backups])
        return await cube(api, f"volume {line} --timeout 1s")


@pytest.mark.parametrize("volume", ["data", "wal"])
@pytest.mark.parametrize(("old", "new"), [("shop", "blog"), ("shop", ""), ("", "blog")])
async def test_plain_restore_refuses_a_backup_of_another_application(
    old: str, new: str, volume: str
) -> None:
    backup, world = await back_up(cluster(old, volume), FIRST, 2001), cluster(new, volume)
    code, _, err = await run(world, "restore data --yes", backup)
    assert world.state.storage.operations == ()
    assert (code, f"--at {FIRST}" in err) == (5, True), err


async def test_plain_restore_does_not_silently_skip_a_backup_made_after_a_change_of_owner() -> None:
    older_state = cluster("")
    backups = await back_up(older_state, FIRST, 2001), await back_up(cluster("shop"), SECOND, 2002)
    code, _, err = await run(older_state, "restore data --yes", *backups)
    assert (code, f"--at {SECOND}" in err) == (5, True), err


@pytest.mark.parametrize("options", ["", "--as copy"])
async def test_restore_by_id_asks_and_names_both_applications(options: str) -> None:
    backup, world = await back_up(cluster("shop"), FIRST, 2001), cluster("blog")
    line = f"restore data --at {FIRST} {options}"
    code, _, err = await run(world, line, backup)
    assert (code, len(world.state.storage.operations)) == (2, 0), err
    assert "belonged to application shop" in err and "belongs to application blog" in err
    await run(world, f"{line} --yes", backup)
    assert restored_snapshots(world) == [FIRST]


@pytest.mark.parametrize("app", ["blog", ""])
async def test_state_from_before_the_first_backup_finds_its_own_backup(app: str) -> None:
    backups = await back_up(cluster("shop"), FIRST, 2001), await back_up(cluster(app), SECOND, 2002)
    world = cluster(app)
    history = json.loads((await run(world, "history data -o json", *backups)).out)
    foreign = {one["snapshot"]: one["foreign"] for one in history["backups"]}
    assert foreign == {FIRST: True, SECOND: False}
    await run(world, "restore data --yes", *backups)
    assert restored_snapshots(world) == [SECOND]


@pytest.mark.parametrize(("old", "new"), [("shop", "blog"), ("shop", ""), ("", "blog")])
async def test_retention_expires_only_the_backups_of_the_present_owner(old: str, new: str) -> None:
    world = cluster(new)
    backups = [
        *[await back_up(cluster(old), f"old{year}", year) for year in range(1990, 2002)],
        await back_up(world, SECOND, 2002),
        *[await back_up(world, f"new{year}", year) for year in range(2003, 2010)],
    ]
    assert expired_backups(world.state, backups) == [SECOND]


@pytest.mark.parametrize("is_state_older", [False, True])
async def test_backups_stay_restorable_across_a_handover(is_state_older: bool) -> None:
    before = cluster("")
    after = cluster("")
    [job] = after.state.jobs.values()
    plan = plan_handover(after.state, "db", job)
    after.do(ChangeApp("db", AppAction.GRANT, plan.grant))
    after.do(ChangeApp("db", AppAction.ASSIGN, plan.assign))
    assert "volume=data" in after.state.apps["db"].owned
    backup = await back_up(after if is_state_older else before, FIRST, 2001)
    world = before if is_state_older else after
    await run(world, "restore data --yes", backup)
    assert restored_snapshots(world) == [FIRST]
