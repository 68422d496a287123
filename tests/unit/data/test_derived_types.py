"""Tests for the kinds, states and options that are derived from a volume's stored fields."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cube.data.recovery.standby_backups import backup_interval_ms
from cube.data.recovery.volume_options import backup_options
from cube.data.volumes.contents import ROUTINE_MS, after_seeing
from cube.data.volumes.sets import data_sets
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model.commands import SubmitJob
from cube.model.commands.storage import SeenVolume
from cube.model.ids import NodeId
from cube.model.job import VolumeOptions
from cube.model.levels import OLDEST_LEVEL, usable
from cube.model.storage.operations import DATA_MOVES, Contents, DataState, data_key
from cube.model.storage.volumes import VolumeKind, kind_of
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service

HOUR_MS = 3_600_000
WEB = {"web": service("web", "a:/a", "b:/b")}


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("shop_db", VolumeKind.NAMED),
        ("shopping.db", VolumeKind.NAMED),
        ("shop.db", VolumeKind.PROJECT_PATH),
        ("/srv/shop.db", VolumeKind.HOST_DIRECTORY),
    ],
)
def test_name_tells_the_kind(name: str, kind: VolumeKind) -> None:
    assert kind_of(name, "shop") is kind


@given(st.lists(st.tuples(st.sampled_from(Contents), st.booleans(), st.booleans()), max_size=12))
def test_data_changes_its_state_only_as_the_table_says(
    looks: list[tuple[Contents, bool, bool]],
) -> None:
    state, now_ms = ComposeCluster().state, 1
    data = state.storage.data_of(NodeId("a"), "v")
    assert data.state is DataState.PRESENT
    for contents, is_left_by_task, is_much_later in looks:
        now_ms += 2 * ROUTINE_MS if is_much_later else 1
        storage = replace(state.storage, data={data_key(data.node_id, "v"): data})
        seen = SeenVolume("v", "v", contents, is_left_by_task)
        after = after_seeing(replace(state, storage=storage), data, seen, now_ms)
        assert after.state is data.state or after.state in DATA_MOVES[data.state]
        data = after


def volumes(a: Tree, b: Tree) -> Tree:
    return {"a": {"x-cube": a}, "b": {"x-cube": b}}


@pytest.mark.parametrize(
    ("a", "b", "interval_ms", "pause_max_ms"),
    [
        ({}, {}, HOUR_MS, 30_000),
        ({"backup": "24h"}, {"backup": "24h"}, 24 * HOUR_MS, 30_000),
        ({"backup": "24h"}, {"backup": "48h"}, 24 * HOUR_MS, 30_000),
        ({"backup": "24h"}, {}, HOUR_MS, 30_000),
        ({"pause_max": "2m"}, {"move": False}, HOUR_MS, 120_000),
        ({"pause_max": "2m"}, {"pause_max": "30s"}, HOUR_MS, 30_000),
    ],
)
def test_option_counts_even_if_it_equals_the_default(
    a: Tree, b: Tree, interval_ms: int, pause_max_ms: int
) -> None:
    cluster = ComposeCluster()
    cluster.deploy(WEB, volumes=volumes(a, b), **LINE)
    [volume_set] = data_sets(cluster.state, cluster.shop)
    assert backup_interval_ms(cluster.state, volume_set) == interval_ms
    assert backup_options(cluster.state, volume_set).pause_max_ms == pause_max_ms
    assert parse_tree(render(cluster.shop.spec)).volumes == cluster.shop.spec.volumes


def test_file_with_an_explicit_default_deploys_during_an_upgrade() -> None:
    cluster = ComposeCluster()
    command = cluster.command(WEB, volumes=volumes({"backup": "24h"}, {}))
    adapted = usable(replace(cluster.state, level=OLDEST_LEVEL), command)
    assert isinstance(adapted, SubmitJob)
    assert adapted.spec.volumes["shop_a"] == VolumeOptions()
