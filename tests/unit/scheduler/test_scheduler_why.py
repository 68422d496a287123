"""What `cube why` says, and that every filter of it checks and explains."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cube.cli.files.compose import in_its_words
from cube.manager import suggestions
from cube.model import commands as c
from cube.model.cluster import Node
from cube.model.deployment import DeploymentAction
from cube.model.diagnostics.explain import Explanation
from cube.model.job import (
    CheckSpec,
    CheckType,
    Constraint,
    DockerOptions,
    DriverName,
    GroupSpec,
    JobType,
    Operator,
    Placement,
    PortSpec,
    ReschedulePolicy,
)
from cube.model.launch import DriverInfo
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.resources import Resources
from cube.model.security.privileges import ALLOW
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster, one, web
from tests.support.builders import GIB, World, facts, group, job, job_spec


def why(cluster: Cluster, name: str = "web") -> list[Explanation]:
    return explain(cluster.state, cluster.now_ms, name)


def only(cluster: Cluster, name: str = "web") -> Explanation:
    found = why(cluster, name)
    assert len(found) == 1, found
    return found[0]


def set_up(cluster: Cluster, case: str) -> None:
    """Node n is made unfit in one way."""
    node = cluster.node("n")
    match case:
        case "not_ready":
            cluster.do(c.SetNodeStatus(1, node, NodeStatus.SUSPECT, "gossip says suspect"))
        case "ineligible":
            cluster.do(c.SetEligibility(node, False))
        case "draining":
            cluster.do(c.SetDrain(node, 60_000))
        case "driver":
            drivers = {"process": DriverInfo("process", False, "engine is down")}
            cluster.do(c.RegisterNode(facts("n", drivers=drivers)))
        case "not_allowed":
            info = DriverInfo("docker", True, attributes={"allow": "cap_add"})
            cluster.do(c.RegisterNode(facts("n", drivers={"docker": info})))
        case "port":
            cluster.submit(job("first", one(ports={"http": PortSpec(host=80)})))
            cluster.plan()
        case "port_range":
            cluster.do(c.RegisterNode(facts("n", port_first=2, port_last=1)))
        case _:
            pass  # the group asks for what the node never had


CASES: list[tuple[str, GroupSpec, str, str]] = [
    ("not_ready", group(), "ready", "suspect"),
    ("ineligible", group(), "eligible", "cordoned"),
    ("draining", group(), "not draining", "draining"),
    ("driver", group(), "process", "unhealthy"),
    (
        "not_allowed",
        group(
            driver=DriverName.DOCKER,
            docker=DockerOptions(privileged=True, cap_add=("NET_ADMIN",), gpus="all"),
        ),
        "",
        "",
    ),
    (
        "constraint",
        group(
            placement=Placement(constraints=(Constraint("node.labels.disk", Operator.EQ, "ssd"),))
        ),
        "node.labels.disk == ssd",
        "not set",
    ),
    (
        "cpu",
        group(resources=Resources(5000, GIB, 0)),
        "5",
        "4 free",
    ),
    (
        "memory",
        group(resources=Resources(100, 9 * GIB, 0)),
        "9 GiB",
        "8 GiB free",
    ),
    (
        "disk",
        group(resources=Resources(100, GIB, 101 * GIB)),
        "101 GiB",
        "100 GiB free",
    ),
    (
        "port",
        group(ports={"http": PortSpec(host=80)}),
        "80/tcp",
        "first.g.0",
    ),
    ("port_range", group(ports={"p": PortSpec()}), "1", "0"),
]


SUMMED_UP = {
    "not_ready": "1 of 1 nodes is not ready",
    "ineligible": "1 of 1 nodes is cordoned",
    "draining": "1 of 1 nodes is draining",
    "driver": "no working driver on 1 of 1 nodes",
    "not_allowed": "not allowed on 1 of 1 nodes",
    "constraint": "constraint not met on 1 of 1 nodes",
    "cpu": "not enough CPU on 1 of 1 nodes",
    "memory": "not enough memory on 1 of 1 nodes",
    "disk": "not enough disk space on 1 of 1 nodes",
    "port": "port in use on 1 of 1 nodes",
    "port_range": "not enough free ports on 1 of 1 nodes",
}


@pytest.mark.parametrize(("code", "spec", "need", "have"), CASES, ids=[x[0] for x in CASES])
def test_each_filter_checks_and_explains(code: str, spec: GroupSpec, need: str, have: str) -> None:
    cluster = Cluster("n")
    set_up(cluster, code)
    cluster.submit(job("web", {"g": spec}))
    assert cluster.plan().command is None
    found = only(cluster)
    assert (found.kind, found.slots) == ("unplaced", (0,))
    assert found.summary == f"1 task cannot be placed: {SUMMED_UP[code]}"
    [node] = found.nodes
    assert node.node == "n"
    assert [(reason.code, reason.need, reason.have) for reason in node.reasons] == [
        (code, need, have)
    ]


def test_every_node_with_every_reason() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.submit(web(1, resources=Resources(5000, 9 * GIB, 0)))
    found = only(cluster)
    assert [(node.node, [reason.code for reason in node.reasons]) for node in found.nodes] == [
        ("a", ["ineligible", "cpu", "memory"]),
        ("b", ["cpu", "memory"]),
    ]


def test_max_per_node_and_a_part_that_is_placed() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(3, placement=Placement(max_per_node=1)))
    cluster.settle()
    found = only(cluster)
    assert (found.kind, found.slots) == ("unplaced", (2,))
    assert {reason.code for node in found.nodes for reason in node.reasons} == {"max_per_node"}


def test_what_is_as_wanted_has_no_explanation() -> None:
    cluster = Cluster("a")
    cluster.submit(web(2))
    assert only(cluster).kind == "waiting"  # no plan was made yet
    cluster.plan()
    assert {one.kind for one in why(cluster)} == {"waiting"}
    cluster.settle()
    assert why(cluster) == []
    assert why(cluster, "nothing") == []


def test_no_nodes_at_all() -> None:
    cluster = Cluster()
    cluster.submit(web(1))
    assert cluster.plan().command is None
    assert only(cluster).summary == "1 task cannot be placed: there are no nodes"


def test_a_failing_task_that_backs_off() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, reschedule=ReschedulePolicy(delay_ms=8000)))
    cluster.settle()
    cluster.fail(cluster.live("web")[0], exit_code=3)
    cluster.now_ms += 3000
    found = only(cluster)
    assert found.kind == "failing"
    assert "next attempt in 5s" in found.summary
    assert "exit code 3" in found.summary
    assert [reason.code for reason in found.reasons] == ["exited", "backoff"]
    assert found.suggestions == ("cube logs web.g.0",)


def test_a_task_that_is_given_up() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(reschedule=ReschedulePolicy(attempts=1)), type=JobType.BATCH))
    cluster.settle()
    for _ in range(2):
        cluster.fail(cluster.live("work")[0])
        cluster.now_ms += 60_000
        cluster.settle()
    found = only(cluster, "work")
    assert found.kind == "failing"
    assert found.summary.startswith("gave up on 1 task: ")


def test_a_task_that_restarts_in_place() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    task = cluster.live("web")[0]
    cluster.report(
        task.id, "pending", attempt=2, reason="exited", message="exit code 7", exit_code=7
    )
    found = only(cluster)
    assert (found.kind, found.summary) == ("failing", "1 task restarting: exit code 7")
    assert cluster.state.tasks[task.id].state is TaskState.PENDING


def test_a_task_that_runs_now_and_has_failed_several_times_lately() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.settle()
    task = cluster.live("web")[0]
    for attempt in (2, 3, 4):
        assert why(cluster) == [], "a single failure is forgotten once it has run for a minute"
        cluster.now_ms += 5_000
        cluster.report(task.id, "pending", attempt, reason="exited", message="exit code 7")
        cluster.now_ms += 1_000
        cluster.report(task.id, "running", attempt)
        assert only(cluster).summary.endswith(": exit code 7"), "it has only just failed"
        cluster.now_ms += 60_000
    cluster.now_ms += 30_000
    found = only(cluster)
    assert (found.kind, found.slots) == ("flapping", (0,))
    assert found.summary == (
        "1 task has been running for 1m30s, but failed 3 times in the last 10m, restarted 3 times on its "
        "node: exit code 7"
    )
    assert [reason.message for reason in found.reasons] == ["exit code 7"]
    cluster.now_ms += 600_000
    assert why(cluster) == []


def test_a_slot_that_is_placed_again_and_again_flaps_too() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(1))
    for _ in range(3):
        cluster.settle()
        cluster.fail(cluster.live("web")[0], exit_code=9)
        cluster.now_ms += 60_000
    cluster.settle()
    found = only(cluster)
    assert (found.kind, found.reasons[0].have) == ("flapping", "exit code 9")
    assert "failed 3 times in the last 10m, rescheduled 3 times in a row" in found.summary
    cluster.submit(web(1, command=("two",)))
    cluster.settle()
    assert why(cluster) == []  # what an older container did says nothing about this one


def test_a_task_that_runs_now_does_not_flap_because_it_could_not_start() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    for _ in range(3):
        cluster.plan()
        taken = "tcp port 80 of 10.0.0.1 is in use by nginx (pid 7)"
        cluster.report(
            cluster.live("web")[0].id, "rejected", reason="port_taken", message=taken, released=True
        )
        assert taken in only(cluster).summary
        cluster.now_ms += 60_000
    cluster.settle()
    assert why(cluster) == []


def test_a_task_whose_checks_fail() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, checks=(CheckSpec("up", CheckType.EXEC, command=("true",)),)))
    cluster.plan()
    task = cluster.live("web")[0]
    cluster.report(task.id, "running", health=Health.UNKNOWN)
    assert only(cluster).summary == "1 task running, waiting for health checks to pass"
    cluster.report(task.id, "running", health=Health.UNHEALTHY)
    assert only(cluster).kind == "failing"


def test_waiting_for_a_dependency() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", one(depends_on=("db/g",))))
    found = only(cluster)
    assert (found.kind, found.reasons[0].code) == ("waiting", "depends_on")
    assert "db/g: there is no job db" in found.summary
    cluster.submit(job("db", one(count=2)))
    assert "db/g: 0 of 2 healthy" in only(cluster).summary


def test_a_rejected_task_names_the_rejection() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.plan()
    task = cluster.live("web")[0]
    cluster.report(
        task.id, "rejected", reason="port_taken", message="port 80 is in use", released=True
    )
    found = only(cluster)
    assert found.kind == "unplaced"
    assert found.reasons[0].code == "port_taken"
    assert [reason.code for reason in found.nodes[0].reasons] == ["rejected_here"]


def test_an_image_that_cannot_be_pulled_is_no_matter_of_room() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, driver=DriverName.DOCKER, image="registry.example.com/shop:2"))
    cluster.plan()
    said = "cannot pull registry.example.com/shop:2: connection refused"
    [task] = cluster.live("web").values()
    cluster.report(task.id, "rejected", reason="pull_failed", message=said, released=True)
    [found] = suggestions.why(cluster.state, cluster.now_ms, "web")
    assert found.summary == (
        f"1 task cannot be placed: 1 of 1 nodes rejected it recently; last failure: {said}"
    )
    assert found.suggestions == (
        "check that the registry responds, and its name in groups.g.image",
        "cube image push NAME    sends an image that is only on your machine",
    )


def test_a_user_that_no_node_allows_is_no_matter_of_room() -> None:
    cluster = Cluster()
    allow = DriverInfo("process", healthy=True, attributes={ALLOW: ""})
    node = facts("a")
    cluster.do(c.RegisterNode(msgspec.structs.replace(node, drivers={"process": allow})))
    cluster.submit(web(1, user="www-data"))
    [found] = suggestions.why(cluster.state, cluster.now_ms, "web")
    assert found.suggestions == (
        'in the agent\'s configuration of a: [drivers.process] users = ["www-data"]',
    )


def test_a_port_that_is_taken_is_no_matter_of_room() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.plan()
    [task] = cluster.live("web").values()
    said = "tcp port 80 of 10.0.0.1 is in use by nginx (pid 812)"
    cluster.report(task.id, "rejected", reason="port_taken", message=said)
    [found] = suggestions.why(cluster.state, cluster.now_ms, "web")
    assert said in found.summary
    assert found.suggestions == (
        "stop what uses the port; the task then starts by itself",
        "or choose another one in the job file: groups.g.ports",
    )


def test_a_batch_task_that_was_stopped_on_request_was_not_given_up() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(), type=JobType.BATCH))
    cluster.settle()
    cluster.do(c.StopTask(cluster.live("work")[0].id))
    cluster.settle()
    found = only(cluster, "work")
    assert (found.kind, found.summary) == ("stopped", "1 task stopped on request")


def test_a_version_that_was_rolled_back_is_remembered_until_the_next() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.roll()
    cluster.submit(web(2, command=("broken",)))
    cluster.roll()
    cluster.now_ms += 300_000
    found = only(cluster)
    assert (found.kind, found.slots) == ("rolled_back", ())
    assert found.summary == "v2 failed 5m ago and was rolled back: exited (exit code 1)"
    assert found.suggestions == ("cube logs web --version 2",)
    cluster.submit(web(2, command=("good",)))
    cluster.roll()
    assert why(cluster) == []


def test_a_task_without_a_lease_has_not_failed() -> None:
    """Its node stopped it for want of a leader: no crash loop, and no node to avoid."""
    cluster = Cluster("a")
    cluster.submit(web(1))
    for _ in range(6):
        cluster.settle()
        [task] = cluster.live("web").values()
        cluster.report(task.id, "failed", reason="partitioned", message="no leader", released=True)
        assert {one.kind for one in why(cluster)} == {"waiting"}
    cluster.settle()
    assert why(cluster) == []


def test_a_kept_version_that_fails_while_the_next_is_paused() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(1))
    cluster.roll()
    cluster.submit(web(1, command=("two",)))
    cluster.do(c.SteerDeployment("web", 2, DeploymentAction.PAUSE))
    for phase in ("failed", "placed", "running"):
        if phase == "failed":
            cluster.fail(cluster.live("web")[0], exit_code=7)
        else:
            cluster.now_ms += 30_000
            cluster.plan() if phase == "placed" else cluster.obey()
        found = [one for one in why(cluster) if one.kind in ("failing", "flapping")]
        assert len(found) == 1 and "exit code 7" in found[0].summary, (phase, why(cluster))


def test_stopped_and_a_held_back_update() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.settle()
    cluster.submit(web(2, command=("two",)))
    cluster.plan()
    kinds = {found.slots: found.summary for found in why(cluster)}
    assert kinds[(0,)] == "replacing 1 task (update); waiting for the old one to stop"
    assert "an older version" in kinds[(1,)]
    cluster.do(c.StopJob("web"))
    assert only(cluster).kind == "stopped"


def test_explaining_and_importing_need_no_numpy() -> None:
    script = (
        "import sys, cube.scheduler.plan, cube.scheduler.why.explain, cube.scheduler.liveness;"
        "cube.scheduler.plan.Scheduler(); sys.exit('numpy' in sys.modules)"
    )
    root = Path(__file__).parents[3]
    done: Any = subprocess.run([sys.executable, "-c", script], cwd=root, check=False)
    assert done.returncode == 0


def test_node_names_and_ids_are_told_apart() -> None:
    cluster = Cluster("a")
    node: Node = cluster.state.nodes[cluster.node("a")]
    cluster.submit(web(1, resources=Resources(9000, 1, 0)))
    assert (only(cluster).nodes[0].node_id, only(cluster).nodes[0].node) == (node.id, "a")


def test_an_images_own_check_that_fails_is_told_with_the_key_that_switches_it_off() -> None:
    world = World()
    [task] = world.running(job_spec(web={}))
    said = "check HEALTHCHECK: curl localhost → exit code 7"
    task = world.report(
        task, TaskState.RUNNING, health=Health.UNHEALTHY, reason="unhealthy", message=said,
        image_checked=True,
    )  # fmt: skip
    assert not task.serving
    [found] = explain(world.state, 0, "shop")
    assert found.summary == f"1 task unhealthy: {said}"
    assert "groups.web.docker.healthcheck = false turns it off" in found.suggestions[1]
    told = in_its_words(found.suggestions[1])
    assert "services.web.healthcheck: disable: true turns it off" in told
