"""Schedule health checks and evaluate their results against thresholds and grace periods.

Each check starts with a grace period, which lasts until its first success but at most
max(start_period, interval). During that period, the check runs every half second and failures do
not count. Until the check is healthy or unhealthy, each failure that counts is followed by another
interval of grace. A task that becomes ready is therefore detected within half a second, and a slow
task fails no sooner than it would at the normal interval. A check that could not be run counts as
neither success nor failure.

An image's built-in health check is run by the Docker engine. It applies only to services that
define no checks of their own. It does not apply to batch tasks, because they often use a server's
image to run a different program.

A task's post_start hooks are tracked as an extra check that runs once and is then removed. The task
is therefore not healthy until they have finished, and can still be stopped while they run. The wait for
a task's ports (see cube.model.listening) is tracked in the same way.
"""

import msgspec

from cube.model.job import CheckSpec, CheckType, DriverName, GroupSpec, JobType, OnCheckFailure
from cube.model.lifecycle import Health
from cube.model.quotations import AFTER_CHECK
from cube.model.reasons import IMAGE_CHECK

# value of CheckState.token for an image's built-in health check, which the Docker engine runs
BY_ENGINE = -1
POST_START = ""  # name of the check for the hooks; all other checks have non-empty names
LISTENING = " "  # name of the check for the ports, which cube.worker.listening runs
# For this long after the grace period, even one failure is reported, because it slows a rollout down
# (see cube.scheduler.watch). Later, occasional failures are not worth a write to the log.
EARLY_MS = 30_000


class CheckState(msgspec.Struct):
    """The mutable state of one health check for one attempt, owned by its task.

    `token` is 0 when no probe is in progress.
    """

    spec: CheckSpec
    due_ms: int
    grace_until_ms: int
    status: Health = Health.UNKNOWN
    token: int = 0
    successes: int = 0  # number of consecutive successes
    failures: int = 0  # number of consecutive failures, excluding those during the grace period
    message: str = ""  # message of the last failure that counted
    early_until_ms: int = 0
    is_early: bool = False  # whether the last result arrived before `early_until_ms`

    @property
    def is_failing(self) -> bool:
        """Return True if the check is unhealthy, or has failed early or without ever being healthy."""
        if self.status is Health.UNHEALTHY:
            return True
        return self.failures > 0 and (self.is_early or self.status is Health.UNKNOWN)

    def describe_failure(self) -> str:
        """Return a task's message such as `check http: status 500`."""
        return AFTER_CHECK.format(name=self.spec.name) + self.message

    def on_result(
        self, is_healthy: bool | None, message: str, now_ms: int, probe_start_ms: int
    ) -> None:
        """Record a probe result. A result of None counts as neither success nor failure."""
        self.token = 0
        self.is_early = now_ms < self.early_until_ms
        if is_healthy is None:
            self.due_ms = now_ms + self.spec.interval_ms
            return
        if is_healthy:
            self.successes += 1
            self.failures = 0
            self.grace_until_ms = min(self.grace_until_ms, now_ms)
            if self.successes >= self.spec.healthy_after:
                self.status = Health.HEALTHY
        else:
            self.successes = 0
            if now_ms >= self.grace_until_ms:
                self.failures += 1
                self.message = message
                if self.status is Health.UNKNOWN:
                    self.grace_until_ms = now_ms + self.spec.interval_ms
            if self.failures >= self.spec.unhealthy_after:
                self.status = Health.UNHEALTHY
        self.due_ms = now_ms + self._pause_ms(now_ms, probe_start_ms)

    def _pause_ms(self, now_ms: int, probe_start_ms: int) -> int:
        is_starting = self.status is Health.UNKNOWN and (
            now_ms < self.grace_until_ms or self.successes > 0
        )
        if not is_starting:
            return self.spec.interval_ms
        pause_ms = min(probe_start_ms, self.spec.interval_ms)
        if now_ms < self.grace_until_ms:
            # Run the check as soon as the grace period ends, rather than one interval later.
            pause_ms = max(1, min(pause_ms, self.grace_until_ms - now_ms))
        return pause_ms


