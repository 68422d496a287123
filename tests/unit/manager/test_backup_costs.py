"""Tests that a verdict counts on backups only if they would be there."""

import pytest
from msgspec.structs import replace

from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.storage.operations import FailureCode, VolumeFailure, VolumeSettings
from tests.fakes.served import served
from tests.support.command_line import cube
from tests.support.compose_cluster import VOTERS
from tests.support.volumes.restore_tests import Verifying

ELSEWHERE = "s3:https://s3.example.com/backups"


def with_repository(address, nodes="a"):
    cluster = Verifying(nodes=nodes)
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository=address)))
    return cluster


@pytest.mark.parametrize(
    ("address", "is_mounted", "is_lost"),
    [
        ("/backups", False, True),
        ("local:/backups", False, True),
        ("/backups", True, False),
        ("s3:http://127.0.0.1:9000/backups", False, True),
        ("rest:http://localhost:8000/", False, True),
        ("sftp:backup@OWN:/backups", False, True),
        ("s3:OWN/backups", False, True),
        (ELSEWHERE, False, False),
        ("b2:bucket:cube", False, False),
    ],
)
def test_repository_on_the_only_host_is_no_backup(address, is_mounted, is_lost):
    [node] = Verifying().state.nodes.values()
    cluster = with_repository(address.replace("OWN", node.facts.advertise))
    surroundings = replace(VOTERS, is_repository_mounted=is_mounted)
    [project] = forecast(cluster.state, cluster.now_ms, surroundings).projects
    assert ("may be lost too" in project.verdict) == is_lost
    assert ("would cost about" in project.verdict) != is_lost
    assert ("volume_repository" in project.fix) == is_lost


@pytest.mark.parametrize(
    ("address", "loss"), [("/backups", "may lose everything"), (ELSEWHERE, "lose the last")]
)
async def test_list_of_volumes_counts_only_on_backups_that_are_elsewhere(address, loss):
    cluster = Verifying()
    settings = replace(cluster.state.settings, volumes=VolumeSettings(repository=address))
    cluster.state = replace(cluster.state, settings=settings)
    async with served(cluster, "a") as api:
        assert loss in (await cube(api, "volume ls")).out


@pytest.mark.parametrize("nodes", ["a", "abc"])
@pytest.mark.parametrize("field", ["archive_failure", "backup_failure"])
def test_verdict_gives_no_figure_while_uploads_fail(nodes, field):
    cluster = with_repository(ELSEWHERE, nodes)
    cluster.fill_standbys()
    [home] = cluster.hosts()
    storage = cluster.state.storage
    data = storage.data_of(cluster.node(home), "shop_uploads")
    failing = replace(data, **{field: VolumeFailure(FailureCode.UNREACHABLE)})
    [key] = [key for key, one in storage.data.items() if one == data]
    cluster.state = replace(
        cluster.state, storage=replace(storage, data=storage.data | {key: failing})
    )
    [project] = cluster.forecast().projects
    assert "cost about" not in project.verdict
    assert "the backups of uploads are failing" in (project.brief or project.verdict)
