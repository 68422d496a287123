"""The counters and histograms that a node records while it runs.

Each agent has its own registry, because tests run many agents in one process. Only this module and
`handlers.metrics` import prometheus_client. Other code just receives a callback that takes a
duration in seconds. Metrics that can be derived from the state are in `state_metrics`.
"""

from collections.abc import Callable, Mapping

import msgspec
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
)

from cube.model.lifecycle import CLEAN_EXIT, NO_FAILURES, RESTART_ASKED, UNHEALTHY
from cube.model.task import Task

# avoids exporting an extra, unused time series for each counter and histogram
disable_created_metrics()  # type: ignore[no-untyped-call]

# Histogram bucket bounds in seconds. Keep the number of buckets small, because each bucket adds one
# time series per label value on every node.
FAST_BUCKETS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
SLOW_BUCKETS = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
# Engine requests use fewer buckets, because each of the eight operations has its own histogram.
ENGINE_BUCKETS = (0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0)

# Maps restart reasons to label values. Drivers can report arbitrary reasons, so any reason not
# listed here counts as `failed`.
_RESTARTS: Mapping[str, str] = {
    **{reason.value: "interrupted" for reason in NO_FAILURES},
    RESTART_ASKED: "requested",
    CLEAN_EXIT: "clean_exit",
    UNHEALTHY: "unhealthy",
    "oom_killed": "out_of_memory",
}


class Election(msgspec.Struct, frozen=True):
    """A leader and the term in which it was elected. `leader` has the same form as in LogStatus."""

    leader: str
    term: int


class _TaskMetrics:
    """The metrics about this node's own tasks."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.start_seconds = Histogram(
            "cube_task_start_seconds",
            "Start time of tasks on this node. The prepare step pulls the image and creates "
            "directories; the start step lasts until the task runs.",
            ("driver", "step"),
            registry=registry,
            buckets=SLOW_BUCKETS,
        )
        self.engine_seconds = Histogram(
            "cube_docker_request_seconds",
            "Response time of this node's Docker Engine; stop includes the task's shutdown time.",
            ("operation",),
            registry=registry,
            buckets=ENGINE_BUCKETS,
        )
        self.restarts = Counter(
            "cube_task_restarts_total",
            "In-place restarts of tasks on this node. The reason is failed, out_of_memory, unhealthy, "
            "interrupted (by the host, its engine or another task), clean_exit or requested.",
            ("job", "reason"),
            registry=registry,
        )
        self.memory_kills = Counter(
            "cube_task_oom_kills_total",
            "Processes of tasks on this node that the kernel killed because they were out of memory.",
            ("job",),
            registry=registry,
        )


class _ClusterMetrics:
    """The metrics about the cluster, as seen from this node."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.commit_seconds = Histogram(
            "cube_raft_commit_seconds",
            "Time from a write on this node until it was committed and applied locally.",
            registry=registry,
            buckets=FAST_BUCKETS,
        )
        self.plan_seconds = Histogram(
            "cube_scheduler_plan_seconds",
            "Time that this node, as the leader, took to compute each non-empty plan.",
            registry=registry,
            buckets=FAST_BUCKETS,
        )
        self.elections = Counter(
            "cube_raft_leader_changes_total",
            "Leader elections that this node has seen.",
            registry=registry,
        )
        self.elected_at = Gauge(
            "cube_raft_leader_change_timestamp_seconds",
            "When this node last saw a leader being elected; 0 if it has not seen a leader.",
            registry=registry,
        )
        self.node_until = Gauge(
            "cube_node_certificate_expiry_timestamp_seconds",
            "When this node's certificate expires; 0 if it has none. It is renewed at half its lifetime.",
            registry=registry,
        )
        self.ca_until = Gauge(
            "cube_ca_certificate_expiry_timestamp_seconds",
            "When this node's copy of the CA certificate expires; 0 if there is none.",
            registry=registry,
        )


class RecordedMetrics:
    """A node's recorded metrics. They are thread-safe and last as long as the process."""

    def __init__(self) -> None:
        registry = self.registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self._requests = Counter(
            "cube_http_requests_total",
            "HTTP requests that this node has answered. The route label is a pattern, not a path.",
            ("method", "route", "code"),
            registry=registry,
        )
        self._request_seconds = Histogram(
            "cube_http_request_seconds",
            "HTTP response time, excluding streams and long polls.",
            ("kind",),
            registry=registry,
            buckets=FAST_BUCKETS,
        )
        self._cluster = _ClusterMetrics(registry)
        self._tasks = _TaskMetrics(registry)
        self._election: Election | None = None

    def answered(self, method: str, route: str, code: int, kind: str, seconds: float) -> None:
        """Record an HTTP response. `kind` is "read" or "write", or "" to skip recording its latency."""
        self._requests.labels(method, route, code).inc()
        if kind:
            self._request_seconds.labels(kind).observe(seconds)

    def committed(self, seconds: float) -> None:
        self._cluster.commit_seconds.observe(seconds)

    def planned(self, seconds: float) -> None:
        self._cluster.plan_seconds.observe(seconds)

    def started(self, driver: str, step: str, seconds: float) -> None:
        self._tasks.start_seconds.labels(driver, step).observe(seconds)

    def engine_answered(self, operation: str, seconds: float) -> None:
        self._tasks.engine_seconds.labels(operation).observe(seconds)

    def record_leader(self, election: Election, now_ms: int) -> None:
        """Record the current leader.

        The first leader seen does not count as a change, because it may have been elected long ago.
        """
        if election == self._election:
            return
        if self._election is not None:
            self._cluster.elections.inc()
        self._election = election
        self._cluster.elected_at.set(now_ms / 1000)

    def watch_certificates(self, node: Callable[[], float], ca: Callable[[], float]) -> None:
        """Register callbacks for the expiry times of the node and CA certificates.

        Each callback returns a time in seconds, or 0 if there is no certificate. The callbacks may
        be called from any thread.
        """
        self._cluster.node_until.set_function(node)
        self._cluster.ca_until.set_function(ca)

    def reported(self, before: Task, after: Task) -> None:
        """Count restarts and OOM kills by comparing two consecutive states of a local task."""
        if after.restarts > before.restarts:
            reason = _RESTARTS.get(after.reason, "failed")
            self._tasks.restarts.labels(after.job, reason).inc(after.restarts - before.restarts)
        is_same = after.attempt == before.attempt
        killed = after.oom_kills - (before.oom_kills if is_same else 0)
        if after.oom_killed and not (is_same and before.oom_killed):
            # an OOM kill ended the task, even if the driver did not count it
            killed = max(killed, 1)
        if killed > 0:
            self._tasks.memory_kills.labels(after.job).inc(killed)
