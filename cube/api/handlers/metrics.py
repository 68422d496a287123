"""The handler for /metrics, which exports measurements and cluster state in Prometheus text format."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Sequence

from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector, CollectorRegistry

from cube.api.call import Call
from cube.api.handlers.jobs.jobs import summaries
from cube.api.handlers.notifications import problems
from cube.api.site_metrics import site_metrics
from cube.api.slots import JobSummary
from cube.api.state_metrics import METRICS, MetricInputs, Samples, samples_of
from cube.model.cluster import Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Obstacle
from cube.model.errors import DriverFailed
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.ports.cluster import not_ready
from cube.ports.log import RaftRole

TEXT = "text/plain; version=0.0.4; charset=utf-8"
# Explain pending tasks for at most this many jobs, since each job takes several milliseconds on a
# large cluster.
EXPLAINED_MAX = 10
# Report usage for at most this many local tasks. Each task takes 1 to 2 ms, and Prometheus times
# out after ten seconds.
USAGE_TASKS_MAX = 500
USAGE_TIMEOUT_S = 5.0

WAITING = "waiting"
FAILING = "failing"
OTHER = "other"
PENDING_REASONS = (*(obstacle.value for obstacle in Obstacle), WAITING, FAILING, OTHER)


class _ResponseCollector(Collector):
    """A Prometheus collector that exists for a single response."""

    def __init__(self, samples: Samples, sites: list[Metric], measured: CollectorRegistry) -> None:
        self._samples = samples
        self._sites = sites
        self._measured = measured

    def collect(self) -> Iterable[Metric]:
        for metric in METRICS:
            samples = self._samples.get(metric.name)
            if samples is None:
                continue
            kind = CounterMetricFamily if metric.counts else GaugeMetricFamily
            family = kind(metric.name, metric.full_help, labels=metric.labels)
            for values, value in samples.items():
                family.add_metric(values, value)
            yield family
        yield from self._sites
        yield from self._measured.collect()


async def show_metrics(call: Call) -> web.Response:
    """Return this node's metrics in Prometheus text format."""
    cluster = call.api.cluster
    use = await _task_usage(call)
    log = cluster.log_status()
    is_leader = log.role is RaftRole.LEADER
    listed = [job for job in call.api.slots.ordered(call.state) if job.listed] if is_leader else []
    job_summaries = await summaries(call, listed)
    inputs = MetricInputs(
        state=call.state,
        here=cluster.node_id(),
        version=call.api.version,
        log=log,
        members=cluster.members(),
        is_ready=not_ready(cluster) is None,
        use=use,
        summaries=job_summaries,
        pending=await _pending(call, job_summaries) if is_leader else {},
        problems=await problems(call) if is_leader else (),
        warnings=len(cluster.warnings()) if is_leader else 0,
        now_ms=call.api.clock.now_ms(),
    )
    measured = call.api.measures.registry
    totals = {} if call.api.traffic is None else call.api.traffic.totals()

    def render() -> bytes:
        sites = site_metrics(inputs.state, totals)
        return generate_latest(_ResponseCollector(samples_of(inputs), sites, measured))

    return web.Response(body=await call.in_thread(render), headers={"Content-Type": TEXT})


async def _task_usage(call: Call) -> dict[tuple[str, str], TaskStats]:
    """Return the resource usage of this node's running tasks, skipping any whose driver is too slow.

    Two tasks may share a name while one replaces the other. In that case the newer task is
    reported.
    """
    tasks = call.state.tasks_of_node(call.api.cluster.node_id())
    running = [task for task in tasks if task.state is TaskState.RUNNING]
    running.sort(key=lambda task: (task.created_at_ms, task.id))
    newest = {(task.job, task.name): task for task in running}
    usage: dict[tuple[str, str], TaskStats] = {}

    async def measure(key: tuple[str, str], task: Task) -> None:
        # The task has exited or its engine is down. Both cases are covered by other metrics.
        with contextlib.suppress(DriverFailed):
            usage[key] = await call.api.cluster.local_tasks.stats(task)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(USAGE_TIMEOUT_S):
            selected = list(newest.items())[:USAGE_TASKS_MAX]
            await asyncio.gather(*(measure(key, task) for key, task in selected))
    return usage


async def _pending(call: Call, found: Sequence[tuple[Job, JobSummary]]) -> dict[str, int]:
    """Return the number of unplaced tasks, grouped by the reason why they are pending."""
    counts = dict.fromkeys(PENDING_REASONS, 0)
    waiting = [
        job for job, summary in found if any(group.pending for group in summary.groups.values())
    ]
    for number, job in enumerate(waiting):
        unplaced = (await call.slots_of(job)).unplaced()
        counts[OTHER] += sum(len(numbers) for _, numbers in unplaced)
        if unplaced and number < EXPLAINED_MAX:
            left = {(group, slot) for group, numbers in unplaced for slot in numbers}
            for explanation in call.api.cluster.explain(call.state, job.name):
                explained = left & {(explanation.group, slot) for slot in explanation.slots}
                counts[_reason(explanation)] += len(explained)
                counts[OTHER] -= len(explained)
                left -= explained
            await asyncio.sleep(0)
    return counts


def _reason(explanation: Explanation) -> str:
    """Return the reason in PENDING_REASONS that rules out the most nodes for the task."""
    match explanation.kind:
        case ExplanationKind.WAITING:
            return WAITING
        case ExplanationKind.FAILING:
            return FAILING
        case ExplanationKind.UNPLACED:
            codes = Counter(node.reasons[0].code for node in explanation.nodes if node.reasons)
            code = max(codes, key=lambda code: (codes[code], code), default=OTHER)
            return code if code in PENDING_REASONS else OTHER
        case _:
            return OTHER
