"""Find the sites whose requests all fail, from the responses that visitors get.

Each node reports the sites that have had only server errors for a while. A node that has had a
success since then reports that too, which overrules the others. A report ends with a success, with
a new task, or when visitors stay away, because nothing is known about a site without them.
"""

import itertools
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from http import HTTPStatus

from cube.model.cluster import ClusterState
from cube.model.findings import Finding, SiteFailing
from cube.model.ids import JobId
from cube.model.lifecycle import NodeStatus
from cube.model.network.ingress import INGRESS_JOB
from cube.model.network.site_reports import SiteReport
from cube.model.network.site_traffic import SiteKey, SiteRequest
from cube.model.task import Task
from cube.model.units import listed
from cube.sites.core.access_log import CLIENT_LEFT

FAILURES_MIN = 5
FAILING_MS_MIN = 10_000  # from the first failure to the last
PATHS_MIN = 3  # fewer may be broken pages of a working site, unless one is its front page
QUIET_MS = 300_000  # how long a response says something about the site
JOB_REPORTS_MAX, REPORTS_MAX = 4, 200  # for each node
NAMES_SHOWN_MAX = 3
# The proxy sends these by itself, so they do not show whether the application works.
_PROXY_STATUSES = frozenset(
    {HTTPStatus.PERMANENT_REDIRECT, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, CLIENT_LEFT}
)


@dataclass(slots=True)
class _Streak:
    """The failures of a site since its last success. `paths` holds the first few that failed."""

    report: SiteReport
    last_ms: int = 0
    count: int = 0
    paths: set[str] = field(default_factory=set)
    has_front_page: bool = False

    def add(self, request: SiteRequest, path: str) -> None:
        self.last_ms = request.at_ms
        self.count += 1
        self.has_front_page |= path == "".join(request.site.partition("/")[1:]).rstrip("/")
        if len(self.paths) < PATHS_MIN:
            self.paths.add(path)

    @property
    def is_conclusive(self) -> bool:
        is_long = self.last_ms - self.report.since_ms >= FAILING_MS_MIN
        is_broad = self.has_front_page or len(self.paths) >= PATHS_MIN
        return self.count >= FAILURES_MIN and is_long and is_broad


class SiteResponses:
    """The recent successes and failures of the sites on one node."""

    def __init__(self) -> None:
        self._streaks: dict[SiteKey, _Streak] = {}
        self._succeeded_ms: dict[SiteKey, int] = {}

    def add(self, state: ClusterState, requests: Iterable[tuple[JobId, SiteRequest]]) -> None:
        """Record requests, in the order in which they were answered."""
        for job_id, request in requests:
            key = SiteKey(job_id, request.site)
            path = request.path.partition("?")[0].rstrip("/")
            streak = self._streaks.get(key)
            if request.status >= 500:
                if streak is None:
                    at_ms = _tasks_at_ms(_live_tasks(state, job_id, request.group))
                    report = SiteReport(*key, request.group, request.status, request.at_ms, at_ms)
                    streak = self._streaks[key] = _Streak(report)
                streak.add(request, path)
            elif request.status not in _PROXY_STATUSES and (
                # A broken application still has no page for most of what scanners ask for.
                request.status < 400 or (streak is not None and path in streak.paths)
            ):
                self._streaks.pop(key, None)
                self._succeeded_ms[key] = request.at_ms

    def reports(
        self, state: ClusterState, sites: Container[SiteKey], now_ms: int
    ) -> tuple[SiteReport, ...]:
        """Forget what is outdated, and return the node's reports. `now_ms` is on its wall clock."""
        self._streaks = {
            key: streak
            for key, streak in self._streaks.items()
            if key in sites and now_ms - streak.last_ms < QUIET_MS
            if _is_current(streak.report, _live_tasks(state, key.job_id, streak.report.group))
        }
        self._succeeded_ms = {
            key: at_ms
            for key, at_ms in self._succeeded_ms.items()
            if key in sites and now_ms - at_ms < QUIET_MS
        }
        found = {
            key: streak.report for key, streak in self._streaks.items() if streak.is_conclusive
        }
        for _, report in _reports_in(state) if self._succeeded_ms else ():
            key = SiteKey(report.job_id, report.site)
            if report.status and self._succeeded_ms.get(key, 0) > report.since_ms:
                found.setdefault(key, SiteReport(*key))
        by_job = itertools.groupby(sorted(found), key=lambda key: key.job_id)
        kept = [key for _, keys in by_job for key in itertools.islice(keys, JOB_REPORTS_MAX)]
        return tuple(found[key] for key in kept[:REPORTS_MAX])


def failing_site_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each job with sites whose requests all fail."""
    reports = list(_reports_in(state))
    working = {(report.job_id, report.site) for _, report in reports if not report.status}
    by_job: dict[str, list[tuple[str, SiteReport]]] = {}
    for node_name, report in reports:
        job = state.jobs.get(report.job_id)
        if job is None or job.name == INGRESS_JOB or (job.id, report.site) in working:
            continue
        tasks = _live_tasks(state, job.id, report.group)
        # Tasks that are down or still starting have a finding of their own.
        if _is_current(report, tasks) and any(map(_seems_to_work, tasks)):
            by_job.setdefault(job.name, []).append((node_name, report))
    for name, failing in by_job.items():
        sites = listed(sorted({report.site for _, report in failing}), NAMES_SHOWN_MAX)
        nodes = listed(sorted({node_name for node_name, _ in failing}), NAMES_SHOWN_MAX)
        status = min(report.status for _, report in failing)
        why = f"visitors get status {status} from the proxy on {nodes}, although {name} is running"
        yield SiteFailing(name, sites, detail=why, is_outage=True)


def failing_groups(state: ClusterState, job_id: JobId) -> set[str]:
    """Return the job's groups whose visitors get only errors from some node."""
    reports = (report for _, report in _reports_in(state))
    return {report.group for report in reports if report.job_id == job_id and report.status}


def _reports_in(state: ClusterState) -> Iterator[tuple[str, SiteReport]]:
    for node in state.nodes.values():
        if node.facts.sites and node.status is NodeStatus.READY:
            yield from ((node.name, report) for report in node.facts.sites)


def _live_tasks(state: ClusterState, job_id: JobId, group: str) -> list[Task]:
    return [task for task in state.tasks_of_job(job_id) if task.group == group and task.live]


def _tasks_at_ms(tasks: Iterable[Task]) -> int:
    return max((task.serving_since_ms for task in tasks if task.serving), default=0)


def _is_current(report: SiteReport, tasks: Iterable[Task]) -> bool:
    """Return True if no task has begun to serve since the first failure."""
    return _tasks_at_ms(tasks) <= report.tasks_at_ms


def _seems_to_work(task: Task) -> bool:
    closed = task.closed_port
    return task.is_up and (closed is None or bool(closed.other_ports and not closed.was_open))
