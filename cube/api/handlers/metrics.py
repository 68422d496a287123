"""/metrics: what `figures` reads and `measures` has measured, as Prometheus text."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Sequence

from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector, CollectorRegistry

from cube.api.call import Call
from cube.api.figures import FIGURES, Samples, Seen, samples_of
from cube.api.handlers.jobs.jobs import summaries
from cube.api.slots import JobSummary, Unplaced
from cube.model.cluster import Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Obstacle
from cube.model.errors import DriverFailed
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.ports.cluster import not_ready
from cube.ports.log import RaftRole

TEXT = "text/plain; version=0.0.4; charset=utf-8"
# Jobs that are asked why their tasks have no node: some milliseconds each on a large cluster.
EXPLAINED_MAX = 10
# Tasks of this node whose use is told: a millisecond or two each, and Prometheus waits ten seconds for all.
USE_TASKS_MAX = 500
USE_S = 5.0

WAITING, FAILING, OTHER = "waiting", "failing", "other"
PENDING_REASONS = (*(one.value for one in Obstacle), WAITING, FAILING, OTHER)


class _Figures(Collector):
    """For the length of one answer."""

    def __init__(self, samples: Samples, measured: CollectorRegistry) -> None:
        self._samples = samples
        self._measured = measured

    def collect(self) -> Iterable[Metric]:
        for figure in FIGURES:
            found = self._samples.get(figure.name)
            if found is None:
                continue
            kind = CounterMetricFamily if figure.counts else GaugeMetricFamily
            family = kind(figure.name, figure.told, labels=figure.labels)
            for values, value in found.items():
                family.add_metric(values, value)
            yield family
        yield from self._measured.collect()


async def show_metrics(call: Call) -> web.Response:
    """Return this node's metrics in Prometheus text format."""
    cluster, use = call.api.cluster, await _use(call)
    log = cluster.log_status()
    leads = log.role is RaftRole.LEADER
    listed = [job for job in call.api.slots.ordered(call.state) if job.listed] if leads else []
    found = await summaries(call, listed)
    seen = Seen(
        state=call.state,
        here=cluster.node_id(),
        version=call.api.version,
        log=log,
        members=cluster.members(),
        is_ready=not_ready(cluster) is None,
        use=use,
        summaries=found,
        pending=await _pending(call, found) if leads else {},
        warnings=len(cluster.warnings()) if leads else 0,
    )
    measured = call.api.measures.registry
    body = await call.in_thread(lambda: generate_latest(_Figures(samples_of(seen), measured)))
    return web.Response(body=body, headers={"Content-Type": TEXT})


async def _use(call: Call) -> dict[tuple[str, str], TaskStats]:
    """Of this node's running tasks, as far as their drivers answer in time. While a task is replaced there
    may be two of a name: the newer one counts."""
    tasks = call.state.tasks_of_node(call.api.cluster.node_id())
    running = [task for task in tasks if task.state is TaskState.RUNNING]
    running.sort(key=lambda task: (task.created_at_ms, task.id))
    newest = {(task.job, task.name): task for task in running}
    found: dict[tuple[str, str], TaskStats] = {}

    async def look(key: tuple[str, str], task: Task) -> None:
        # It has ended, or its engine is away, which other figures tell.
        with contextlib.suppress(DriverFailed):
            found[key] = await call.api.cluster.local_tasks.stats(task)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(USE_S):
            asked = list(newest.items())[:USE_TASKS_MAX]
            await asyncio.gather(*(look(key, task) for key, task in asked))
    return found


async def _pending(call: Call, found: Sequence[tuple[Job, JobSummary]]) -> dict[str, int]:
    """How many tasks have no node, by reason."""
    counts = dict.fromkeys(PENDING_REASONS, 0)
    waiting = [job for job, one in found if any(group.pending for group in one.groups.values())]
    for number, job in enumerate(waiting):
        rows = (await call.slots_of(job)).rows
        left = {(row.group, row.slot) for _, row in rows if isinstance(row, Unplaced)}
        if left and number < EXPLAINED_MAX:
            for one in call.api.cluster.explain(call.state, job.name):
                told = left & {(one.group, slot) for slot in one.slots}
                counts[_reason(one)] += len(told)
                left -= told
            await asyncio.sleep(0)
        counts[OTHER] += len(left)
    return counts


def _reason(explanation: Explanation) -> str:
    """One of PENDING_REASONS: what stands in the way on most nodes."""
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
