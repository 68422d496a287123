"""Tests for the suggestions made by `cube why`. Each suggestion is applied to check that it works."""

import pytest

from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.job import (
    Constraint,
    CronSpec,
    DockerOptions,
    DriverName,
    GroupSpec,
    JobType,
    Operator,
    Placement,
    PortSpec,
)
from cube.model.launch import DriverInfo
from cube.model.lifecycle import NodeStatus
from cube.model.resources import DISK_FACT, DISK_SHORT, Resources
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import GIB, facts, group, job
from tests.support.properties.remedy import check

MIB = 1 << 20
DISK = Constraint("node.labels.disk", Operator.EQ, "ssd")
ZONE = Constraint("node.labels.zone", Operator.EQ, "a")


def suggestions_for(cluster: Cluster, name: str = "web") -> list[str]:
    """Return the suggestions for a job, after checking that each one allows a task to be placed."""
    state = cluster.state
    check(state, cluster.now_ms, name)
    assert cluster.state is state
    explanations = [one for one in why(state, cluster.now_ms, name) if one.kind != "failing"]
    assert len(explanations) == 1
    return list(explanations[0].suggestions)


def test_why_command_suggests_how_to_make_an_unavailable_node_accept_tasks() -> None:
    cluster = Cluster("n")
    cluster.submit(web(1))
    node = cluster.node("n")
    cluster.do(c.SetEligibility(node, False))
    assert suggestions_for(cluster)[0] == "cube node uncordon n"
    cluster.do(c.SetEligibility(node, True))
    cluster.do(c.SetDrain(node, 60_000))
    assert suggestions_for(cluster)[0] == "cube node undrain n"
    cluster.do(c.SetDrain(node, None))
    cluster.do(c.SetNodeStatus(1, node, NodeStatus.SUSPECT, "silent"))
    assert suggestions_for(cluster)[0] == "bring node n back (it is suspect)"
    cluster.do(c.SetNodeStatus(1, node, NodeStatus.READY))
    drivers = {"process": DriverInfo("process", False, "engine is down")}
    cluster.do(c.RegisterNode(facts("n", drivers=drivers)))
    assert suggestions_for(cluster)[0] == "repair the process driver on n"
    full = DriverInfo("process", False, "less than 1 GiB is free", {DISK_FACT: DISK_SHORT})
    cluster.do(c.RegisterNode(facts("n", drivers={"process": full})))
    assert suggestions_for(cluster)[0] == "free disk space on n"
    cluster.do(c.RegisterNode(facts("n", drivers={})))
    assert suggestions_for(cluster)[0] == (
        'in the agent configuration of n: [drivers.process] enabled = "on"'
    )


ADD_NODE_HINT = "add a node with {} free: cube host add USER@HOST"
LABEL_HINT = "add a node with {} free: cube agent --join HOST:PORT"
NO_CAPACITY_CASES: list[tuple[GroupSpec, list[str]]] = [
    (
        group(resources=Resources(5000, GIB, 0)),
        [
            "in the job file: groups.g.resources.cpu = 4 (now 5)",
            ADD_NODE_HINT.format("5 cores and 1GiB of memory"),
        ],
    ),
    (
        group(count=3, resources=Resources(100, 9 * GIB, 0)),
        [
            'in the job file: groups.g.resources.memory = "4GiB" (now 9GiB)',
        ],
    ),
    (
        group(resources=Resources(100, GIB, 101 * GIB)),
        [
            'in the job file: groups.g.resources.disk = "100GiB" (now 101GiB)',
            ADD_NODE_HINT.format("0.1 cores, 1GiB of memory and 101GiB of disk"),
        ],
    ),
    (
        group(resources=Resources(8000, 9 * GIB, 0)),
        [
            'in the job file: groups.g.resources.cpu = 4 (now 8), groups.g.resources.memory = "8GiB"'
            " (now 9GiB)",
            ADD_NODE_HINT.format("8 cores and 9GiB of memory"),
        ],
    ),
]


@pytest.mark.parametrize(("spec", "hints"), NO_CAPACITY_CASES)
def test_why_command_suggests_smaller_resources_or_a_new_node_when_nothing_fits(
    spec: GroupSpec, hints: list[str]
) -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("web", {"g": spec}))
    assert suggestions_for(cluster) == hints


