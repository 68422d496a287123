"""The metrics about the requests that this node's proxy has answered.

The labels name a site as its job does, so nothing that a visitor sends can create a series.
"""

import itertools
from collections.abc import Mapping

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric

from cube.model.cluster import ClusterState
from cube.model.network.site_traffic import LATENCY_BOUNDS_MS, STATUS_CLASSES, RequestTally, SiteKey

_BOUNDS = (*(str(bound_ms / 1000) for bound_ms in LATENCY_BOUNDS_MS), "+Inf")


def site_metrics(state: ClusterState, totals: Mapping[SiteKey, RequestTally]) -> list[Metric]:
    requests = CounterMetricFamily(
        "cube_site_requests_total",
        "Requests to a site that this node's proxy has answered. The code is a class, such as 5xx.",
        labels=("job", "site", "code"),
    )
    seconds = HistogramMetricFamily(
        "cube_site_request_seconds",
        "Time until this node's proxy had sent a site's whole response, excluding WebSockets.",
        labels=("job", "site"),
    )
    for key, tally in totals.items():
        if (job := state.jobs.get(key.job_id)) is None:
            continue
        for code, count in zip(STATUS_CLASSES, tally.statuses, strict=True):
            requests.add_metric((job.name, key.site, code), count)
        buckets = list(zip(_BOUNDS, itertools.accumulate(tally.latencies), strict=True))
        seconds.add_metric((job.name, key.site), buckets, tally.total_ms / 1000)
    return [requests, seconds]
