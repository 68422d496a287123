"""Decide when a problem has lasted long enough to be announced, and when it is really over.

This is hysteresis, like `for` and `keep_firing_for` in Prometheus's alerting rules. A problem that
returns must stay away longer each time before it counts as over, so flapping causes few messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from cube.model.commands import RecordFindings
from cube.model.findings import DETAIL_CHARS_MAX, Finding, FindingCode, describe
from cube.model.levels import LEVEL, SINCE
from cube.model.notifications import CHANGES_MAX, OPEN_MAX, Notice, Notifications
from cube.model.security.apps import NameKind

# how long a problem must last before it is announced; codes that are missing are never announced
DELAYS_MS = {
    FindingCode.NO_QUORUM: 10_000,  # much longer than an election
    FindingCode.NODE_DOWN: 0,  # the leader has already waited for `node_grace`
    FindingCode.NODE_SILENT: 20_000,
    FindingCode.FAILOVER_POSSIBLE: 0,
    FindingCode.FAILED_OVER: 0,
    FindingCode.SITE_DOWN: 0,  # in the message about the node
    FindingCode.SITE_FAILING: 30_000,
    FindingCode.FLOATING_ADDRESS: 20_000,
    FindingCode.ENGINE_DOWN: 20_000,  # longer than a restart of Docker
    FindingCode.DISK_FULL: 0,
    FindingCode.TASKS_DOWN: 40_000,
    FindingCode.TASKS_FAILING: 15_000,
    FindingCode.JOB_FAILED: 0,
    FindingCode.ROLLOUT_FAILED: 0,
    FindingCode.ROLLOUT_PAUSED: 0,
    FindingCode.RUN_FAILED: 0,
    FindingCode.RUN_STUCK: 0,
    FindingCode.OUT_OF_MEMORY: 0,
    FindingCode.TASKS_UNPLACED: 30_000,
    FindingCode.TASKS_UNHEALTHY: 60_000,
    FindingCode.TASKS_WAITING: 60_000,
    FindingCode.STANDBY_BEHIND: 60_000,
    FindingCode.BACKUP_FAILED: 60_000,
    FindingCode.BACKUP_LATE: 60_000,
    FindingCode.DNS_FAILED: 60_000,
    FindingCode.DNS_FOREIGN: 600_000,
    FindingCode.CERTIFICATE: 600_000,  # DNS records for a new site take a while
    FindingCode.SITE_AT_RISK: 60_000,
    FindingCode.SITE_ON_ONE_NODE: 600_000,
    FindingCode.WARNING: 60_000,
}
# An outage must be announced within a minute. Health checks and the probes of the network have
# used a part of that time before there is a finding.
OUTAGE_DELAY_MS = 40_000
OUTAGE_DELAYS_MS = {FindingCode.TASKS_UNHEALTHY: 20_000, FindingCode.WARNING: 20_000}
CLEAR_MS = 10_000  # how long a problem must be absent before it is over
CLEAR_FACTOR = 6  # applied for each earlier all-clear within FLAP_WINDOW_MS
CLEAR_MS_MAX = 1_800_000
FLAP_WINDOW_MS = 6 * 3_600_000
# After this many notices within BURST_MS, only outages, URGENT_CODES and the end of the last problem
# are announced at once.
BURST_NOTICES, BURST_MS = 10, 600_000
URGENT_CODES = (
    FindingCode.NODE_DOWN,
    FindingCode.NODE_SILENT,
    FindingCode.ENGINE_DOWN,
    FindingCode.FAILOVER_POSSIBLE,
    FindingCode.FAILED_OVER,
    FindingCode.SITE_DOWN,
)
# The shares of OPEN_MAX for the problems of all jobs, and of one application's jobs. Without them, a
# deployer could silence every other message by submitting jobs that fail.
JOBS_OPEN_MAX, APP_OPEN_MAX = 150, 50


def clear_after_ms(problem: str, notices: Sequence[Notice], now_ms: int) -> int:
    """Return how long the problem must be absent before it is over."""
    ended = sum(
        any(finding.problem == problem for finding in notice.closed)
        for notice in notices
        if 0 <= now_ms - notice.at_ms < FLAP_WINDOW_MS
    )
    return int(min(CLEAR_MS * CLEAR_FACTOR**ended, CLEAR_MS_MAX))


class Damper:
    """The times at which problems appeared and disappeared.

    A new leader starts with none. That can delay a message, unless the finding says when its problem
    began, but it neither loses nor repeats any.
    """

    def __init__(self) -> None:
        self._present_since_ms: dict[str, int] = {}
        self._absent_since_ms: dict[str, int] = {}
        # Problems that were put down to a failed node. Their delay starts over when it recovers.
        self._once_implied: set[str] = set()

    def step(
        self,
        known: Notifications,
        found: Sequence[Finding],
        now_ms: int,
        monotonic_ms: int,
        owners: Mapping[str, str],
        level: int = LEVEL,
    ) -> RecordFindings | None:
        """Return the changes that are due, or None.

        `now_ms` is cluster time, `owners` maps names to their applications, and `level` is the
        cluster's feature level.
        """
        problems = {finding.problem for finding in found}
        # A standby is not examined while its volume's node is gone, so it may still be behind.
        unexamined = {
            Finding(FindingCode.STANDBY_BEHIND, one.subject).problem
            for one in found
            if one.code is FindingCode.FAILOVER_POSSIBLE
        }
        absent = self._absent_since_ms = {
            key: self._absent_since_ms.get(key, monotonic_ms)
            for key, one in known.open.items()
            if one.problem not in problems and one.problem not in unexamined
        }
        closed = [
            key
            for key, since_ms in absent.items()
            if monotonic_ms - since_ms
            >= clear_after_ms(known.open[key].problem, known.notices, now_ms)
        ][:CHANGES_MAX]
        news = _news(found, list(known.open.values()))
        present = self._present_since_ms = {
            one.problem: self._present_since_ms.get(one.problem, monotonic_ms) for one in news
        }
        self._once_implied &= problems
        self._once_implied |= {one.problem for one in found if one.is_implied}

        def age_ms(one: Finding) -> int:
            is_dated = one.since_ms and one.problem not in self._once_implied
            return max(
                monotonic_ms - present[one.problem], now_ms - one.since_ms if is_dated else 0
            )

        due = [
            one
            for one in news
            if not (one.is_implied or one.is_expected) and age_ms(one) >= _delay_ms(one)
        ]
        room = min(CHANGES_MAX, OPEN_MAX - len(known.open) + len(closed))
        opened = _admitted(due, known.open.values(), room, owners)
        recent = sum(0 <= now_ms - notice.at_ms < BURST_MS for notice in known.notices)
        is_urgent = any(one.is_outage or one.code in URGENT_CODES for one in opened)
        is_all_clear = not opened and len(closed) == len(known.open)
        if not (opened or closed) or (recent >= BURST_NOTICES and not (is_urgent or is_all_clear)):
            return None
        return RecordFindings(tuple(_recorded(one, level) for one in opened), tuple(closed))


def _news(found: Sequence[Finding], announced: Sequence[Finding]) -> list[Finding]:
    """Return one finding for each problem that is not announced, or that has grown into an outage.

    An implied problem is included until a node's problem is announced. Otherwise, a node that keeps
    coming back in time could hide an outage for ever. An expected outage is included so that its
    time counts if it lasts.
    """
    sizes: dict[str, int] = {}
    for one in announced:
        sizes[one.problem] = max(sizes.get(one.problem, 0), one.number)
    has_node = any(one.problem.partition("/")[0] in ("node", "engine_down") for one in announced)
    news: dict[str, Finding] = {}
    for one in found:
        is_planned = one.is_expected and not one.is_outage
        if is_planned or one.code not in DELAYS_MS or (one.is_implied and has_node):
            continue
        if (first := news.get(one.problem)) is not None:
            news[one.problem] = replace(first, detail=f"{first.detail}; {one.detail}")
        elif one.problem not in sizes:
            news[one.problem] = one
        elif one.is_outage and one.number > sizes[one.problem]:
            # The first announcement stays open, so this one needs another key.
            if one.code is FindingCode.WARNING:
                news[one.problem] = replace(one, subject=f"{one.subject}#{one.number}")
            else:
                news[one.problem] = replace(one, code=FindingCode.TASKS_DOWN)
    return list(news.values())


def _delay_ms(finding: Finding) -> int:
    delay_ms = DELAYS_MS[finding.code]
    if finding.is_outage:
        return min(delay_ms, OUTAGE_DELAYS_MS.get(finding.code, OUTAGE_DELAY_MS))
    return delay_ms


def _recorded(finding: Finding, level: int) -> Finding:
    """Return the finding as the log holds it. A code that some node lacks becomes a warning."""
    code, subject, detail = finding.code, finding.subject, finding.detail
    if SINCE.get(f"FindingCode.{code.name}", 0) > level:
        words = describe(finding)
        code, subject = FindingCode.WARNING, f"{finding.problem}#{finding.number}"
        detail = f"{words.summary}; {words.detail}"
    return Finding(code, subject, finding.name, finding.number, detail[:DETAIL_CHARS_MAX])


def _admitted(
    due: Sequence[Finding], announced: Iterable[Finding], room: int, owners: Mapping[str, str]
) -> list[Finding]:
    """Return up to `room` of the due findings, in their order.

    The cluster's own problems are chosen first, and then those of the quietest applications.
    """
    apps = (_app_of(one, owners) for one in announced)
    held = Counter(app for app in apps if app is not None)
    candidates = [(one.key, _app_of(one, owners)) for one in due]
    candidates.sort(key=lambda one: -1 if one[1] is None else held[one[1]])
    keys: set[str] = set()
    for key, app in candidates:
        if len(keys) >= room:
            break
        if app is not None:
            if held.total() >= JOBS_OPEN_MAX or (app and held[app] >= APP_OPEN_MAX):
                continue
            held[app] += 1
        keys.add(key)
    return [one for one in due if one.key in keys]


def _app_of(finding: Finding, owners: Mapping[str, str]) -> str | None:
    """Return the application (or "") whose job has the problem, or None if no job has it."""
    match finding.code:
        case (
            FindingCode.NO_QUORUM
            | FindingCode.NODE_DOWN
            | FindingCode.NODE_SILENT
            | FindingCode.ENGINE_DOWN
            | FindingCode.DISK_FULL
            | FindingCode.DNS_FAILED
            | FindingCode.DNS_FOREIGN
            | FindingCode.FLOATING_ADDRESS
        ):
            return None
        case FindingCode.WARNING:
            kind, _, subject = finding.problem.partition("/")
            is_of_job = kind not in (FindingCode.WARNING, FindingCode.ENGINE_DOWN)
            return owners.get(NameKind.JOB.of(subject), "") if is_of_job else None
        case (
            FindingCode.BACKUP_FAILED
            | FindingCode.BACKUP_LATE
            | FindingCode.STANDBY_BEHIND
            | FindingCode.FAILOVER_POSSIBLE
            | FindingCode.FAILED_OVER
        ):
            return owners.get(NameKind.VOLUME.of(finding.subject.partition("@")[0]), "")
        case FindingCode.CERTIFICATE:
            return owners.get(NameKind.JOB.of(finding.name), "")
        case _:
            return owners.get(NameKind.JOB.of(finding.subject), "")
