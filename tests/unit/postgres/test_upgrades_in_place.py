"""Tests of an update whose image upgrades the database's files by itself."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.drivers.docker.storage.contents import data_directories
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.job import JobSpec, UpdatePolicy, VolumeOptions
from cube.model.lifecycle import TaskState
from cube.model.storage.operations import Contents, DataDirectory
from tests.support.builders import group
from tests.support.failovers import StandbyCluster, database, postgres
from tests.support.volume_operations import data_on
from tests.support.volumes.streams import Streaming, updated

OLD = DataDirectory("", 15)
NEW = DataDirectory("", 18)


def see(cluster: StandbyCluster, *found: DataDirectory) -> None:
    seen = SeenVolume("data", "data", Contents.FILLED, databases=found)
    cluster.do(ReportVolumes(cluster.node("a"), seen=(seen,)))


def test_standby_is_set_aside_and_the_update_succeeds() -> None:
    cluster = Streaming()
    see(cluster, OLD)
    timeline = data_on(cluster, "a").timeline
    see(updated(cluster), NEW)
    assert cluster.standby.copy is None
    assert cluster.set_aside() - cluster.discarded() == {"data.cube-standbyb-a on id-b"}
    assert cluster.state.storage.set_aside[0].job_version == 1
    assert data_on(cluster, "a").timeline not in ("", timeline)
    cluster.roll(1_000)
    assert cluster.deployment("db").is_open
    cluster.prepare("2", version=2)
    cluster.roll(1_000)
    deployment = cluster.deployment("db")
    assert (deployment.version, deployment.status) == (2, DeploymentStatus.SUCCESSFUL)


def test_standby_stays_if_a_leftover_directory_is_deleted_after_an_update() -> None:
    cluster = updated(Streaming())
    see(cluster, NEW, DataDirectory("old", 15))
    cluster.prepare("1", version=2)
    cluster.roll(1_000)
    see(cluster, NEW)
    assert cluster.standby.in_sync


def with_web(image: str) -> JobSpec:
    update = UpdatePolicy(min_healthy_ms=10_000)
    spec = database(options=VolumeOptions(), image=image, update=update)
    return replace(spec, groups={**spec.groups, "web": group(command=(image,), update=update)})


@pytest.mark.parametrize(
    ("found", "is_rolled_back"),
    [
        pytest.param([OLD], True, id="unchanged"),
        pytest.param([], True, id="unreadable"),
        pytest.param([OLD, DataDirectory("18/docker", 18)], True, id="new database beside it"),
        pytest.param([DataDirectory("old", 15)], False, id="being upgraded"),
        pytest.param([NEW], False, id="upgraded"),
    ],
)
def test_failure_of_another_service_rolls_back_only_to_usable_files(
    found: list[DataDirectory], is_rolled_back: bool
) -> None:
    cluster = StandbyCluster(with_web("old"), target="")
    see(cluster, OLD)
    cluster.submit(with_web("new"))
    cluster.roll(0)
    see(cluster, *found)
    [web] = (one for one in cluster.state.tasks.values() if (one.group, one.version) == ("web", 2))
    cluster.report(web, TaskState.FAILED)
    cluster.roll(1_000)
    assert ("nothing is rolled back" in cluster.deployment("db").message) != is_rolled_back
    cluster.do(c.SteerDeployment("db", 2, DeploymentAction.FAIL))
    assert cluster.deployment("db").version == (3 if is_rolled_back else 2)


def test_new_image_may_take_longer_than_the_deadline() -> None:
    cluster = updated(Streaming())
    cluster.roll(250_000)
    assert cluster.deployment("db").status is DeploymentStatus.PAUSED
    cluster.prepare("1", version=2)
    cluster.roll(1_000)
    assert cluster.deployment("db").status is DeploymentStatus.SUCCESSFUL


def test_same_image_that_accepts_no_connections_is_rolled_back() -> None:
    cluster = Streaming()
    cluster.submit(postgres(command=("other",)))
    cluster.roll(310_000)
    assert cluster.deployment("db").rolls_back == 2


def test_search_skips_backups_disabled_directories_links_and_pipes(tmp_path: Path) -> None:
    for path in "18/docker", "backup", "disabled", "pipe", "linked":
        (tmp_path / path / "global").mkdir(parents=True)
        for name in "PG_VERSION", "postmaster.opts", "global/pg_control":
            (tmp_path / path / name).write_text("18\n")
    for path in "backup/postmaster.opts", "disabled/global/pg_control":
        (tmp_path / path).unlink()
    for path in "pipe", "linked":
        (tmp_path / path / "PG_VERSION").unlink()
    os.mkfifo(tmp_path / "pipe/PG_VERSION")
    (tmp_path / "linked/PG_VERSION").symlink_to(tmp_path / "backup/PG_VERSION")
    (tmp_path / "link").symlink_to(tmp_path / "18/docker")
    assert data_directories(str(tmp_path)) == (DataDirectory("18/docker", 18),)
