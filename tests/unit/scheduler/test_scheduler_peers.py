"""Tests that the members of a quorum get different nodes, and are replaced one at a time."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from cube.cli.forecasts import risk_lines
from cube.data.volumes.sets import sets_on
from cube.manager.forecast import forecast, forecast_job
from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, StoreVersion, WrittenVolume
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.diagnostics.forecast import Surroundings
from cube.model.ids import JobId
from cube.model.job import (
    MountSpec,
    MountType,
    UpdatePolicy,
    VolumeOptions,
)
from cube.model.outcome import Done, StoredAccepted
from cube.model.resources import Resources
from cube.model.storage.stored_values import FINGERPRINT_BYTES, StoredKind
from cube.scheduler.move_targets import best_target
from cube.scheduler.standbys import next_change
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import job
from tests.support.compose.hostpaths import file, mounted
from tests.support.scheduler.peers import CHECK, Groups, Quorum, member, members, on, remarks
from tests.unit.compose.composing import composed


def chain(**changes: Any) -> Groups:
    return {
        "master": member("m", **changes),
        "copy1": member("c1", depends_on=("master",), **changes),
        "copy2": member("c2", depends_on=("master",), **changes),
    }


@pytest.mark.parametrize(
    ("groups", "spread"),
    [
        (members(), [1, 1, 1]),
        (members(5), [1, 2, 2]),
        (chain(), [1, 1, 1]),
        ({f"etcd{n}": member(f"e{n}", image=f"etcd:{n}") for n in (1, 2, 3)}, [1, 1, 1]),
        ({name: member() for name in "xyz"}, [1, 1, 1]),
        ({"main": member("m"), "copy": member("c", count=2)}, [1, 1, 1]),
        (members(2) | {"etcd3": member("e3", placement=on("a"))}, [1, 1, 1]),
        (members(placement=on("a")), [3]),
        (members(resources=Resources(1200, 0, 0)), [3]),
        ({name: member(name, image=name) for name in "xyz"}, [3]),
    ],
)
def test_peers_get_different_nodes_where_they_fit_however_busy(
    groups: Groups, spread: list[int]
) -> None:
    assert Quorum().deploy(groups).spread() == spread


def test_peer_added_later_avoids_the_node_of_a_stopped_peers_data() -> None:
    cluster = Quorum().deploy(members(2))
    cluster.do(c.StopJob("db"))
    cluster.roll()
    assert cluster.deploy({"added": member("new"), **members(2)}).spread() == [1, 1, 1]


@pytest.mark.parametrize("nodes", ["abc", "abcd"])
def test_quorums_with_one_image_are_each_spread(nodes: str) -> None:
    groups = members(stem="cfg") | members(stem="shard") | {"watch": member(count=3)}
    cluster = Quorum(nodes).deploy(groups)
    assert [cluster.spread(name) for name in ("cfg", "shard", "watch")] == [[1, 1, 1]] * 3


def test_move_prefers_a_busy_node_to_one_with_a_peer() -> None:
    cluster = Quorum().deploy(members(2))
    used = {task.node_id for task in cluster.tasks()}
    (source,) = used - {cluster.node("a")}
    target = best_target(cluster.state, sets_on(cluster.state, source)[0], cluster.now_ms)
    assert target is not None and target.id not in used


def test_standby_leaves_a_node_on_which_a_peer_has_arrived() -> None:
    cluster, options = Quorum(), {"etcd1": VolumeOptions(max_loss_ms=60_000)}
    groups = members(1)

    def assign() -> str:
        cluster.submit(job("db", groups, volumes=options))
        cluster.roll()
        while change := next_change(cluster.state, cluster.node("a"), 0, str(cluster.state.index)):
            assert cluster.do(change) == Done()
        return cluster.state.name_of_node(cluster.state.storage.standbys[0].target)

    assert assign() == "b"
    groups = groups | {"etcd2": member("e2", placement=on("b"))}
    assert assign() == "c"


@pytest.mark.parametrize("make", [members, chain])
def test_update_replaces_one_peer_at_a_time(make: Callable[..., Groups]) -> None:
    cluster = Quorum().deploy(make()).deploy(make(env={"REV": "2"}))
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


def test_restart_replaces_peers_with_only_an_images_volume_one_at_a_time() -> None:
    cluster = Quorum().deploy({name: member() for name in "xyz"})
    for number, task in enumerate(cluster.tasks()):
        written = WrittenVolume(task.id, "/data", str(number) * 64)
        cluster.do(ReportVolumes(task.node_id, (written,)))
    cluster.do(c.RestartJob("db"))
    cluster.roll()
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


def test_restart_replaces_one_peer_at_a_time() -> None:
    cluster = Quorum().deploy(members())
    cluster.do(c.RestartJob("db"))
    cluster.roll()
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


@pytest.mark.parametrize("make", [members, chain])
def test_rollback_replaces_one_peer_at_a_time(make: Callable[..., Groups]) -> None:
    cluster = Quorum().deploy(make()).deploy(make(user="2"))
    cluster.stops.clear()
    cluster.do(c.RollBackJob("db"))
    cluster.roll()
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


@pytest.mark.parametrize("is_paused", [False, True])
def test_rollback_of_a_partial_update_replaces_one_peer_at_a_time(is_paused: bool) -> None:
    cluster = Quorum().deploy(members(5, checks=CHECK))
    cluster.is_well = lambda task: (task.group, task.version) != ("etcd4", 2)
    cluster.submit(job("db", members(5, checks=CHECK, user="2")))
    cluster.roll(60_000)
    cluster.stops.clear()
    if is_paused:
        cluster.roll()
        cluster.do(c.SteerDeployment("db", 2, DeploymentAction.FAIL))
    else:
        cluster.do(c.RollBackJob("db"))
    cluster.roll()
    assert [name for _, name in cluster.stops] == ["etcd4", "etcd1", "etcd2", "etcd3"]
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10, 10]


@pytest.mark.parametrize("kind", StoredKind)
def test_changed_secret_or_config_replaces_one_peer_at_a_time(kind: StoredKind) -> None:
    cluster, key = Quorum(), MountSpec(MountType(kind.value), "/key", "key")

    def store(value: bytes) -> None:
        sealed = StoreVersion(kind, "key", b"sealed " + value, 1, value * FINGERPRINT_BYTES)
        body = sealed if kind is StoredKind.SECRET else StoreVersion(kind, "key", value, 1)
        assert isinstance(cluster.do(body), StoredAccepted)

    store(b"1")
    cluster.deploy({n: replace(one, mounts=(*one.mounts, key)) for n, one in members().items()})
    store(b"2")
    cluster.roll()
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


def deploy_project(cluster: Quorum, services: dict[str, Any], text: bytes) -> Quorum:
    """Deploy a compose project in which ./x is a file with this text."""
    found = composed({"name": "db", "services": services}, mounted(x=file(text)))
    cluster.do(StoreVersion(StoredKind.CONFIG, "db.x", text, len(text), except_job="db"))
    cluster.do(c.SubmitJob(found.spec, JobId("db"), format="compose"))
    cluster.roll()
    return cluster


def test_peers_that_mount_one_writable_file_are_spread_and_replaced_in_turn() -> None:
    services = {f"m{n}": {"image": "m", "volumes": ["./x:/x", f"./{n}:/db"]} for n in (1, 2, 3)}
    cluster = deploy_project(Quorum(), services, b"1")
    assert cluster.spread() == [1, 1, 1]
    deploy_project(cluster, services, b"2")
    assert cluster.has_succeeded() and cluster.pauses_s() == [10, 10]


def test_replicas_with_a_writable_file_are_spread_and_replaced_in_turn() -> None:
    services = {"web": {"image": "m", "volumes": ["./x:/x"], "deploy": {"replicas": 3}}}
    cluster = deploy_project(Quorum(), services, b"1")
    assert cluster.spread() == [1, 1, 1]
    deploy_project(cluster, services, b"2")
    assert cluster.has_succeeded() and cluster.spread() == [1, 1, 1]
    assert len(cluster.stops) == 3 and all(cluster.pauses_s())


def test_services_without_data_are_still_replaced_together() -> None:
    cluster = Quorum().deploy({name: member() for name in "xyz"})
    assert cluster.deploy({name: member(user="2") for name in "xyz"}).pauses_s() == [0, 0]


def test_sequence_may_take_longer_than_the_deadline() -> None:
    update = UpdatePolicy(min_healthy_ms=50_000, deadline_ms=60_000)
    cluster = Quorum().deploy(members(5, update=update))
    assert cluster.deploy(members(5, update=update, user="2")).has_succeeded()


def test_bad_release_stops_only_one_peer() -> None:
    cluster = Quorum().deploy(members(checks=CHECK))
    cluster.is_well = lambda task: task.version != 2
    cluster.deploy(members(checks=CHECK, user="2"))
    assert {name for _, name in cluster.stops} == {"etcd1"}
    assert cluster.deployment("db").status is DeploymentStatus.PAUSED


@pytest.mark.parametrize(("make", "sick"), [(members, "etcd3"), (chain, "copy2")])
def test_unhealthy_peer_goes_first(make: Callable[..., Groups], sick: str) -> None:
    cluster = Quorum().deploy(make(checks=CHECK))
    cluster.is_well = lambda task: (task.group, task.version) != (sick, 1)
    cluster.roll()
    cluster.deploy(make(checks=CHECK, user="2"))
    assert cluster.has_succeeded() and cluster.stops[0][1] == sick
    assert cluster.pauses_s() == [10, 10]


@pytest.mark.parametrize("is_one_group", [False, True])
@pytest.mark.parametrize("survivors", [(), ("etcd1",)])
def test_deploy_repairs_a_broken_quorum(is_one_group: bool, survivors: tuple[str, ...]) -> None:
    def make(**changes: Any) -> Groups:
        one = {"etcd": member("e", count=3, checks=CHECK, **changes)}
        return one if is_one_group else members(checks=CHECK, **changes)

    cluster = Quorum().deploy(make())
    cluster.is_well = lambda task: (
        task.group in survivors
        if task.version == 1
        else sum(one.version == 2 for one in cluster.tasks()) == 3
    )
    cluster.roll()
    cluster.deploy(make(user="2"))
    assert cluster.has_succeeded() and cluster.deployment("db").version == 2


def test_new_members_do_not_hold_up_the_update_that_lets_them_join() -> None:
    cluster = Quorum().deploy(members(checks=CHECK))
    cluster.is_well = lambda task: (
        task.group != "etcd4" or all(one.version == 2 for one in cluster.tasks())
    )
    cluster.deploy(members(4, checks=CHECK, user="2"))
    assert cluster.has_succeeded() and cluster.deployment("db").version == 2


@pytest.mark.parametrize(("count", "is_updated"), [(2, True), (3, False)])
def test_update_during_an_outage_does_not_cost_the_majority(count: int, is_updated: bool) -> None:
    cluster = Quorum().deploy(members(count))
    cluster.down("a")
    cluster.submit(job("db", members(count, user="2")))
    cluster.roll(60_000)
    assert bool(cluster.stops) == is_updated
    summaries = " ".join(one.summary for one in why(cluster.state, cluster.now_ms, "db"))
    assert ("peers are replaced one at a time" in summaries) != is_updated


def test_peers_on_one_node_are_reported_with_the_move_that_separates_them() -> None:
    cluster = Quorum().deploy(members(placement=on("a")))
    summary = (
        "3 of 3 peers share a (etcd1, etcd2, etcd3), so losing that node would break their quorum"
    )
    relax = "relax their placement constraints, or make another node match them"
    assert remarks(cluster) == [(summary, relax)]
    assert remarks(cluster.deploy(members())) == [(summary, "cube volume move etcd3 b")]


@pytest.mark.parametrize(
    ("nodes", "groups"),
    [("a", members()), ("abc", members()), ("abc", {"g": member("v", count=6)})],
)
def test_nothing_is_reported_where_nothing_can_be_gained(nodes: str, groups: Groups) -> None:
    assert remarks(Quorum(nodes).deploy(groups)) == []


@pytest.mark.parametrize("groups", [members(), {"etcd": member("e", count=3)}])
def test_forecast_names_the_host_that_holds_a_majority(groups: Groups) -> None:
    cluster = Quorum("ab").deploy(groups)
    voters = frozenset({"x", "y", "z"})
    hosts = forecast(cluster.state, cluster.now_ms, Surroundings(voters=voters)).hosts
    assert [host.node for host in hosts for one in host.jobs if one.loses_majority] == ["a"]
    assert risk_lines(hosts)[0].startswith("db: 2 of 3 peers share a (etcd")
    assert "fix: add a node" in risk_lines(hosts)[0]


def test_forecast_tells_a_reader_of_a_projects_file_whose_data_holds_it() -> None:
    services = {
        "db": {"image": "db", "volumes": ["./x:/x", "./data:/data"]},
        "ui": {"image": "ui", "volumes": ["./x:/x:ro"]},
    }
    project = composed({"name": "db", "services": services}, mounted(x=file())).spec
    cluster = Cluster("a", "b", "c")
    cluster.do(StoreVersion(StoredKind.CONFIG, "db.x", b"1", 1))
    submit = c.SubmitJob(project, JobId("db"), format="compose")
    voters = Surroundings(voters=frozenset("xyz"))
    (host,) = forecast_job(cluster.state, cluster.now_ms, voters, "db", submit).hosts
    db, ui = host.jobs[0].groups
    assert db.reason == f"./data is only on {host.node}"
    assert db.fix == "add x-cube: {max_loss: 1m} at the top of the compose file"
    assert ui.reason == f"it shares ./x with db, and {db.reason}"
    assert ui.fix == db.fix
