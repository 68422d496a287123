"""Tests that previews give way to production, and get none of its protection."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.deploys.previews import as_preview
from cube.data.explain.backups import watched_volumes
from cube.data.explain.missing_data import emptied_warnings, missing_data_warnings
from cube.data.protection.leases import lost_after_ms
from cube.data.volumes.claims import lost_volume_warnings
from cube.data.volumes.sets import set_or_alone
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.manager.forecast import forecast, forecast_job
from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.diagnostics.forecast import Surroundings
from cube.model.dns import DnsName, Record, RecordType
from cube.model.job import DriverName, JobSpec, JobType, PortSpec, UpdateOrder, UpdatePolicy
from cube.model.outcome import Done, JobAccepted, Rejected
from cube.model.resources import Resources
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.operations import VolumeSettings, data_key
from cube.scheduler.move_targets import move_obstacles
from cube.scheduler.standbys import next_change
from cube.sites.core.record_status import record_findings
from cube.volumes.core.backup_schedule import next_backup
from tests.fakes.scheduler_cluster import Cluster, one
from tests.support.builders import facts, job
from tests.support.volume_operations import (
    assign_standby,
    complete,
    data_on,
    finish_failover,
    record_round,
    start,
    volumes,
)

WHOLE = Resources(4000, 1, 0)
HALF = Resources(2000, 1, 0)
DAY_MS = 86_400_000
VOTERS = Surroundings(voters=frozenset({"a:7701", "b:7701", "c:7701"}))
DOCKER: dict[str, Any] = {"driver": DriverName.DOCKER, "image": "nginx"}


def with_previews(*nodes: str) -> Cluster:
    cluster = Cluster(*nodes)
    grants = ("previews=pr-*.example.com", "allow=process", "allow=priority", "port=8080")
    cluster.do(ChangeApp("pr", AppAction.GRANT, grants))
    cluster.do(ChangeApp("pr", AppAction.ASSIGN, ("job=pr-1", "job=pr-2")))
    return cluster


def deploy(cluster: Cluster, name: str, priority: int = 50, **changes: Any) -> None:
    type_ = changes.pop("type", JobType.SERVICE)
    outcome = cluster.submit(job(name, one(**changes), priority=priority, type=type_))
    assert isinstance(outcome, JobAccepted), outcome
    cluster.roll()


@pytest.mark.parametrize(
    "preview",
    [
        {"resources": WHOLE},
        {"resources": WHOLE, "priority": 100},
        {"resources": WHOLE, "mounts": volumes("pr-1_db"), **DOCKER},
        {"resources": WHOLE, "type": JobType.SYSTEM},
        {"resources": WHOLE, "type": JobType.BATCH},
        {"resources": Resources(40, 1, 0), "count": 100},
    ],
    ids=["plain", "priority", "volume", "system", "batch", "many"],
)
@pytest.mark.parametrize("priority", [1, 50])
def test_preview_gives_way_to_a_deploy_and_returns_later(
    preview: dict[str, Any], priority: int
) -> None:
    cluster = with_previews("a")
    deploy(cluster, "pr-1", **preview)
    assert cluster.live("pr-1")
    deploy(cluster, "shop", priority, resources=WHOLE)
    assert (cluster.where("shop"), cluster.where("pr-1")) == ({0: "a"}, {})
    cluster.do(c.StopJob("shop"))
    cluster.roll()
    assert cluster.live("pr-1")


def test_preview_stays_if_production_fits_elsewhere_or_nowhere() -> None:
    cluster = with_previews("a", "b")
    deploy(cluster, "pr-1", resources=WHOLE)
    before = cluster.live("pr-1")
    deploy(cluster, "shop", resources=WHOLE)
    deploy(cluster, "huge", resources=WHOLE + HALF)
    assert cluster.live("shop") and cluster.live("pr-1") == before


def test_preview_gives_way_to_scaling() -> None:
    cluster = with_previews("a")
    deploy(cluster, "shop", resources=HALF)
    deploy(cluster, "pr-1", resources=HALF)
    cluster.do(c.ScaleJob("shop", {"g": 2}))
    cluster.roll()
    assert len(cluster.live("shop")) == 2


@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("event", ["update", "drain", "loss"])
def test_preview_gives_way_to_a_replacement(order: UpdateOrder, event: str) -> None:
    cluster = with_previews("a", "b")
    shop = {"resources": WHOLE, "update": UpdatePolicy(order=order, min_healthy_ms=0), **DOCKER}
    deploy(cluster, "shop", **shop)
    deploy(cluster, "pr-1", resources=WHOLE)
    old = cluster.live("shop")[0]
    if event == "update":
        deploy(cluster, "shop", **shop, command=("new",))
    elif event == "drain":
        cluster.do(c.SetDrain(old.node_id, DAY_MS))
        cluster.plan()
        assert cluster.state.tasks[old.id].live, "it serves until the other node has its image"
    else:
        cluster.down(cluster.where("shop")[0])
    cluster.roll()
    [new] = (task for task in cluster.state.tasks.values() if task.job == "shop" and task.live)
    assert new.id != old.id and new.serving


@pytest.mark.parametrize("kind", ["move", "failover"])
def test_preview_gives_way_to_a_volume(kind: str) -> None:
    cluster = with_previews("a", "b")
    deploy(cluster, "shop", resources=WHOLE, mounts=volumes("data"), **DOCKER)
    deploy(cluster, "pr-1", resources=WHOLE)
    home, other = cluster.where("shop")[0], cluster.where("pr-1")[0]
    state = cluster.state
    data = set_or_alone(state, cluster.node(home), "data")
    assert move_obstacles(state, data, state.nodes[cluster.node(other)], cluster.now_ms) == []
    if kind == "move":
        complete(cluster, "move", home, other)
    else:
        cluster.submit(replace(state.jobs[state.job_names["shop"]].spec, max_loss_ms=60_000))
        record_round(cluster, assign_standby(cluster, home, other).id)
        cluster.down(home)
        assert start(cluster, "failover", home, other) == Done()
        finish_failover(cluster)
    cluster.roll()
    assert cluster.where("shop") == {0: other}


def test_preview_preempts_nothing_and_is_preempted_before_other_jobs() -> None:
    cluster = with_previews("a")
    cluster.do(c.ChangeSettings(preemption=True))
    deploy(cluster, "low", 1, resources=HALF)
    deploy(cluster, "pr-1", 100, resources=Resources(500, 1, 0), count=4)
    deploy(cluster, "pr-2", 100, resources=HALF)
    assert not cluster.live("pr-2") and len(cluster.live("pr-1")) == 4
    deploy(cluster, "shop", resources=HALF)
    assert cluster.live("low") and cluster.live("shop")


def test_stopping_preview_does_not_keep_other_production_off_its_node() -> None:
    cluster = with_previews("a")
    deploy(cluster, "pr-1", resources=HALF)
    cluster.submit(job("shop", one(resources=Resources(3000, 1, 0))))
    cluster.plan()
    cluster.submit(job("blog", one()))
    cluster.plan()
    assert cluster.live("blog") and not cluster.live("shop")


@pytest.mark.parametrize("held", ["host", "publish"])
@pytest.mark.parametrize("wanted", ["host", "publish"])
def test_preview_gives_up_a_port_and_cannot_take_it_back(held: str, wanted: str) -> None:
    cluster = with_previews("a")
    ports = {way: {"http": replace(PortSpec(), **{way: 8080})} for way in (held, wanted)}
    deploy(cluster, "pr-1", ports=ports[held])
    deploy(cluster, "pr-2")
    deploy(cluster, "shop", ports=ports[wanted])
    cluster.submit(job("pr-1", one(ports=ports[held])))
    cluster.roll()
    assert {task.job for task in cluster.state.tasks.values() if task.live} == {"shop", "pr-2"}


def suggestions(cluster: Cluster, name: str) -> str:
    found = why(cluster.state, cluster.now_ms, name)
    return "\n".join(hint for explanation in found for hint in explanation.suggestions)


@pytest.mark.parametrize("need", [{"resources": WHOLE}, {"ports": {"http": PortSpec(host=8080)}}])
@pytest.mark.parametrize("holder", ["shop", "pr-2"])
def test_preview_is_advised_to_shrink_only_other_previews(
    need: dict[str, Any], holder: str
) -> None:
    cluster = with_previews("a")
    deploy(cluster, holder, **need)
    cluster.submit(job("pr-1", one(**need)))
    cluster.settle()
    hints = suggestions(cluster, "pr-1")
    assert "add a node" in hints and (holder in hints) == (holder == "pr-2")


@pytest.mark.parametrize("mounts", [(), volumes("shop_db")])
@pytest.mark.parametrize("has_old_task", [False, True])
@pytest.mark.parametrize("has_preview", [False, True])
def test_suggested_reservation_includes_the_room_of_tasks_that_would_stop(
    mounts: object, has_old_task: bool, has_preview: bool
) -> None:
    cluster = with_previews("a")
    shop = {"mounts": mounts, "ports": {"http": PortSpec(host=80)}, **DOCKER}
    if has_old_task:
        deploy(cluster, "shop", resources=HALF, **shop)
    if has_preview:
        deploy(cluster, "pr-1", resources=Resources(500, 1, 0))
    cluster.submit(job("shop", one(resources=WHOLE + HALF, **shop)))
    cluster.settle()
    assert "cpu = 4 (now 6)" in suggestions(cluster, "shop")


def test_suggested_reservation_fits_on_the_node_of_the_volume() -> None:
    cluster = with_previews("a")
    shop = {"mounts": volumes("shop_db"), **DOCKER}
    deploy(cluster, "shop", resources=HALF, **shop)
    deploy(cluster, "blog", resources=Resources(1000, 1, 0))
    cluster.do(c.RegisterNode(facts("b")))
    cluster.submit(job("shop", one(resources=WHOLE + HALF, **shop)))
    cluster.settle()
    assert "cpu = 3 (now 6)" in suggestions(cluster, "shop")


def test_forecast_neither_lists_a_preview_nor_counts_its_room() -> None:
    cluster = with_previews("a", "b")
    deploy(cluster, "shop", resources=WHOLE)
    without = forecast(cluster.state, cluster.now_ms, VOTERS)
    deploy(cluster, "pr-1", resources=WHOLE, mounts=volumes("pr-1_db"), **DOCKER)
    state = cluster.state
    assert forecast(state, cluster.now_ms, VOTERS).hosts == without.hosts
    assert not forecast_job(state, cluster.now_ms, VOTERS, "pr-1", None).hosts
    for node_id in state.nodes:
        effects = forecast(state, cluster.now_ms, VOTERS, node_id).effects
        assert "pr-1" not in str(effects)


def database(name: str, **options: object) -> JobSpec:
    mount = {"type": "volume", "source": f"{name}_db", "target": "/var/lib/postgresql/data"}
    group = {"image": "postgres:17", "mounts": [mount], "stop_timeout": "1h"}
    max_loss = {"max_loss": options.pop("project")} if "project" in options else {}
    tree = {
        "name": name,
        "type": "service",
        "groups": {"g": group},
        "volumes": {f"{name}_db": options},
    }
    return parse_tree(tree | max_loss)


PROTECTIONS = [
    {},
    {"project": "1m"},
    {"max_loss": "1m", "backup": "1h"},
]


@pytest.mark.parametrize("options", PROTECTIONS)
@pytest.mark.parametrize("fate", [c.Noop(), c.StopJob("pr-1"), c.DeleteJob("pr-1")])
def test_preview_has_no_backup_standby_or_lease(options: dict[str, str], fate: c.Body) -> None:
    cluster = with_previews("a", "b", "c")
    settings = VolumeSettings(repository="/backups")
    cluster.do(c.ChangeSettings(volumes=settings))
    cluster.submit(database("pr-1", **options))
    cluster.roll()
    task = cluster.live("pr-1")[0]
    home = cluster.where("pr-1")[0]
    assert lost_after_ms(cluster.state, task) is None
    cluster.do(fate)
    later_ms = cluster.now_ms + 2 * DAY_MS
    assert next_backup(cluster.state, task.node_id, later_ms) is None
    assert next_change(cluster.state, task.node_id, later_ms, "seed") is None
    assert watched_volumes(cluster.state, later_ms) == []
    assert isinstance(start(cluster, "backup", home, home, ("pr-1_db",)), Rejected)


@pytest.mark.parametrize("options", PROTECTIONS)
def test_previews_spec_stops_promptly_and_can_be_edited(options: dict[str, str]) -> None:
    spec = as_preview(database("pr-1", **options))
    assert spec.groups["g"].stop_timeout_ms == 10_000
    assert parse_tree(render(spec)) == spec == as_preview(spec)


@pytest.mark.parametrize(("name", "count"), [("pr-1", 0), ("shop", 1)])
def test_only_productions_data_causes_warnings(name: str, count: int) -> None:
    cluster = with_previews("a", "b")
    deploy(cluster, name, mounts=volumes(f"{name}_db"), **DOCKER)
    home = cluster.where(name)[0]
    now_ms = cluster.now_ms
    data = replace(
        data_on(cluster, home, f"{name}_db"), missing_since_ms=now_ms, emptied_at_ms=now_ms
    )
    storage = replace(cluster.state.storage, data={data_key(data.node_id, data.name): data})
    state = replace(cluster.state, storage=storage)
    assert len(missing_data_warnings(state)) == count
    assert len(emptied_warnings(state, now_ms, is_suspicious=False)) == count
    cluster.down(home)
    cluster.do(c.RemoveNode(data.node_id))
    assert len(lost_volume_warnings(cluster.state.volumes, cluster.state.apps)) == count


@pytest.mark.parametrize(("name", "count"), [("pr-1", 0), ("shop", 1)])
def test_only_productions_dns_records_cause_findings(name: str, count: int) -> None:
    state = with_previews("a").state
    ingress = state.settings.ingress
    dns = replace(ingress.dns, provider="hetzner", zone="example.com")
    settings = replace(state.settings, ingress=replace(ingress, dns=dns))
    names = {f"{name}.example.com": DnsName(seen=(Record(RecordType.A, "192.0.2.1"),))}
    assert len(list(record_findings(replace(state, settings=settings, dns_names=names)))) == count
