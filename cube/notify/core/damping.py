"""Decide when a problem has lasted long enough to be announced, and when it is really over.

This is hysteresis, like `for` and `keep_firing_for` in Prometheus's alerting rules. A problem that
returns must stay away longer each time before it counts as over, so flapping causes few messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from cube.model.commands import RecordFindings
from cube.model.findings import Finding, FindingCode, Topic
from cube.model.notifications import CHANGES_MAX, OPEN_MAX, Notice, Notifications
from cube.model.security.apps import NameKind

# how long a problem must last before it is announced; codes that are missing are never announced
DELAYS_MS = {
    FindingCode.NO_QUORUM: 10_000,  # much longer than an election
    FindingCode.NODE_DOWN: 0,  # the leader has already waited for `node_grace`
    FindingCode.NODE_SILENT: 20_000,
    FindingCode.FAILOVER_POSSIBLE: 0,
    FindingCode.FAILED_OVER: 0,
    FindingCode.DISK_FULL: 0,
    FindingCode.TASKS_FAILING: 15_000,
    FindingCode.JOB_FAILED: 0,
    FindingCode.ROLLOUT_FAILED: 0,
    FindingCode.RUN_FAILED: 0,
    FindingCode.TASKS_UNPLACED: 30_000,
    FindingCode.TASKS_UNHEALTHY: 60_000,
    FindingCode.TASKS_WAITING: 900_000,
    FindingCode.STANDBY_BEHIND: 60_000,
    FindingCode.BACKUP_FAILED: 60_000,
    FindingCode.BACKUP_LATE: 60_000,
    FindingCode.CERTIFICATE: 600_000,  # DNS records for a new site take a while
    FindingCode.WARNING: 60_000,
}
# These warnings describe planned work, or repeat the message about a node.
QUIET_TOPICS = frozenset(
    {Topic.VOTERS, Topic.MASS_FAILURE, Topic.RESTARTS, Topic.CA_ROTATION, Topic.RELEASES}
)
CLEAR_MS = 10_000  # how long a problem must be absent before it is over
CLEAR_FACTOR = 6  # applied for each earlier announcement within FLAP_WINDOW_MS
CLEAR_MS_MAX = 1_800_000
FLAP_WINDOW_MS = 6 * 3_600_000
# After this many notices within BURST_MS, only URGENT_CODES are announced without waiting.
BURST_NOTICES, BURST_MS = 10, 600_000
URGENT_CODES = (FindingCode.NODE_DOWN, FindingCode.FAILOVER_POSSIBLE, FindingCode.FAILED_OVER)
# The shares of OPEN_MAX for the problems of all jobs, and of one application's jobs. Without them, a
# deployer could silence every other message by submitting jobs that fail.
JOBS_OPEN_MAX, APP_OPEN_MAX = 150, 50


def clear_after_ms(key: str, notices: Sequence[Notice], now_ms: int) -> int:
    """Return how long the problem must be absent before it is over."""
    announced = sum(
        any(finding.key == key for finding in notice.opened)
        for notice in notices
        if 0 <= now_ms - notice.at_ms < FLAP_WINDOW_MS
    )
    return int(min(CLEAR_MS * CLEAR_FACTOR ** max(0, announced - 1), CLEAR_MS_MAX))


class Damper:
    """The times at which problems appeared and disappeared.

    A new leader starts with none, which delays messages but neither loses nor repeats any.
    """

    def __init__(self) -> None:
        self._present_since_ms: dict[str, int] = {}
        self._absent_since_ms: dict[str, int] = {}

    def step(
        self,
        known: Notifications,
        found: Sequence[Finding],
        now_ms: int,
        monotonic_ms: int,
        owners: Mapping[str, str],
    ) -> RecordFindings | None:
        """Return the changes that are due, or None.

        `now_ms` is cluster time, and `owners` maps names to their applications.
        """
        keys = {finding.key for finding in found}
        wanted = [finding for finding in found if _is_announced(finding)]
        present = self._present_since_ms = {
            one.key: self._present_since_ms.get(one.key, monotonic_ms) for one in wanted
        }
        absent = self._absent_since_ms = {
            key: self._absent_since_ms.get(key, monotonic_ms)
            for key in known.open
            if key not in keys
        }
        closed = [
            key
            for key, since_ms in absent.items()
            if monotonic_ms - since_ms >= clear_after_ms(key, known.notices, now_ms)
        ][:CHANGES_MAX]
        due = [
            one
            for one in wanted
            if one.key not in known.open and monotonic_ms - present[one.key] >= DELAYS_MS[one.code]
        ]
        room = min(CHANGES_MAX, OPEN_MAX - len(known.open) + len(closed))
        opened = _admitted(due, known.open.values(), room, owners)
        recent = sum(0 <= now_ms - notice.at_ms < BURST_MS for notice in known.notices)
        is_urgent = any(one.code in URGENT_CODES for one in opened)
        if not (opened or closed) or (recent >= BURST_NOTICES and not is_urgent):
            return None
        return RecordFindings(tuple(opened), tuple(closed))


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
            | FindingCode.DISK_FULL
            | FindingCode.WARNING
        ):
            return None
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


def _is_announced(finding: Finding) -> bool:
    is_quiet = finding.code is FindingCode.WARNING and finding.subject in QUIET_TOPICS
    return finding.code in DELAYS_MS and not finding.is_implied and not is_quiet
