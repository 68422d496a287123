"""/metrics: which node tells what, and that its size has a bound."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from cube.api.figures import FIGURES
from cube.api.handlers.metrics import EXPLAINED_MAX, PENDING_REASONS
from cube.api.measures import Election, Measures
from cube.model import commands as c
from cube.model.diagnostics.explain import Explanation, ExplanationKind, NodeExplanation, Reason
from cube.model.errors import DriverFailed
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.network.certificates import CertificateStage, SiteCertificate
from cube.model.storage.stored_values import StoredKind
from tests.fakes.served import Served, served
from tests.support.builders import START_MS, TERM, World, job_spec

Sample = tuple[str, frozenset[tuple[str, str]]]
DOCS = Path(__file__).resolve().parents[3] / "docs" / "monitoring.md"


async def scrape(api: Served) -> dict[Sample, float]:
    """As Prometheus reads it; nothing is told twice."""
    async with api.client.get("/metrics") as response:
        assert response.status == 200 and response.content_type == "text/plain"
        text = await response.text()
    found: dict[Sample, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            key = sample.name, frozenset(sample.labels.items())
            assert key not in found, key
            found[key] = sample.value
    return found


def of(name: str, **labels: str) -> Sample:
    return name, frozenset(labels.items())


async def test_the_leader_tells_of_the_cluster_and_each_node_of_itself() -> None:
    world = World()
    world.running(job_spec(web={"count": 2}))
    async with served(world) as leader, served(world, "n2") as other:
        other.cluster.leader = "n1"
        told, beside = await scrape(leader), await scrape(other)
    assert told[of("cube_tasks", job="shop", state="running")] == 2
    assert told[of("cube_job_wanted_tasks", job="shop")] == 2
    assert (
        told[of("cube_nodes", status="ready")] == 2 and told[of("cube_nodes", status="down")] == 0
    )
    assert told[of("cube_task_memory_bytes", job="shop", task="shop.web.1")] == 3 << 20
    names = {figure.name for figure in FIGURES if figure.of_cluster}
    names -= {"cube_site_certificate_expiry_timestamp_seconds"}  # of which there are none
    assert names <= {name for name, _ in told}
    assert not names & {name for name, _ in beside}
    for answer, leads in ((told, 1), (beside, 0)):
        assert answer[of("cube_raft_is_leader")] == leads
        assert answer[of("cube_gossip_members", state="alive")] == 2
        assert answer[of("cube_node_memory_bytes", kind="used")] == 2 << 30


async def test_requests_are_counted_by_route_and_timed_by_kind() -> None:
    async with served() as api:
        await api.problem("GET", "/v1/jobs/none", 404)
        await api.problem("GET", "/nowhere/at/all", 404)
        async with api.client.get("/v1/events?follow=0") as response:
            await response.read()
        told = await scrape(api)
    name = "cube_http_requests_total"
    assert told[of(name, method="GET", route="/v1/jobs/{job}", code="404")] == 1
    assert told[of(name, method="GET", route="none", code="404")] == 1
    assert told[of(name, method="GET", route="/v1/events", code="200")] == 1
    assert (
        told[of("cube_http_request_seconds_count", kind="read")] == 1
    )  # neither stream nor stranger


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
async def test_pending_tasks_have_the_reason_that_most_nodes_give(
    kind: ExplanationKind, codes: tuple[str, ...], reason: str
) -> None:
    async with served() as api:
        api.world.submit(job_spec(web={"count": 3}))
        nodes = tuple(
            NodeExplanation(api.cluster.id, f"n{at}", (Reason(code, ""),))
            for at, code in enumerate(codes)
        )
        api.cluster.explanations = [Explanation("shop", "web", (0, 1), kind, "", nodes=nodes)]
        told = await scrape(api)
    counts = {
        word: told[of("cube_scheduler_pending_tasks", reason=word)] for word in PENDING_REASONS
    }
    assert {word: count for word, count in counts.items() if count} == dict(
        Counter([reason, reason, "other"])
    )


async def test_a_hundred_pending_jobs_are_not_all_asked_why() -> None:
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
        told = await scrape(api)
    assert told[of("cube_scheduler_pending_tasks", reason="cpu")] == EXPLAINED_MAX
    assert told[of("cube_scheduler_pending_tasks", reason="other")] == 5


async def test_two_tasks_of_a_name_are_one_series_and_an_engine_may_be_away() -> None:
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
        told = await scrape(api)  # which sees nothing twice
        assert of("cube_task_memory_bytes", job="shop", task="shop.web.0") in told
        api.local_tasks.failure = DriverFailed("engine_down", "no engine", transient=True)
        assert "cube_task_memory_bytes" not in {name for name, _ in await scrape(api)}


async def test_certificates_that_nobody_renews_worry_nobody() -> None:
    """The state keeps that of a site that went until it is over; and a user may bring one."""
    name = "cube_site_certificate_expiry_timestamp_seconds"
    async with served() as api:
        api.world.submit(job_spec(web={"ingress": ["a.org", "own.org/api"]}))
        for site in ("a.org", "gone.org", "own.org"):
            one = SiteCertificate(name=site, stage=CertificateStage.VALID, until_ms=5_000)
            api.world.do(c.AdvanceCertificate(TERM, one))
        own = c.StoreVersion(StoredKind.SECRET, "cert/own.org", b"sealed pem", 3, b"." * 32)
        api.world.do(own)
        told = await scrape(api)
    assert {labels: value for (metric, labels), value in told.items() if metric == name} == {
        frozenset({("site", "a.org")}): 5
    }


async def test_a_node_that_is_down_is_named() -> None:
    async with served() as api:
        node_id = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN))
        told = await scrape(api)
    assert told[of("cube_node_up", node="n2")] == 0 and told[of("cube_node_up", node="n1")] == 1


def measured(measures: Measures, name: str, **labels: str) -> float | None:
    return measures.registry.get_sample_value(name, labels)


def test_restarts_and_kills_are_counted_by_what_the_state_says() -> None:
    world, measures = World(), Measures()
    [task] = world.running(job_spec())

    def report(state: TaskState, attempt: int, reason: str = "", kills: int = 0) -> None:
        before = world.state.tasks[task.id]
        after = world.report(before, state, attempt=attempt, reason=reason, oom_kills=kills)
        measures.reported(before, after)

    report(TaskState.PENDING, 2, "exited")
    report(TaskState.RUNNING, 2)
    report(TaskState.PENDING, 4, "oom_killed")  # two, of which one report was late
    report(TaskState.RUNNING, 4, kills=2)
    report(TaskState.RUNNING, 4, kills=3)
    report(TaskState.PENDING, 5, "restart_requested")
    restarts = "cube_task_restarts_total"
    assert measured(measures, restarts, job="shop", reason="failed") == 1
    assert measured(measures, restarts, job="shop", reason="out_of_memory") == 2
    assert measured(measures, restarts, job="shop", reason="requested") == 1
    assert measured(measures, "cube_task_oom_kills_total", job="shop") == 3


def test_a_task_that_was_killed_counts_where_its_driver_has_no_number() -> None:
    world, measures = World(), Measures()
    [task] = world.running(job_spec())
    killed = msgspec.structs.replace(task, attempt=2, restarts=1, oom_killed=True)
    measures.reported(task, killed)
    measures.reported(killed, msgspec.structs.replace(killed, state=TaskState.STARTING))
    assert measured(measures, "cube_task_oom_kills_total", job="shop") == 1


def test_elections_are_counted_and_the_first_leader_is_not() -> None:
    measures, name = Measures(), "cube_raft_leader_changes_total"
    measures.led(Election("a", 3), START_MS)
    assert measured(measures, name) == 0
    measures.led(Election("a", 3), START_MS + 5_000)
    stamp = "cube_raft_leader_change_timestamp_seconds"
    assert measured(measures, stamp) == START_MS / 1000
    measures.led(Election("a", 4), START_MS + 9_000)
    assert (measured(measures, name), measured(measures, stamp)) == (1, START_MS / 1000 + 9)


def test_the_docs_have_each_metric_as_it_is() -> None:
    """Its labels, its type, who tells it, and what it says of itself."""
    there = {}
    for one in FIGURES:
        type_ = "counter" if one.counts else "gauge"
        there[one.name] = (one.labels, type_, one.of_cluster, one.help)
    for instrument in Measures().registry._collector_to_names:
        for metric in instrument.collect():
            if metric.name.startswith("cube_"):
                name = f"{metric.name}_total" if metric.type == "counter" else metric.name
                labels = tuple(getattr(instrument, "_labelnames", ()))
                there[name] = (labels, metric.type, False, metric.documentation)
    rows = re.findall(
        r"^\| `(cube_\w+)(?:\{(.*?)\})?` \| (\w+) \| (\w+) \| (.+) \|$", DOCS.read_text(), re.M
    )
    told = {
        name: (tuple(labels.split(", ")) if labels else (), type_, who == "leader", text)
        for name, labels, type_, who, text in rows
    }
    assert told == there
