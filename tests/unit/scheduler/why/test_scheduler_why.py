"""Tests for the output of `cube why`, including the explanation of each placement filter."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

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


def only_explanation(cluster: Cluster, name: str = "web") -> Explanation:
    found = why(cluster, name)
    assert len(found) == 1, found
    return found[0]


def set_up(cluster: Cluster, case: str) -> None:
    """Make node "n" unsuitable in the way that `case` specifies."""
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
            # The node needs no change, because the group requests something that the node lacks.
            pass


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


SUMMARIES = {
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
def test_each_placement_filter_rejects_the_node_and_explains_why(
    code: str, spec: GroupSpec, need: str, have: str
) -> None:
    cluster = Cluster("n")
    set_up(cluster, code)
    cluster.submit(job("web", {"g": spec}))
    assert cluster.plan().command is None
    found = only_explanation(cluster)
    assert (found.kind, found.slots) == ("unplaced", (0,))
    assert found.summary == f"1 task cannot be placed: {SUMMARIES[code]}"
    assert found.cause == SUMMARIES[code]
    [node] = found.nodes
    assert node.node == "n"
    assert [(reason.code, reason.need, reason.have) for reason in node.reasons] == [
        (code, need, have)
    ]


def test_why_command_lists_every_reason_for_every_node() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.SetEligibility(cluster.node("a"), False))
    cluster.submit(web(1, resources=Resources(5000, 9 * GIB, 0)))
    found = only_explanation(cluster)
    assert [(node.node, [reason.code for reason in node.reasons]) for node in found.nodes] == [
        ("a", ["ineligible", "cpu", "memory"]),
        ("b", ["cpu", "memory"]),
    ]


def test_why_command_reports_that_the_per_node_task_limit_blocks_a_replica() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(3, placement=Placement(max_per_node=1)))
    cluster.settle()
    found = only_explanation(cluster)
    assert (found.kind, found.slots) == ("unplaced", (2,))
    assert {reason.code for node in found.nodes for reason in node.reasons} == {"max_per_node"}


def test_why_command_reports_nothing_once_the_job_has_converged() -> None:
    cluster = Cluster("a")
    cluster.submit(web(2))
    assert only_explanation(cluster).kind == "waiting"  # No plan has been made yet.
    cluster.plan()
    assert {one.kind for one in why(cluster)} == {"waiting"}
    cluster.settle()
    assert why(cluster) == []
    assert why(cluster, "nothing") == []


def test_why_command_reports_a_cluster_without_nodes() -> None:
    cluster = Cluster()
    cluster.submit(web(1))
    assert cluster.plan().command is None
    assert only_explanation(cluster).summary == "1 task cannot be placed: there are no nodes"


def test_why_command_reports_exit_code_and_backoff_of_failing_task() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, reschedule=ReschedulePolicy(delay_ms=8000)))
    cluster.settle()
    cluster.fail(cluster.live("web")[0], exit_code=3)
    cluster.now_ms += 3000
    found = only_explanation(cluster)
    assert found.kind == "failing"
    assert "next attempt in 5s" in found.summary
    assert "exit code 3" in found.summary
    assert [reason.code for reason in found.reasons] == ["exited", "backoff"]
    assert found.suggestions == ("cube logs web.g.0",)


def test_why_command_reports_task_that_exhausted_its_reschedule_attempts() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(reschedule=ReschedulePolicy(attempts=1)), type=JobType.BATCH))
    cluster.settle()
    for _ in range(2):
        cluster.fail(cluster.live("work")[0])
        cluster.now_ms += 60_000
        cluster.settle()
    found = only_explanation(cluster, "work")
    assert found.kind == "failing"
    assert found.summary.startswith("gave up on 1 task: ")


def test_why_command_reports_task_restarting_in_place() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.settle()
    task = cluster.live("web")[0]
    cluster.report(
        task.id, "pending", attempt=2, reason="exited", message="exit code 7", exit_code=7
    )
    found = only_explanation(cluster)
    assert (found.kind, found.summary) == ("failing", "1 task restarting: exit code 7")
    assert cluster.state.tasks[task.id].state is TaskState.PENDING


def test_why_command_reports_running_task_with_recent_failures_as_flapping() -> None:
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
        assert only_explanation(cluster).summary.endswith(": exit code 7"), (
            "it has only just failed"
        )
        cluster.now_ms += 60_000
    cluster.now_ms += 30_000
    found = only_explanation(cluster)
    assert (found.kind, found.slots) == ("flapping", (0,))
    assert found.summary == (
        "1 task has been running for 1m30s, but failed 3 times in the last 10m, restarted 3 times on its "
        "node: exit code 7"
    )
    assert [reason.message for reason in found.reasons] == ["exit code 7"]
    cluster.now_ms += 600_000
    assert why(cluster) == []


def test_why_command_reports_repeatedly_rescheduled_slot_as_flapping() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(1))
    for _ in range(3):
        cluster.settle()
        cluster.fail(cluster.live("web")[0], exit_code=9)
        cluster.now_ms += 60_000
    cluster.settle()
    found = only_explanation(cluster)
    assert (found.kind, found.reasons[0].have) == ("flapping", "exit code 9")
    assert "failed 3 times in the last 10m, rescheduled 3 times in a row" in found.summary
    cluster.submit(web(1, command=("two",)))
    cluster.settle()
    assert why(cluster) == []  # failures of the old version no longer count


def test_earlier_rejections_do_not_make_a_running_task_count_as_flapping() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    for _ in range(3):
        cluster.plan()
        taken = "tcp port 80 on 10.0.0.1 is in use by nginx (pid 7)"
        cluster.report(
            cluster.live("web")[0].id, "rejected", reason="port_taken", message=taken, released=True
        )
        assert taken in only_explanation(cluster).summary
        cluster.now_ms += 60_000
    cluster.settle()
    assert why(cluster) == []


def test_why_command_reports_pending_and_failing_health_checks() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, checks=(CheckSpec("up", CheckType.EXEC, command=("true",)),)))
    cluster.plan()
    task = cluster.live("web")[0]
    cluster.report(task.id, "running", health=Health.UNKNOWN)
    assert only_explanation(cluster).summary == "1 task running, waiting for health checks to pass"
    cluster.report(task.id, "running", health=Health.UNHEALTHY)
    assert only_explanation(cluster).kind == "failing"


def test_why_command_reports_the_dependency_a_task_waits_for() -> None:
    cluster = Cluster("a")
    cluster.submit(job("web", one(depends_on=("db/g",))))
    found = only_explanation(cluster)
    assert (found.kind, found.reasons[0].code) == ("waiting", "depends_on")
    assert "db/g: there is no job db" in found.summary
    cluster.submit(job("db", one(count=2)))
    assert "db/g: 0 of 2 healthy" in only_explanation(cluster).summary


def test_why_command_reports_the_reason_a_node_rejected_the_task() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.plan()
    task = cluster.live("web")[0]
    cluster.report(
        task.id, "rejected", reason="port_taken", message="port 80 is in use", released=True
    )
    found = only_explanation(cluster)
    assert found.kind == "unplaced"
    assert found.reasons[0].code == "port_taken"
    assert [reason.code for reason in found.nodes[0].reasons] == ["rejected_here"]


def test_why_command_suggests_checking_the_registry_when_image_pull_fails() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1, driver=DriverName.DOCKER, image="registry.example.com/shop:2"))
    cluster.plan()
    message = "cannot pull registry.example.com/shop:2: connection refused"
    [task] = cluster.live("web").values()
    cluster.report(task.id, "rejected", reason="pull_failed", message=message, released=True)
    [found] = suggestions.why(cluster.state, cluster.now_ms, "web")
    assert found.summary == (
        f"1 task cannot be placed: 1 of 1 nodes rejected it recently; last failure: {message}"
    )
    assert found.suggestions == (
        "check that the registry in groups.g.image is correct and reachable",
        "cube image push NAME    uploads an image that exists only on your machine",
    )


def test_why_command_suggests_an_agent_setting_when_no_node_allows_the_requested_user() -> None:
    cluster = Cluster()
    allow = DriverInfo("process", healthy=True, attributes={ALLOW: ""})
    node = facts("a")
    cluster.do(c.RegisterNode(msgspec.structs.replace(node, drivers={"process": allow})))
    cluster.submit(web(1, user="www-data"))
    [found] = suggestions.why(cluster.state, cluster.now_ms, "web")
    assert found.suggestions == (
        'in the agent configuration of a: [drivers.process] users = ["www-data"]',
    )


def test_why_command_suggests_freeing_or_changing_a_port_that_is_in_use() -> None:
    cluster = Cluster("a")
    cluster.submit(web(1))
    cluster.plan()
    [task] = cluster.live("web").values()
    message = "tcp port 80 on 10.0.0.1 is in use by nginx (pid 812)"
    cluster.report(task.id, "rejected", reason="port_taken", message=message)
    [found] = suggestions.why(cluster.state, cluster.now_ms, "web")
    assert message in found.summary
    assert found.suggestions == (
        "stop the program that uses the port; the task then starts automatically",
        "or choose another port in the job file: groups.g.ports",
    )


def test_why_command_describes_a_batch_task_as_stopped_if_it_was_stopped_on_request() -> None:
    cluster = Cluster("a")
    cluster.submit(job("work", one(), type=JobType.BATCH))
    cluster.settle()
    cluster.do(c.StopTask(cluster.live("work")[0].id))
    cluster.settle()
    found = only_explanation(cluster, "work")
    assert (found.kind, found.summary) == ("stopped", "1 task stopped on request")


def test_why_command_reports_rolled_back_version_until_the_next_deployment() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.roll()
    cluster.submit(web(2, command=("broken",)))
    cluster.roll()
    cluster.now_ms += 300_000
    found = only_explanation(cluster)
    assert (found.kind, found.slots) == ("rolled_back", ())
    assert (
        found.summary
        == "v2 failed 5m ago and was rolled back: web.g.0 failed: exited (exit code 1)"
    )
    assert found.suggestions == ("cube logs web --version 2",)
    cluster.submit(web(2, command=("good",)))
    cluster.roll()
    assert why(cluster) == []


def test_why_command_does_not_report_lease_expiry_as_a_failure() -> None:
    """The node stopped the task because the node could not reach a leader. This is not a crash
    loop, and it is not a reason to avoid the node.
    """
    cluster = Cluster("a")
    cluster.submit(web(1))
    for _ in range(6):
        cluster.settle()
        [task] = cluster.live("web").values()
        cluster.report(task.id, "failed", reason="partitioned", message="no leader", released=True)
        assert {one.kind for one in why(cluster)} == {"waiting"}
    cluster.settle()
    assert why(cluster) == []


def test_why_command_reports_failure_of_old_version_while_rollout_is_paused() -> None:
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
            cluster.plan() if phase == "placed" else cluster.advance_tasks()
        found = [one for one in why(cluster) if one.kind in ("failing", "flapping")]
        assert len(found) == 1 and "exit code 7" in found[0].summary, (phase, why(cluster))


def test_why_command_reports_pending_update_and_stopped_job() -> None:
    cluster = Cluster("a", "b")
    cluster.submit(web(2))
    cluster.settle()
    cluster.submit(web(2, command=("two",)))
    cluster.plan()
    kinds = {found.slots: found.summary for found in why(cluster)}
    assert kinds[(0,)] == "replacing 1 task (update); waiting for the old one to stop"
    assert "an older version" in kinds[(1,)]
    cluster.do(c.StopJob("web"))
    assert only_explanation(cluster).kind == "stopped"


def test_importing_the_scheduler_and_explain_modules_does_not_import_numpy() -> None:
    script = (
        "import sys, cube.scheduler.plan, cube.scheduler.why.explain, cube.scheduler.liveness;"
        "cube.scheduler.plan.Scheduler(); sys.exit('numpy' in sys.modules)"
    )
    root = Path(__file__).parents[4]
    result: Any = subprocess.run([sys.executable, "-c", script], cwd=root, check=False)
    assert result.returncode == 0


def test_why_command_reports_both_node_id_and_node_name() -> None:
    cluster = Cluster("a")
    node: Node = cluster.state.nodes[cluster.node("a")]
    cluster.submit(web(1, resources=Resources(9000, 1, 0)))
    assert (
        only_explanation(cluster).nodes[0].node_id,
        only_explanation(cluster).nodes[0].node,
    ) == (node.id, "a")


@pytest.mark.parametrize(
    ("format_", "setting"),
    [
        ("", "groups.web.docker.healthcheck = false"),
        ("compose", "services.web.healthcheck: disable: true"),
    ],
)
def test_why_command_reports_failing_image_healthcheck_and_how_to_disable_it(
    format_: str, setting: str
) -> None:
    world = World()
    [task] = world.running(job_spec(web={}), format_=format_)
    message = "check HEALTHCHECK: curl localhost → exit code 7"
    task = world.report(
        task,
        TaskState.RUNNING,
        health=Health.UNHEALTHY,
        reason="unhealthy",
        message=message,
        image_checked=True,
    )
    assert not task.serving
    [found] = explain(world.state, 0, "shop")
    assert found.summary == f"1 task unhealthy: {message}"
    assert f"{setting} turns it off" in found.suggestions[1]
