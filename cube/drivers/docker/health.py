"""Parse the results of an image's HEALTHCHECK, which the engine runs. Performs no I/O."""

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from cube.model.job import CheckSpec, CheckType, OnCheckFailure
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import Health
from cube.model.quotations import AFTER_EXIT_CODE, with_output
from cube.model.reasons import IMAGE_CHECK

# how much of the health check's command to show in a message; enough to recognize it
COMMAND_CHARS_MAX = 80
OUTPUT_CHARS_MAX = 200  # how much of the health check's output to include in the message
RETRIES_DEFAULT = 3  # the engine's default for the failed checks that make a container unhealthy
DURATION_MS_DEFAULT = 30_000  # the engine's default for the interval and the timeout
INTERVAL_MS_MIN = 1_000

ContainerStatus = tuple[bool, Health]  # a container's (is_running, health) pair

_HEALTH_BY_STATUS = {
    "starting": Health.UNKNOWN,
    "healthy": Health.HEALTHY,
    "unhealthy": Health.UNHEALTHY,
}
# Statuses in GET /containers/json: `Up 5 minutes (healthy)`, `(unhealthy)`, `(health: starting)`.
_LISTED = re.compile(r"\((?:health: )?(healthy|unhealthy|starting)\)")


def container_status(seen: Observation) -> ContainerStatus:
    return seen.state is RunState.RUNNING, seen.health


def listed_health(listed: Mapping[str, Any]) -> Health:
    found = _LISTED.search(listed.get("Status") or "")
    return _HEALTH_BY_STATUS[found[1]] if found else Health.NONE


def check_of(inspected: Mapping[str, Any]) -> CheckSpec | None:
    """Return a container's HEALTHCHECK as a check that Cube can run, or None if it has none."""
    config = inspected.get("Config") or {}
    check = config.get("Healthcheck") or {}
    kind, *command = check.get("Test") or [""]
    if kind not in ("CMD", "CMD-SHELL") or not command:
        return None
    shell = (config.get("Shell") or ["/bin/sh", "-c"]) if kind == "CMD-SHELL" else []

    def duration_ms(key: str) -> int:
        return max(0, int(check.get(key) or 0) // 1_000_000)

    return CheckSpec(
        IMAGE_CHECK,
        CheckType.EXEC,
        command=(*shell, *command),
        interval_ms=max(duration_ms("Interval") or DURATION_MS_DEFAULT, INTERVAL_MS_MIN),
        timeout_ms=duration_ms("Timeout") or DURATION_MS_DEFAULT,
        start_period_ms=duration_ms("StartPeriod"),
        unhealthy_after=check.get("Retries") or RETRIES_DEFAULT,
        on_failure=OnCheckFailure.IGNORE,
    )


def health_of(inspected: Mapping[str, Any]) -> tuple[Health, str]:
    """Return a container's health, and a message if its last check failed.

    The message looks like `curl -f localhost → exit code 7`.
    """
    health_state = inspected["State"].get("Health") or {}
    health = _HEALTH_BY_STATUS.get(health_state.get("Status", ""), Health.NONE)
    check = inspected.get("Config", {}).get("Healthcheck") or {}
    retries = check.get("Retries") or RETRIES_DEFAULT
    if health is Health.UNHEALTHY and health_state.get("FailingStreak", retries) < retries:
        # The engine calls a container unhealthy from a pause until its next successful check.
        has_passed = any(not run.get("ExitCode") for run in health_state.get("Log") or ())
        health = Health.HEALTHY if has_passed else Health.UNKNOWN
    last = (health_state.get("Log") or [{}])[-1]
    code = last.get("ExitCode", 0)
    # The log outlives a restart of the container.
    is_old = last.get("Start") and datetime.fromisoformat(last["Start"]) < datetime.fromisoformat(
        inspected["State"]["StartedAt"]
    )
    if health is Health.NONE or not code or is_old:
        return health, ""
    test = (check.get("Test") or [""])[1:]
    output = " ".join((last.get("Output") or "").split())[:OUTPUT_CHARS_MAX]
    # A negative code means that the engine could not run the check or timed out. The output then
    # holds the reason.
    result = with_output(AFTER_EXIT_CODE, code, output) if code > 0 else output
    return health, f"{' '.join(test)[:COMMAND_CHARS_MAX]} → {result}"
