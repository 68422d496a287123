"""Tests for a task with a volume that goes on running while its node is taken for down."""

from cube.model.job import VolumeOptions
from cube.model.lifecycle import Desired, NodeStatus
from tests.support.failovers import StandbyCluster, database


def test_update_during_an_outage_stops_the_lost_task_before_it_starts_the_next() -> None:
    cluster = StandbyCluster(database(options=VolumeOptions()), target="")
    (old,) = cluster.state.tasks.values()
    cluster.down("a")
    cluster.submit(database(options=VolumeOptions(), env={"NEW": "1"}))
    cluster.plan()
    cluster.down("a", NodeStatus.READY)
    cluster.plan()
    assert list(cluster.state.tasks) == [old.id]
    cluster.report(old, "running")
    cluster.advance_tasks()  # the node confirms that it has the image
    cluster.plan()
    assert [task.desired for task in cluster.state.tasks.values()] == [Desired.STOP]
    cluster.roll()
    assert cluster.live("db")[0].version == 2


def test_task_that_was_lost_before_it_could_stop_is_waited_for() -> None:
    cluster = StandbyCluster(database(options=VolumeOptions()), target="")
    (old,) = cluster.state.tasks.values()
    cluster.submit(database(options=VolumeOptions(), env={"NEW": "1"}))
    cluster.advance_tasks()
    cluster.plan()
    cluster.down("a")
    cluster.down("a", NodeStatus.READY)
    cluster.plan()
    assert list(cluster.state.tasks) == [old.id]
    cluster.report(old, "completed", exit_code=143, released=True)
    cluster.plan()
    assert cluster.live("db")[0].version == 2
