"""Tests that /metrics exports each metric from the right node and has a bounded output size."""

import re
from collections import Counter

import msgspec
import pytest
from tables.metrics import reference

from cube.api.handlers.metrics import EXPLAINED_MAX, PENDING_REASONS
from cube.api.recorded_metrics import Election, RecordedMetrics
from cube.api.state_metrics import METRICS
from cube.model import commands as c
from cube.model.diagnostics.explain import Explanation, ExplanationKind, NodeExplanation, Reason
from cube.model.errors import DriverFailed
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.network.certificates import CertificateStage, SiteCertificate
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.stored_values import StoredKind
from tests.fakes.served import served
from tests.support.api.metrics import sample_key, scrape
from tests.support.builders import START_MS, TERM, World, job_spec
from tests.support.volume_operations import assign_standby, protect, record_round


async def test_leader_exports_the_last_round_of_a_standby() -> None:
    world = World()
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    db: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts}
    world.running(job_spec(db=db), "n2")
    protect(world, "shop")
    id_ = assign_standby(world, "n2", "n1").id
    record_round(world, id_)
    record_round(world, id_, VolumeFailure(FailureCode.TRANSFER))
    async with served(world) as leader:
        samples = await scrape(leader)
    labels = {"volume": "data", "node": "n2"}
    assert samples[sample_key("cube_volume_standby_status", **labels, status="failing")] == 1
    for name, value in (("freeze_seconds", 0.25), ("sent_bytes", 1 << 20), ("failed_rounds", 1)):
        assert samples[sample_key(f"cube_volume_standby_{name}", **labels)] == value


async def test_leader_exports_cluster_metrics_and_every_node_exports_node_metrics() -> None:
    world = World()
    world.running(job_spec(web={"count": 2}))
    async with served(world) as leader, served(world, "n2") as other:
        other.cluster.leader = "n1"
        samples, follower_samples = await scrape(leader), await scrape(other)
    assert samples[sample_key("cube_tasks", job="shop", state="running")] == 2
    assert samples[sample_key("cube_job_wanted_tasks", job="shop")] == 2
    assert (
        samples[sample_key("cube_nodes", status="ready")] == 2
        and samples[sample_key("cube_nodes", status="down")] == 0
    )
    assert samples[sample_key("cube_task_memory_bytes", job="shop", task="shop.web.1")] == 3 << 20
    names = {figure.name for figure in METRICS if figure.of_cluster}
    # this cluster serves no websites, so it has no site certificates
    names -= {"cube_site_certificate_expiry_timestamp_seconds"}
    assert "cube_problems" not in {name for name, _ in samples}
    names -= {"cube_problems"}
    names = {
        name
        for name in names
        if not name.startswith(("cube_volume_backup_", "cube_volume_standby_"))
    }  # nor any volumes
    assert names <= {name for name, _ in samples}
    assert not names & {name for name, _ in follower_samples}
    for answer, leads in ((samples, 1), (follower_samples, 0)):
        assert answer[sample_key("cube_raft_is_leader")] == leads
        assert answer[sample_key("cube_gossip_members", state="alive")] == 2
        assert answer[sample_key("cube_node_memory_bytes", kind="used")] == 2 << 30


async def test_http_metrics_count_requests_by_route_and_record_latency_by_request_type() -> None:
    async with served() as api:
        await api.problem("GET", "/v1/jobs/none", 404)
        await api.problem("GET", "/nowhere/at/all", 404)
        async with api.client.get("/v1/events?follow=0") as response:
            await response.read()
        samples = await scrape(api)
    name = "cube_http_requests_total"
    assert samples[sample_key(name, method="GET", route="/v1/jobs/{job}", code="404")] == 1
    assert samples[sample_key(name, method="GET", route="none", code="404")] == 1
    assert samples[sample_key(name, method="GET", route="/v1/events", code="200")] == 1
    assert (
        samples[sample_key("cube_http_request_seconds_count", kind="read")] == 1
    )  # streams and unknown routes are not timed


@pytest.mark.parametrize(
    ("kind", "codes", "reason"),
    [
        (ExplanationKind.UNPLACED, ("memory", "cpu", "memory"), "memory"),
        (ExplanationKind.UNPLACED, ("made up",), "other"),
        (ExplanationKind.UNPLACED, (), "other"),
        (ExplanationKind.WAITING, (), "waiting"),
        (ExplanationKind.FAILING, ("memory",), "failing"),
    ],
)
async def test_pending_task_metric_is_labelled_with_the_most_common_reason_for_waiting(
    kind: ExplanationKind, codes: tuple[str, ...], reason: str
) -> None:
    async with served() as api:
        api.world.submit(job_spec(web={"count": 3}))
        nodes = tuple(
            NodeExplanation(api.cluster.id, f"n{at}", (Reason(code, ""),))
            for at, code in enumerate(codes)
        )
        api.cluster.explanations = [Explanation("shop", "web", (0, 1), kind, "", nodes=nodes)]
        samples = await scrape(api)
    counts = {
        label: samples[sample_key("cube_scheduler_pending_tasks", reason=label)]
        for label in PENDING_REASONS
    }
    assert {label: count for label, count in counts.items() if count} == dict(
        Counter([reason, reason, "other"])
    )