def fresh_checks(group: GroupSpec, now_ms: int) -> dict[str, CheckState]:
    """Return the initial check states for an attempt that has just started."""
    specs = list(group.checks)
    if group.docker.post_start:
        specs.append(CheckSpec(POST_START, CheckType.EXEC, timeout_ms=group.update.deadline_ms))
    return {spec.name: _fresh(spec, now_ms) for spec in specs}


def pending_hooks(checks: dict[str, CheckState]) -> dict[str, CheckState]:
    """Return only the check that tracks unfinished post_start hooks, if there is one."""
    return {name: check for name, check in checks.items() if name == POST_START}


def adopted_checks(group: GroupSpec, health: Health, now_ms: int) -> dict[str, CheckState]:
    """Return the check states for an attempt that was running before this agent started.

    A healthy task stays healthy and gets no new grace period.
    """
    checks = {spec.name: _fresh(spec, now_ms) for spec in group.checks}
    if health is Health.HEALTHY:
        if not checks:
            checks[IMAGE_CHECK] = image_check()
        for check in checks.values():
            check.status = Health.HEALTHY
            check.successes = check.spec.healthy_after
            check.grace_until_ms = check.early_until_ms = now_ms
    return checks


def changed_checks(
    checks: dict[str, CheckState], group: GroupSpec, now_ms: int
) -> dict[str, CheckState]:
    """Return the check states after an in-place update. Unchanged checks keep their state."""
    return pending_hooks(checks) | {
        spec.name: old
        if (old := checks.get(spec.name)) is not None and old.spec == spec
        else _fresh(spec, now_ms)
        for spec in group.checks
    }


def uses_image_check(group: GroupSpec, job_type: JobType) -> bool:
    """Return True if the image's built-in health check applies to the group's tasks.

    Such a check is written for the server in the image, so it does not apply to tasks that run to
    completion.
    """
    runs_to_completion = group.one_shot or job_type not in (JobType.SERVICE, JobType.SYSTEM)
    return not group.checks and not runs_to_completion


def may_await_ports(group: GroupSpec, job_type: JobType) -> bool:
    """Return True if only their open ports show when the group's tasks are ready for traffic."""
    may_be_called = group.driver is DriverName.DOCKER or bool(group.ports)
    return may_be_called and uses_image_check(group, job_type)


def listening_check() -> CheckState:
    """Return the check that keeps a task out of service. Its token prevents probes."""
    return CheckState(CheckSpec(LISTENING, CheckType.TCP), due_ms=0, grace_until_ms=0, token=-1)


def image_check() -> CheckState:
    """Return the initial state of an image's HEALTHCHECK.

    As in Docker, a failure marks the task as unhealthy but does not restart it.
    """
    spec = CheckSpec(IMAGE_CHECK, CheckType.EXEC, on_failure=OnCheckFailure.IGNORE)
    return CheckState(spec, due_ms=0, grace_until_ms=0, token=BY_ENGINE)


def taken_over(check: CheckState, spec: CheckSpec, now_ms: int) -> CheckState:
    """Return the state with which Cube runs an image's HEALTHCHECK instead of the engine.

    The engine restarts the interval after every freeze, so it may never check between two rounds.
    """
    if check.status is Health.UNKNOWN:
        return _fresh(spec, now_ms)
    return msgspec.structs.replace(check, spec=spec, token=0, due_ms=now_ms)


def overall(checks: dict[str, CheckState]) -> Health:
    """Return the worst status among the checks, or NONE if there are no checks.

    UNKNOWN is considered worse than HEALTHY.
    """
    if not checks:
        return Health.NONE
    statuses = {check.status for check in checks.values()}
    for worst in (Health.UNHEALTHY, Health.UNKNOWN):
        if worst in statuses:
            return worst
    return Health.HEALTHY


def _fresh(spec: CheckSpec, now_ms: int) -> CheckState:
    grace_ms = max(spec.start_period_ms, spec.interval_ms)
    return CheckState(
        spec,
        due_ms=now_ms,
        grace_until_ms=now_ms + grace_ms,
        early_until_ms=now_ms + grace_ms + EARLY_MS,
    )
