"""Tests that a slow `before` command does not block drains or other applications' backups."""

import pytest

from cube.model import commands as c
from cube.model.job import VolumeOptions
from cube.model.outcome import Done, Outcome, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.operations import FailureCode, VolumeFailure, VolumeSettings
from cube.volumes.core.backup_schedule import MINUTE_MS, next_backup
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import Machine, job
from tests.support.scheduler import volume_moves as drains
from tests.support.volume_operations import start

SLOW = VolumeOptions(before=("sleep", "3500"))


def with_jobs(slow: tuple[str, ...], plain: tuple[str, ...] = ()) -> Cluster:
    """Return a cluster whose jobs run on node "a" and are due for a backup.

    The jobs in `slow` have a `before` command. Jobs named shop-* belong to the application "shop".
    """
    cluster = Cluster("a", "b")
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:one")))
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    for name in (*slow, *plain):
        options = {name: SLOW} if name in slow else {}
        cluster.running(job(name, {"g": drains.mounting(name)}, volumes=options), "a")
        if name.startswith("shop-"):
            assert cluster.do(ChangeApp("shop", AppAction.ASSIGN, (f"job={name}",))) == Done()
    cluster.now_ms += 10 * MINUTE_MS
    cluster.settle()
    return cluster


def back_up(cluster: Cluster, name: str) -> Outcome:
    return start(cluster, "backup", "a", "a", (name,), id_=f"backup{name.replace('-', '')}")


def next_after(cluster: Cluster, minutes: int) -> tuple[str, ...]:
    """Return the names of the volumes that would be backed up next, `minutes` from now."""
    now_ms = cluster.now_ms + minutes * MINUTE_MS
    due = next_backup(cluster.state, cluster.node("a"), now_ms)
    return () if due is None else due.names


def test_slow_before_command_delays_only_the_backups_of_its_own_application() -> None:
    cluster = with_jobs(("shop-1", "shop-2"), ("wiki",))
    assert back_up(cluster, "shop-1") == Done()
    assert (next_after(cluster, 0), next_after(cluster, 2)) == ((), ("wiki",))


def test_backups_run_one_at_a_time_until_one_has_had_its_turn() -> None:
    cluster = with_jobs((), ("blog", "wiki"))
    assert back_up(cluster, "blog") == Done()
    assert (next_after(cluster, 0), next_after(cluster, 60)) == ((), ("wiki",))


def test_application_cannot_fill_the_list_of_operations_with_backups_on_one_node() -> None:
    names = ("shop-1", "shop-2", "shop-3")
    cluster = with_jobs(names, ("wiki",))
    refused = [isinstance(back_up(cluster, name), Rejected) for name in (*names, "wiki")]
    assert refused == [False, False, True, False]


def test_drain_cancels_a_backup_that_is_still_running_at_its_deadline() -> None:
    cluster = with_jobs(("db",))
    assert back_up(cluster, "db") == Done()
    drains.drain(cluster)
    assert drains.proposed(cluster) is None
    drains.pass_deadline(cluster)
    move = drains.start(cluster)
    backup = cluster.state.storage.operation("backupdb")
    assert backup is not None and backup.failure == VolumeFailure(FailureCode.CANCELLED)
    drains.finish(cluster, move)
    assert cluster.where("db") == {0: "b"}


@pytest.mark.parametrize(("groups", "jobs", "accepted"), [(21, 1, 20), (17, 5, 80)])
def test_backups_on_many_nodes_leave_room_for_a_restore(
    groups: int, jobs: int, accepted: int
) -> None:
    nodes = [f"n{number}" for number in range(groups)]
    world = Machine(*nodes)
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:one")))
    places = {f"job{number}{node}": node for number in range(jobs) for node in nodes}
    for number in range(jobs):
        name = f"job{number}"
        world.submit(job(name, {node: drains.mounting(name + node) for node in nodes}))
        for node in nodes:
            world.assign(name, node, [0], node)
    outcomes = [start(world, "backup", at, at, (name,), id_=name) for name, at in places.items()]
    assert outcomes.count(Done()) == accepted
    name, at = places.popitem()
    assert start(world, "restore", at, at, (name,), id_="restore") == Done()