def test_why_command_suggests_relaxing_or_removing_a_constraint_or_making_a_node_satisfy_it() -> (
    None
):
    cluster = Cluster()
    cluster.do(c.RegisterNode(facts("n", labels={"disk": "hdd"})))
    cluster.submit(web(1, placement=Placement(constraints=(DISK,))))
    assert suggestions_for(cluster) == [
        "in the job file: groups.g.placement.constraints: node.labels.disk == ssd → "
        "node.labels.disk in [ssd, hdd]",
        "in the job file: groups.g.placement.constraints: remove node.labels.disk == ssd",
        "cube node label n disk=ssd",
        LABEL_HINT.format("0.1 cores and 64MiB of memory") + " --label disk=ssd",
    ]


def test_why_command_suggests_only_a_new_node_if_the_existing_node_has_several_problems() -> None:
    """The only node fails two constraints, is cordoned and is too small."""
    cluster = Cluster("a")
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.submit(
        web(1, resources=Resources(5000, GIB, 0), placement=Placement(constraints=(DISK, ZONE)))
    )
    assert suggestions_for(cluster) == [
        LABEL_HINT.format("5 cores and 1GiB of memory") + " --label disk=ssd --label zone=a"
    ]


def test_why_command_omits_a_suggestion_that_would_not_place_the_task() -> None:
    """The cordoned node has enough capacity, but a higher-priority job would get it first."""
    cluster = Cluster("a")
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.submit(job("first", one(resources=Resources(4000, 1, 0)), priority=90))
    cluster.submit(web(1, resources=Resources(1000, 1, 0)))
    assert "cube node uncordon a" not in suggestions_for(cluster)
    assert suggestions_for(cluster, "first")[0] == "cube node uncordon a"


def test_why_command_suggests_raising_the_limit_on_tasks_per_node() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(5, placement=Placement(max_per_node=1)))
    cluster.settle()
    assert (
        suggestions_for(cluster)[0]
        == "in the job file: groups.g.placement.max_per_node = 3 (now 1)"
    )


def test_why_command_suggests_fixes_when_no_host_port_is_available() -> None:
    cluster = Cluster("a")
    cluster.submit(job("first", one(ports={"http": PortSpec(host=80)})))
    cluster.settle()
    cluster.submit(web(1, ports={"http": PortSpec(host=80)}))
    assert suggestions_for(cluster) == [
        'in the job file: groups.g.ports.http.host = "any" (now 80): a free one',
        "cube stop first (it uses the port on a)",
        ADD_NODE_HINT.format("0.1 cores and 64MiB of memory"),
    ]
    cluster.do(c.RegisterNode(facts("n", port_first=2, port_last=1)))
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.submit(job("any", one(ports={"p": PortSpec()})))
    assert "widen [bind] port_range of n to 2-2" in suggestions_for(cluster, "any")


def test_why_command_suggests_scaling_down_another_job_to_free_capacity() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(job("low", one(count=8, resources=Resources(1000, 1, 0)), priority=10))
    cluster.settle()
    cluster.submit(web(1, resources=Resources(3000, 1, 0)))
    hints = suggestions_for(cluster)
    scaled = [hint for hint in hints if hint.startswith("cube scale")]
    assert scaled == ["cube scale low/g=3 (now 8)"]


def test_why_command_offers_suggestions_that_place_only_some_of_the_tasks() -> None:
    cluster = Cluster("a", "b")
    for name in ("a", "b"):
        cluster.do(c.SetEligibility(cluster.node(name), False))
    cluster.submit(job("each", one(), type=JobType.SYSTEM))
    assert not [one for one in why(cluster.state, cluster.now_ms, "each") if one.suggestions]
    cluster.submit(web(60, placement=Placement(max_per_node=3)))
    hints = suggestions_for(cluster)
    assert hints == [
        "cube node uncordon a (places 3 of 60)",
        "cube node uncordon b (places 3 of 60)",
    ]


def test_why_command_suggests_starting_a_stopped_dependency() -> None:
    cluster = Cluster("a")
    cluster.submit(job("db"))
    cluster.settle()
    cluster.do(c.StopJob("db"))
    cluster.submit(web(1, depends_on=("db/g",)))
    cluster.settle()
    [found] = why(cluster.state, cluster.now_ms, "web")
    assert found.suggestions == ("cube start db",)


