"""Tests for the forecast of what happens to each job if a host dies."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cube.manager import forecast as forecasting
from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.cluster import ClusterSettings
from cube.model.diagnostics.forecast import Surroundings
from cube.model.ids import JobId
from cube.model.job import (
    Constraint,
    CronSpec,
    DockerOptions,
    DriverName,
    GroupSpec,
    JobType,
    MountSpec,
    MountType,
    Placement,
    PortSpec,
    VolumeOptions,
)
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import NodeReason
from cube.model.resources import Resources
from cube.model.views.forecast import GroupForecastView, HostForecastView
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.builders import facts, group, job
from tests.support.failovers import LEASE_MS, MANUAL, StandbyCluster, database
from tests.support.volume_operations import volumes

DIGEST = "sha256:" + "a" * 64
BIG = Resources(3000, 0, 0)  # a node has 4000
ON_A = Placement(constraints=(Constraint("node.name", value="a"),))


def around(cluster: Cluster, voters: str = "abc", silent: str = "", **more: Any) -> Surroundings:
    def members(names: str) -> frozenset[str]:
        return frozenset(cluster.state.nodes[cluster.node(name)].facts.member for name in names)

    return Surroundings(voters=members(voters), silent=members(silent), **more)


def host(cluster: Cluster, node: str = "a", **facts: Any) -> HostForecastView:
    found = forecast(cluster.state, cluster.now_ms, around(cluster, **facts))
    return next(one for one in found.hosts if one.node == node)


def fate(cluster: Cluster, name: str = "web", node: str = "a", **facts: Any) -> GroupForecastView:
    return next(one for one in host(cluster, node, **facts).jobs if one.job == name).groups[0]


def outcomes(cluster: Cluster, node: str = "a", **facts: Any) -> dict[str, str]:
    return {one.job: one.outcome for one in host(cluster, node, **facts).jobs}


def running(*nodes: str, **changes: Any) -> Cluster:
    cluster = Cluster("a", "b", "c")
    cluster.running(web(len(nodes), **changes), *nodes)
    cluster.roll()
    return cluster


def container(**changes: Any) -> GroupSpec:
    return group(**{"driver": DriverName.DOCKER, "image": "shop:1", **changes})


@pytest.mark.parametrize(
    ("nodes", "changes", "outcome", "words"),
    [
        ("b", {}, "stays_up", ""),
        ("ab", {}, "stays_up", ""),
        ("a", {}, "comes_back", ""),
        ("aa", {}, "comes_back", "cube rebalance"),
        ("a", {"placement": ON_A}, "stays_down", "relax groups.g.placement.constraints"),
        ("a", {"mounts": volumes("data")}, "stays_down", 'add max_loss = "1m" at the top'),
        ("ab", {"mounts": volumes("data")}, "stays_up", "a task stays down"),
        (
            "a",
            {"mounts": (MountSpec(MountType.BIND, "/d", "/srv/d", create=True),)},
            "stays_down",
            "host directory",
        ),
    ],
)
def test_group_on_lost_host_has_the_fate_that_its_spec_implies(
    nodes: str, changes: dict[str, Any], outcome: str, words: str
) -> None:
    found = fate(running(*nodes, **changes))
    assert found.outcome == outcome
    assert words in f"{found.reason} {found.fix}"


def test_replacement_waits_for_the_grace_or_for_the_lease() -> None:
    assert fate(running("a")).back_after_ms == 10_000 + 2_000
    assert fate(running("a", at_most_one=True)).back_after_ms == 42_400 + 2_000


def test_cordoned_nodes_leave_a_group_down_until_one_is_uncordoned() -> None:
    cluster = running("a")
    for name in "bc":
        cluster.do(c.SetEligibility(cluster.node(name), eligible=False))
    assert (fate(cluster).outcome, fate(cluster).fix) == ("stays_down", "cube node uncordon b")


def test_group_stays_down_if_the_other_nodes_lack_its_driver() -> None:
    cluster = Cluster("a", facts("b", drivers={}), facts("c", drivers={}))
    cluster.running(web(1), "a")
    assert "no working driver on 2 of 2 nodes" in fate(cluster).reason


@pytest.mark.parametrize(
    "scarce", [{"resources": Resources(1500, 0, 0)}, {"ports": {"http": PortSpec(host=80)}}]
)
def test_displaced_jobs_compete_by_priority_for_what_is_left(scarce: dict[str, Any]) -> None:
    cluster = Cluster("a", "b", "c")
    cluster.running(job("full", {"g": group(resources=Resources(2000, 0, 0))}), "b")
    cluster.do(c.SetEligibility(cluster.node("c"), eligible=False))
    cluster.running(job("high", {"g": group(**scarce)}, priority=60), "a")
    cluster.running(job("low", {"g": group(**scarce)}), "b" if "ports" in scarce else "a")
    expected = ("stays_down", "stays_up") if "ports" in scarce else ("comes_back", "stays_down")
    assert outcomes(cluster) == {"full": "stays_up", "high": expected[0], "low": expected[1]}


def test_job_on_a_survivor_stays_down_if_a_displaced_job_preempts_it() -> None:
    cluster = Cluster("a", "b", "c")
    settings = ClusterSettings(preemption=True)
    cluster.state = msgspec.structs.replace(cluster.state, settings=settings)
    for name, node, priority in ("high", "a", 90), ("low", "b", 10), ("peer", "c", 90):
        cluster.running(job(name, {"g": group(resources=BIG)}, priority=priority), node)
    assert outcomes(cluster) == {"high": "comes_back", "low": "stays_down", "peer": "stays_up"}
    assert "higher priority" in fate(cluster, "low").reason


@pytest.mark.parametrize(
    ("voters", "silent", "keeps", "fix"),
    [
        ("abc", "", True, ""),
        ("b", "", True, ""),
        ("a", "", False, "make sure that three nodes are voters (cube raft members)"),
        ("abc", "c", False, "bring c back"),
    ],
)
def test_without_a_quorum_nothing_is_replaced_and_leased_tasks_stop_everywhere(
    voters: str, silent: str, keeps: bool, fix: str
) -> None:
    cluster = running("a")
    cluster.running(job("other"), "b")
    cluster.running(job("single", {"g": group(at_most_one=True)}), "b")
    cluster.submit(job("nightly", type=JobType.CRON, cron=CronSpec("0 3 * * *")))
    found = host(cluster, voters=voters, silent=silent)
    assert (found.keeps_quorum, found.quorum_fix) == (keeps, fix)
    assert {one.job: one.outcome for one in found.jobs} == {
        "web": "comes_back" if keeps else "stays_down",
        "other": "stays_up",
        "single": "stays_up" if keeps else "stays_down",
        "nightly": "stays_up" if keeps else "stays_down",
    }


def test_mass_failure_delays_replacements_or_prevents_them() -> None:
    cluster = Cluster(*"abcde")
    cluster.running(web(1), "a")
    for name in "de":
        cluster.down(name)
    assert fate(cluster).back_after_ms == 60_000 + 2_000
    for name in "de":
        cluster.do(
            c.SetNodeStatus(cluster.term, cluster.node(name), NodeStatus.SUSPECT, NodeReason.BRAKED)
        )
    assert "more than half" in fate(cluster).reason


@pytest.mark.parametrize(
    ("changes", "lacked", "nodes", "outcome"),
    [
        ({}, "shop:1", "bc", "stays_down"),
        ({}, "shop:1", "b", "comes_back"),
        ({"image": f"shop@{DIGEST}"}, f"shop@{DIGEST}", "bc", "stays_down"),
        (
            {"image": f"shop@{DIGEST}", "docker": DockerOptions(pull="never")},
            f"shop@{DIGEST}",
            "bc",
            "stays_down",
        ),
        ({"mounts": (MountSpec(MountType.BIND, "/d", "/srv/d"),)}, "/srv/d", "bc", "stays_down"),
        ({"mounts": (MountSpec(MountType.BIND, "/d", "/srv/d"),)}, "/srv/d", "abc", "comes_back"),
    ],
)
def test_group_stays_down_only_if_no_other_node_can_get_its_image_and_paths(
    changes: dict[str, Any], lacked: str, nodes: str, outcome: str
) -> None:
    cluster = Cluster("a", "b", "c")
    cluster.running(job("web", {"g": container(**changes)}), "a")
    found = fate(cluster, absent={cluster.node(name): frozenset({lacked}) for name in nodes})
    assert found.outcome == outcome
    assert outcome == "comes_back" or lacked.partition("@")[0] in found.reason


def test_group_stays_down_if_only_the_lost_host_has_a_blob_of_its_image() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.running(job("web", {"g": container(image=f"shop@{DIGEST}")}), "a")
    absent = {cluster.node(name): frozenset({f"shop@{DIGEST}"}) for name in "bc"}
    sole = frozenset({(DIGEST, cluster.node("a"))})
    assert fate(cluster, absent=absent, sole_copies=sole).outcome == "stays_down"


def test_volume_with_a_fresh_standby_comes_back_without_its_last_writes() -> None:
    cluster = StandbyCluster()
    cluster.now_ms += 7_000
    found = fate(cluster, "db")
    assert (found.outcome, found.back_after_ms, found.loses_ms) == (
        "comes_back",
        LEASE_MS + 2_000,
        7_000,
    )
    failovers = forecast(cluster.state, cluster.now_ms, around(cluster)).failovers
    assert failovers == {(cluster.node("a"), "data")}


def wait(cluster: StandbyCluster) -> None:
    cluster.now_ms += 30_001


def cordon(cluster: StandbyCluster) -> None:
    for node_id in set(cluster.state.nodes) - {cluster.node("a")}:
        cluster.do(c.SetEligibility(node_id, eligible=False))


def build_another_image(cluster: StandbyCluster) -> None:
    cluster.do(
        msgspec.structs.replace(cluster.next_round(), missing_image="db", image_differs=True)
    )


def fill(cluster: StandbyCluster) -> None:
    cluster.running(job("big", {"g": group(resources=Resources(3950, 0, 0))}), "b")


@pytest.mark.parametrize(
    ("made", "event", "words"),
    [
        ({"spec": database(failover=MANUAL)}, None, "only with cube volume failover data"),
        (
            {"spec": database(options=VolumeOptions()), "target": ""},
            None,
            "volume data is only on a",
        ),
        ({"target": ""}, None, "has no standby yet"),
        ({"target": ""}, lambda cluster: cluster.assign_standby("b"), "has no copy yet"),
        ({"target": ""}, cordon, "cube node uncordon b"),
        ({}, build_another_image, "the image db on b differs from the one on a"),
        ({}, wait, "more than max_loss behind"),
        ({}, fill, "cannot fail over to b: not enough CPU on b"),
        ({}, lambda cluster: cluster.down("b"), "b is not ready"),
    ],
)
def test_volume_stays_down_if_its_standby_cannot_take_over(
    made: dict[str, Any], event: Callable[[StandbyCluster], object] | None, words: str
) -> None:
    cluster = StandbyCluster(**made)
    if event is not None:
        event(cluster)
    found = fate(cluster, "db", voters="acd")
    assert (found.outcome, words in f"{found.reason} {found.fix}") == ("stays_down", True), found


def test_volume_stays_down_if_its_standby_lacks_the_image() -> None:
    cluster = StandbyCluster()
    found = fate(cluster, "db", absent={cluster.node("b"): frozenset({"db"})})
    assert (found.outcome, found.fix) == ("stays_down", "cube image push db, and deploy again")


def test_fix_for_a_compose_job_uses_the_keys_of_compose_files() -> None:
    cluster = Cluster("a", "b", "c")
    site = group(ingress=("a.example.com",), ports={"http": PortSpec()})
    spec = job("web", {"db": container(mounts=volumes("data")), "app": site})
    cluster.do(c.SubmitJob(spec, JobId("web"), format="compose"))
    for name in spec.groups:
        cluster.assign("web", name, [0], "a")
    app, db = host(cluster).jobs[0].groups
    assert (
        app.fix == "if it keeps no state, set services.app.deploy.replicas to 2 to avoid downtime"
    )
    assert db.fix == "add x-cube: {max_loss: 1m} at the top of the compose file"


def test_groups_that_need_a_group_that_stays_down_say_so() -> None:
    cluster = Cluster("a", "b", "c")
    groups = {
        "vpn": container(placement=ON_A),
        "app": container(docker=DockerOptions(network_mode="group:vpn")),
        "web": container(depends_on=("vpn",)),
    }
    cluster.running(job("web", groups), "a")
    assert [(one.outcome, one.reason) for one in host(cluster).jobs[0].groups[::2]] == [
        ("stays_down", "it shares the network of vpn, which stays down"),
        ("comes_back", "it depends on vpn, which stays down"),
    ]


def test_only_jobs_that_are_meant_to_run_are_listed() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.running(job("batch", type=JobType.BATCH), "a")
    [done] = cluster.running(job("done", type=JobType.BATCH), "a")
    cluster.report(done, "completed", exit_code=0, released=True)
    cluster.running(job("stopped"), "a")
    cluster.do(c.StopJob("stopped"))
    cluster.submit(job("zero", {"g": group(count=0)}))
    cluster.submit(job("agent", type=JobType.SYSTEM))
    cluster.submit(job("lonely", {"g": group(placement=ON_A)}, type=JobType.SYSTEM))
    for name, placement in ("tick", Placement()), ("tock", ON_A):
        groups = {"g": group(placement=placement)}
        cluster.submit(job(name, groups, type=JobType.CRON, cron=CronSpec("0 3 * * *")))
    assert outcomes(cluster) == {
        "agent": "stays_up",
        "batch": "comes_back",
        "lonely": "stays_down",
        "tick": "stays_up",
        "tock": "stays_down",
    }


@pytest.mark.parametrize(
    "changes", [{"command": ("broken",)}, {"resources": Resources(9000, 0, 0)}]
)
def test_job_that_is_down_already_stays_down_whichever_host_dies(changes: dict[str, Any]) -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(1, **changes))
    cluster.settle()
    assert {fate(cluster, node=name).reason for name in "abc"} == {"it is already down"}


@pytest.mark.parametrize("state", ["preparing", "starting"])
@pytest.mark.parametrize(("reason", "outcome"), [("", "stays_up"), ("pull_failed", "stays_down")])
def test_group_whose_start_is_being_retried_is_down_already(
    state: str, reason: str, outcome: str
) -> None:
    cluster = Cluster("a", "b", "c")
    cluster.submit(web(1))
    cluster.assign("web", "g", [0], "a")
    cluster.report(cluster.live("web")[0], state, reason=reason)
    assert fate(cluster, node="b").outcome == outcome


def test_hosts_beyond_the_work_limit_are_named_as_unchecked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forecasting, "WORK_MAX", 1)
    cluster = running("a")
    found = forecast(cluster.state, cluster.now_ms, around(cluster))
    assert ([one.node for one in found.hosts], found.unchecked) == (["a"], ("b", "c"))
