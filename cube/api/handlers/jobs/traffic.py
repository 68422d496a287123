"""The handler for /v1/jobs/{job}/traffic, which adds up the statistics of all nodes' proxies."""

from collections.abc import Iterable, Mapping
from urllib.parse import quote

import msgspec

from cube.api.call import Call, Reply
from cube.api.fan_out import ask_every_node
from cube.api.lookup import find_job
from cube.api.security.auth import FORWARDED
from cube.model.cluster import Job
from cube.model.network.ingress import sites_of
from cube.model.network.site_traffic import LATENCY_BOUNDS_MS, STEP_MS, STEPS_MAX, RequestTally
from cube.model.views.traffic import TrafficStepView, TrafficView

ANSWER_S = 3.0  # for each node; the dashboard does not wait long


async def show_traffic(call: Call) -> Reply[TrafficView]:
    """Show the requests, errors and latency of a job's sites in the last hour."""
    job = find_job(call.state, call.path("job"))
    call.job = job.name
    own = _local(call, job)
    if FORWARDED in call.request.headers or not own.sites:
        return call.json(own)

    async def local() -> TrafficView:
        return own

    path = f"/v1/jobs/{quote(job.name, safe='')}/traffic"
    since_ms = max(own.from_ms, job.created_at_ms)
    answers, missing = await ask_every_node(
        call, path, TrafficView, local, since_ms=since_ms, timeout_s=ANSWER_S
    )
    # Another job may have taken the name in the meantime.
    parts = [answer for answer in answers.values() if answer.job_id == job.id]
    sites = await call.in_thread(
        lambda: {site: _steps(_sums(parts, site), own.from_ms) for site in own.sites}
    )
    names = {call.state.name_of_node(node_id): why for node_id, why in missing.items()}
    return call.json(msgspec.structs.replace(own, sites=sites, missing=names))


def _local(call: Call, job: Job) -> TrafficView:
    traffic = call.api.traffic
    now_ms = call.api.host_clock.now_ms()
    history = {} if traffic is None else traffic.history(job.id)
    from_ms = (now_ms // STEP_MS + 1 - STEPS_MAX) * STEP_MS
    names = sorted(map(str, sites_of(job.spec)))
    sites = {site: _steps(history.get(site, {}), from_ms) for site in names}
    return TrafficView(job.id, from_ms, now_ms, STEP_MS, LATENCY_BOUNDS_MS, sites)


def _steps(tallies: Mapping[int, RequestTally], from_ms: int) -> tuple[TrafficStepView, ...]:
    return tuple(
        TrafficStepView(at_ms, tuple(tallies[at_ms].statuses), tuple(tallies[at_ms].latencies))
        for at_ms in sorted(tallies)
        if at_ms >= from_ms
    )


def _sums(parts: Iterable[TrafficView], site: str) -> dict[int, RequestTally]:
    sums: dict[int, RequestTally] = {}
    for part in parts:
        for step in part.sites.get(site, ()):
            tally = RequestTally(list(step.statuses), list(step.latencies))
            sums[step.at_ms] = sums.get(step.at_ms, RequestTally()) + tally
    return sums