def test_why_command_gives_suggestions_for_an_unplaced_cron_run() -> None:
    cluster = Cluster("a")
    schedule = CronSpec("* * * * *")
    cluster.submit(job("nightly", one(), type=JobType.CRON, cron=schedule))
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.now_ms += 60_000
    cluster.settle()
    found = why(cluster.state, cluster.now_ms, "nightly")
    assert [one.suggestions[:1] for one in found] == [(), ("cube node uncordon a",)]


def test_why_command_suggests_adding_a_node_or_enabling_a_missing_driver() -> None:
    cluster = Cluster()
    cluster.submit(web(1))
    assert suggestions_for(cluster) == [ADD_NODE_HINT.format("0.1 cores and 64MiB of memory")]
    cluster.do(c.RegisterNode(facts("n", drivers={"process": DriverInfo("process", True)})))
    cluster.submit(job("shop", one(driver=DriverName.DOCKER, image="busybox", command=())))
    assert suggestions_for(cluster, "shop")[0] == (
        'in the agent configuration of n: [drivers.docker] enabled = "on"'
    )


def test_why_command_suggests_allowing_a_docker_option_that_no_node_allows() -> None:
    cluster = Cluster()
    allows = DriverInfo("docker", True, attributes={"allow": "bind"})
    cluster.do(c.RegisterNode(facts("n", drivers={"docker": allows})))
    docker = {"driver": DriverName.DOCKER, "image": "busybox", "command": ()}
    cluster.submit(job("shop", one(**docker, docker=DockerOptions(privileged=True))))
    assert suggestions_for(cluster, "shop")[0] == (
        'in the agent configuration of n: [drivers.docker] allow = ["bind", "privileged"]'
    )


def test_why_command_suggests_allowing_a_user_that_no_node_allows() -> None:
    cluster = Cluster()
    allows = DriverInfo("process", True, attributes={"allow": "user:nobody"})
    cluster.do(c.RegisterNode(facts("n", drivers={"process": allows})))
    cluster.submit(web(1, user="alice"))
    [found] = why(cluster.state, cluster.now_ms, "web")
    assert "alice" in str(found.nodes) and "[drivers.process] users" in str(found.nodes)
    assert found.suggestions[0] == (
        'in the agent configuration of n: [drivers.process] users = ["alice", "nobody"]'
    )


def test_why_command_does_not_suggest_adding_a_node_when_a_constraint_requires_a_node_name() -> (
    None
):
    cluster = Cluster("n")
    only = Constraint("node.name", Operator.EQ, "m")
    cluster.submit(web(1, placement=Placement(constraints=(only,))))
    assert not any("add a node" in hint for hint in suggestions_for(cluster))
    assert NodeId("dry-run-node") not in cluster.state.nodes


def test_why_command_suggests_restoring_a_node_label_required_by_a_running_task() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.SetLabels(cluster.node("a"), {"zone": "a"}))
    cluster.submit(web(1, placement=Placement(constraints=(ZONE,))))
    cluster.roll()
    cluster.do(c.SetLabels(cluster.node("a"), {}))
    cluster.roll()
    # The suggestion that avoids moving the task comes first.
    hints = suggestions_for(cluster)
    assert hints[0] == "cube node label a zone=a"
    assert "cube node label b zone=a" in hints


def test_why_command_suggests_adding_the_new_name_of_a_renamed_node_to_the_constraint() -> None:
    cluster = Cluster("a", "b")
    named = Constraint("node.labels.name", Operator.EQ, "old")
    cluster.do(c.SetLabels(cluster.node("b"), {"name": "old"}))
    cluster.submit(web(1, placement=Placement(constraints=(named,))))
    cluster.roll()
    for node in ("a", "b"):
        cluster.do(c.SetLabels(cluster.node(node), {"name": node}))
    cluster.roll()
    assert any("node.labels.name in [old, b]" in hint for hint in suggestions_for(cluster)), (
        suggestions_for(cluster)
    )


def test_suggestion_for_a_taken_host_port_uses_the_syntax_of_a_compose_file() -> None:
    cluster = Cluster("a")
    cluster.submit(job("first", one(ports={"http": PortSpec(host=80)})))
    cluster.settle()
    cluster.submit(web(1, ports={"http": PortSpec(host=80)}), "compose")
    assert suggestions_for(cluster)[0] == (
        "in the compose file: services.g.ports: omit the host port 80 to use any free port"
    )
