"""Thresholds and grace of health checks: when to probe next and what the answers mean.

Until its first success, and for max(start_period, interval) at most, a check is probed every half second
and failures do not count. So a ready task is known within half a second, and a slow one is judged as if it
had been probed at its interval all along. A probe that could not be made counts neither way.

The engine runs an image's own check. It counts only where a group has no checks, and only for services: a
batch task is often another program of a server's image.
"""

from __future__ import annotations

import msgspec

from cube.model.job import (
    CheckSpec,
    CheckType,
    GroupSpec,
    JobType,
    OnCheckFailure,
)
from cube.model.lifecycle import Health
from cube.model.reasons import IMAGE_CHECK

BY_ENGINE = -1  # CheckState.token of the image's own check, which is not for us to make


class CheckState(msgspec.Struct):
    """One check of one attempt. Mutable; owned by its task. `token` 0: no probe is under way."""

    spec: CheckSpec
    due_ms: int
    grace_until_ms: int
    status: Health = Health.UNKNOWN
    token: int = 0
    successes: int = 0  # in a row
    failures: int = 0  # in a row, counted ones
    message: str = ""  # of the last failure

    @property
    def is_failing(self) -> bool:
        """It is unhealthy, or would be if it went on like this: there is something to tell."""
        if self.status is Health.UNKNOWN:
            return self.failures > 0
        return self.status is Health.UNHEALTHY

    def on_result(
        self, is_healthy: bool | None, message: str, now_ms: int, probe_start_ms: int
    ) -> bool:
        """True when this answer made the check unhealthy. None counts neither way."""
        self.token = 0
        was = self.status
        if is_healthy is None:
            self.due_ms = now_ms + self.spec.interval_ms
            return False
        if is_healthy:
            self.successes += 1
            self.failures = 0
            self.grace_until_ms = min(self.grace_until_ms, now_ms)
            if self.successes >= self.spec.healthy_after:
                self.status = Health.HEALTHY
        else:
            self.successes = 0
            self.message = message
            if now_ms >= self.grace_until_ms:
                self.failures += 1
            if self.failures >= self.spec.unhealthy_after:
                self.status = Health.UNHEALTHY
        self.due_ms = now_ms + self._pause_ms(now_ms, probe_start_ms)
        return self.status is Health.UNHEALTHY and was is not Health.UNHEALTHY

    def _pause_ms(self, now_ms: int, probe_start_ms: int) -> int:
        is_starting = self.status is Health.UNKNOWN and (
            now_ms < self.grace_until_ms or self.successes > 0
        )
        if not is_starting:
            return self.spec.interval_ms
        pause_ms = min(probe_start_ms, self.spec.interval_ms)
        if now_ms < self.grace_until_ms:
            # The first probe that counts comes as the grace ends, not an interval later.
            pause_ms = max(1, min(pause_ms, self.grace_until_ms - now_ms))
        return pause_ms


def fresh_checks(group: GroupSpec, now_ms: int) -> dict[str, CheckState]:
    """The checks of an attempt that runs since now."""
    return {spec.name: _fresh(spec, now_ms) for spec in group.checks}


def adopted_checks(group: GroupSpec, health: Health, now_ms: int) -> dict[str, CheckState]:
    """The checks of an attempt that ran before this process did: what was healthy still counts as
    that, and no grace is given to it."""
    checks = fresh_checks(group, now_ms)
    if health is Health.HEALTHY:
        if not checks:
            checks[IMAGE_CHECK] = image_check()
        for check in checks.values():
            check.status = Health.HEALTHY
            check.successes = check.spec.healthy_after
            check.grace_until_ms = now_ms
    return checks


def changed_checks(
    checks: dict[str, CheckState], group: GroupSpec, now_ms: int
) -> dict[str, CheckState]:
    """After an update in place: what is the same goes on, what is new starts."""
    return {
        spec.name: old
        if (old := checks.get(spec.name)) is not None and old.spec == spec
        else _fresh(spec, now_ms)
        for spec in group.checks
    }


def hears_image(group: GroupSpec, job_type: JobType) -> bool:
    """The image's own check counts. It is about the server that the image is made for: a task that ends
    by itself is another program of it."""
    ends = group.one_shot or job_type not in (JobType.SERVICE, JobType.SYSTEM)
    return not group.checks and not ends


def image_check() -> CheckState:
    """Return the state of an image's HEALTHCHECK. As in Docker, a failure only marks the task."""
    spec = CheckSpec(IMAGE_CHECK, CheckType.EXEC, on_failure=OnCheckFailure.IGNORE)
    return CheckState(spec, due_ms=0, grace_until_ms=0, token=BY_ENGINE)


def overall(checks: dict[str, CheckState]) -> Health:
    """NONE without checks; the worst of them otherwise, unknown being worse than healthy."""
    if not checks:
        return Health.NONE
    statuses = {check.status for check in checks.values()}
    for worst in (Health.UNHEALTHY, Health.UNKNOWN):
        if worst in statuses:
            return worst
    return Health.HEALTHY


def _fresh(spec: CheckSpec, now_ms: int) -> CheckState:
    grace_ms = max(spec.start_period_ms, spec.interval_ms)
    return CheckState(spec, due_ms=now_ms, grace_until_ms=now_ms + grace_ms)
