"""Tests for the reports of abandoned files, and for `cube volume salvage`."""

from __future__ import annotations

import msgspec

from cube.model import commands as c
from cube.model.abandoned_copies import abandoned_copies
from cube.model.finding_records import FindingCode
from cube.model.lifecycle import NodeStatus
from cube.model.storage.standbys import AcknowledgeFailover, RecordSalvage
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.builders import Machine, node_facts
from tests.support.command_line import cube
from tests.support.failovers import StandbyCluster
from tests.support.volume_operations import (
    assign_standby,
    finish_failover,
    node_id,
    record_round,
    start,
)
from tests.unit.cli.test_cli_failover import copy_to_n1, fail_over, finding, mark, shop, warning


def abandon_files(world: Machine) -> None:
    fail_over(world)
    world.do(AcknowledgeFailover("first1"))
    mark(world, "n2", NodeStatus.READY)
    world.do(RecordSalvage(node_id(world, "n2"), "data", 3))


def test_files_are_reported_despite_an_earlier_acknowledgement_until_another() -> None:
    world = shop()
    copy_to_n1(world)
    abandon_files(world)
    found = finding(world, FindingCode.FILES_ABANDONED)
    assert found is not None and found.command() == "cube volume salvage shop"
    world.do(AcknowledgeFailover("first1"))
    assert finding(world, FindingCode.FILES_ABANDONED) is None
    assert abandoned_copies(world.state)


def test_notice_counts_the_files_until_they_are_salvaged() -> None:
    world = shop()
    copy_to_n1(world)
    fail_over(world)
    counted = RecordSalvage(node_id(world, "n2"), "data", 3)
    world.do(counted)
    assert "3 files only on n2: cube volume salvage shop" in warning(world)
    world.do(msgspec.structs.replace(counted, is_done=True))
    world.do(counted)  # a delayed command
    assert "failed over" in warning(world) and "salvage" not in warning(world)


def test_failover_at_level_5_records_nothing_new() -> None:
    cluster = StandbyCluster()
    cluster.state = msgspec.structs.replace(cluster.state, level=5)
    cluster.down("a")
    cluster.fail_over()
    assert [copy.abandoned for copy in cluster.state.storage.set_aside] == [None]


async def test_salvage_asks_and_then_takes_every_reachable_copy_newest_first() -> None:
    world = shop()
    world.do(c.RegisterNode(node_facts("n9", 9)))
    for home, target in ("n2", "n9"), ("n9", "n1"):
        record_round(world, assign_standby(world, home, target).id)
        mark(world, home)
        start(world, "failover", home, target, id_=f"from{home}")
        finish_failover(world)
        mark(world, home, NodeStatus.READY)
    first, second = (copy.engine_name for copy in world.state.storage.set_aside)
    async with served(world) as api:
        volumes = api.shared.volumes = FakeLocalVolumes()
        listed = await cube(api, "volume salvage data --dry-run")
        for text in ("uploads/a.png", "app.db-wal", "cube volume export data.cube-original@n2"):
            assert text in listed.out
        assert (await cube(api, "volume salvage shop")).code == 2
        assert volumes.salvaged == []
        assert (await cube(api, "volume salvage shop --yes")).code == 0
        assert volumes.salvaged == [second, first]
        mark(world, "n9")
        partly = await cube(api, "volume salvage shop --yes")
        assert partly.code and "n9 is down" in partly.err
        assert volumes.salvaged[2:] == [first]
