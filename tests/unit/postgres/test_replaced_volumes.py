"""Tests of a service that exchanges its volume for another."""

import pytest
from msgspec.structs import replace

from cube.data.protection.standby_tasks import database_task, standby_task
from cube.model.commands.storage import MountedVolumes, ReportVolumes, WrittenVolume
from cube.model.deployment import DeploymentStatus
from cube.model.job import JobSpec, UpdatePolicy
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done
from cube.model.storage.streams import RecordStream, StreamStep
from cube.scheduler.standbys import next_change
from tests.support.failovers import MANUAL, StandbyCluster, database, postgres
from tests.support.volumes.streams import Streaming


def assign(cluster: StandbyCluster) -> dict[tuple[str, ...], bool]:
    """Make the changes that "a" proposes. Return whether each standby has a copy, by its names."""
    for _ in range(3):
        seed = str(cluster.state.index)
        if change := next_change(cluster.state, cluster.node("a"), cluster.now_ms, seed):
            assert cluster.do(change) == Done()
    return {one.names: one.copy is not None for one in cluster.state.storage.standbys}


def begin(cluster: StandbyCluster, spec: JobSpec) -> None:
    """Start the new version's task on "a"."""
    for name in "bcd":
        cluster.down(name, NodeStatus.SUSPECT)
    group = replace(spec.groups["g"], update=UpdatePolicy(min_healthy_ms=10_000))
    cluster.submit(replace(spec, groups={"g": group}))
    cluster.roll(0)
    for name in "bcd":
        cluster.down(name, NodeStatus.READY)
    assign(cluster)


def finish(cluster: StandbyCluster) -> None:
    cluster.roll(60_000)
    assert cluster.deployment("db").status is DeploymentStatus.SUCCESSFUL


@pytest.mark.parametrize("name", ["before", "later"])
def test_new_database_gets_its_own_standby_and_the_old_one_keeps_its_copy(name: str) -> None:
    cluster = Streaming()
    old = cluster.standby
    begin(
        cluster,
        postgres(
            name,
        ),
    )
    assert cluster.volume_set().names == tuple(sorted(["data", name]))
    assert database_task(cluster.state, cluster.node("a"), "data") is None
    finish(cluster)
    assert assign(cluster) == {("data",): True, (name,): False}
    assert cluster.state.storage.standby(old.id) == old
    assert standby_task(cluster.state, old) is None


def test_renamed_volume_leaves_the_set_and_comes_back_with_a_rollback() -> None:
    cluster = StandbyCluster(database(failover=MANUAL))
    begin(cluster, database("new", failover=MANUAL))
    finish(cluster)
    assert assign(cluster) == {("data",): True, ("new",): False}
    cluster.submit(database(failover=MANUAL))
    finish(cluster)
    assert [task.node_id for task in cluster.live("db").values()] == [cluster.node("a")]
    assert [one.is_retired for one in cluster.volume_set().records] == [False]


def test_volume_stays_if_a_rollback_needs_it_beside_another() -> None:
    cluster = StandbyCluster(database("data", "logs", failover=MANUAL))
    begin(cluster, database("new", "logs", failover=MANUAL))
    finish(cluster)
    assert cluster.volume_set().names == ("data", "logs", "new")


def test_database_keeps_its_stream_while_an_anonymous_volume_comes_and_goes() -> None:
    cluster = Streaming()
    written = WrittenVolume(cluster.live("db")[0].id, "/var/lib/postgresql", "a" * 64)
    cluster.do(ReportVolumes(cluster.node("a"), written=(written,)))
    begin(cluster, postgres(image="other"))
    assert [standby.in_sync for standby in cluster.state.storage.standbys] == [True, False]
    mounted = MountedVolumes(cluster.live("db")[0].id, ())
    cluster.do(ReportVolumes(cluster.node("a"), mounted=(mounted,)))
    stream = cluster.state.storage.standbys[0]
    assert stream.stream and stream.stream.database
    checked = replace(stream.stream.database, version=2)
    cluster.do(RecordStream(id=stream.id, step=StreamStep.PREPARED, database=checked))
    finish(cluster)
    assert cluster.volume_set().names == ("data",)
    assert ("data",) in assign(cluster)