async def test_reasons_why_tasks_are_pending_are_computed_for_a_limited_number_of_jobs() -> None:
    async with served() as api:
        for number in range(EXPLAINED_MAX + 5):
            name = f"j{number:02}"
            api.world.submit(job_spec(name))
            api.cluster.explanations.append(
                Explanation(name, "web", (0,), ExplanationKind.UNPLACED, "")
            )
            node = NodeExplanation(api.cluster.id, "n1", (Reason("cpu", ""),))
            api.cluster.explanations[-1] = msgspec.structs.replace(
                api.cluster.explanations[-1], nodes=(node,)
            )
        samples = await scrape(api)
    assert samples[sample_key("cube_scheduler_pending_tasks", reason="cpu")] == EXPLAINED_MAX
    assert samples[sample_key("cube_scheduler_pending_tasks", reason="other")] == 5


async def test_task_metrics_tolerate_duplicate_task_names_and_engine_failure() -> None:
    world = World()
    [old] = world.running(job_spec(web={"update": {"order": "start-first"}}))
    world.submit(job_spec(web={"update": {"order": "start-first"}, "env": {"A": "1"}}))
    job = world.state.job_named("shop")
    assert job is not None
    placement = c.GroupPlacement(job.id, 2, "web", (0,), (0,), ((20_900,),), (old.id,))
    world.do(c.ApplyPlan(TERM, "seed", (old.node_id,), (placement,)))
    new = next(task for task in world.state.tasks.values() if task.id != old.id)
    world.report(new, TaskState.RUNNING, health=Health.HEALTHY)
    async with served(world) as api:
        samples = await scrape(api)  # scrape() asserts that no sample is duplicated
        assert sample_key("cube_task_memory_bytes", job="shop", task="shop.web.0") in samples
        api.local_tasks.failure = DriverFailed("engine_down", "no engine", transient=True)
        assert "cube_task_memory_bytes" not in {name for name, _ in await scrape(api)}


async def test_expiry_metric_omits_certificates_that_cube_does_not_renew() -> None:
    """Cube does not renew user-supplied certificates. It also does not renew the certificate of a
    removed site, which stays in the state until it expires.
    """
    name = "cube_site_certificate_expiry_timestamp_seconds"
    async with served() as api:
        api.world.submit(job_spec(web={"ingress": ["a.org", "own.org/api"]}))
        for site in ("a.org", "gone.org", "own.org"):
            certificate = SiteCertificate(name=site, stage=CertificateStage.VALID, until_ms=5_000)
            api.world.do(c.AdvanceCertificate(TERM, certificate))
        own = c.StoreVersion(StoredKind.SECRET, "cert/own.org", b"sealed pem", 3, b"." * 32)
        api.world.do(own)
        samples = await scrape(api)
    assert {labels: value for (metric, labels), value in samples.items() if metric == name} == {
        frozenset({("site", "a.org")}): 5
    }


async def test_node_up_metric_is_zero_for_a_down_node() -> None:
    async with served() as api:
        node_id = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN))
        samples = await scrape(api)
    assert (
        samples[sample_key("cube_node_up", node="n2")] == 0
        and samples[sample_key("cube_node_up", node="n1")] == 1
    )


def measured(measures: RecordedMetrics, name: str, **labels: str) -> float | None:
    return measures.registry.get_sample_value(name, labels)


def test_restart_and_oom_kill_counters_are_updated_from_task_status_reports() -> None:
    world, measures = World(), RecordedMetrics()
    [task] = world.running(job_spec())

    def report(state: TaskState, attempt: int, reason: str = "", kills: int = 0) -> None:
        before = world.state.tasks[task.id]
        after = world.report(before, state, attempt=attempt, reason=reason, oom_kills=kills)
        measures.reported(before, after)

    report(TaskState.PENDING, 2, "exited")
    report(TaskState.RUNNING, 2)
    report(TaskState.PENDING, 4, "oom_killed")  # two restarts arrive in a single report
    report(TaskState.RUNNING, 4, kills=2)
    report(TaskState.RUNNING, 4, kills=3)
    report(TaskState.PENDING, 5, "restart_requested")
    restarts = "cube_task_restarts_total"
    assert measured(measures, restarts, job="shop", reason="failed") == 1
    assert measured(measures, restarts, job="shop", reason="out_of_memory") == 2
    assert measured(measures, restarts, job="shop", reason="requested") == 1
    assert measured(measures, "cube_task_oom_kills_total", job="shop") == 3


def test_oom_kill_is_counted_even_if_the_driver_does_not_report_the_number_of_kills() -> None:
    world, measures = World(), RecordedMetrics()
    [task] = world.running(job_spec())
    killed = msgspec.structs.replace(task, attempt=2, restarts=1, oom_killed=True)
    measures.reported(task, killed)
    measures.reported(killed, msgspec.structs.replace(killed, state=TaskState.STARTING))
    assert measured(measures, "cube_task_oom_kills_total", job="shop") == 1


def test_leader_change_counter_ignores_the_first_election() -> None:
    measures, name = RecordedMetrics(), "cube_raft_leader_changes_total"
    measures.record_leader(Election("a", 3), START_MS)
    assert measured(measures, name) == 0
    measures.record_leader(Election("a", 3), START_MS + 5_000)
    stamp = "cube_raft_leader_change_timestamp_seconds"
    assert measured(measures, stamp) == START_MS / 1000
    measures.record_leader(Election("a", 4), START_MS + 9_000)
    assert (measured(measures, name), measured(measures, stamp)) == (1, START_MS / 1000 + 9)


async def test_reference_lists_every_exported_metric_with_its_type() -> None:
    async with served(World()) as api, api.client.get("/metrics") as response:
        exported = set(re.findall(r"^# TYPE (cube_\w+) (\w+)$", await response.text(), re.M))
    documented = set(re.findall(r"^\| `(cube_\w+).*?` \| (\w+) \|", reference(), re.M))
    assert exported and exported <= documented
