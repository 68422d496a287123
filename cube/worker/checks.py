"""Run a single health check of any type, and remember each check's latest result."""

import re
from http.client import responses

import msgspec

from cube.model.diagnostics.checks import describe_check
from cube.model.diagnostics.refusals import CONTAINER_HUNG
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import CheckType
from cube.model.launch import PAUSED
from cube.model.quotations import AFTER_EXIT_CODE, with_output
from cube.model.task import Task
from cube.model.units import format_duration
from cube.ports.clock import Clock
from cube.ports.cluster import CheckAnswer
from cube.ports.driver import Driver
from cube.ports.prober import Prober
from cube.worker.core.inputs import ProbeResult
from cube.worker.core.instructions import Probe
from cube.worker.frozen_tasks import when_thawed

MESSAGE_CHARS_MAX = 200  # maximum length of a check's output in a task's message
# Number of recent results to keep. This is enough for 400 tasks with ten checks each, and takes
# about 1 MB.
ANSWERS_MAX = 4_000
_ORDINARY_PATH = re.compile(r"(/_?[a-z]{0,11}\d?([_.-][a-z]{0,7})?(?=[/?]|$))*")

# These codes mean that the check is misconfigured or can never run, so it counts as failed. Other
# driver errors are unrelated to the task's health and do not count as failures.
_FAILING_CODES = frozenset({CONTAINER_HUNG, "command_not_found", "not_allowed", "unsupported"})


class CheckAnswers:
    """The latest result of each health check of this node's tasks."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last: dict[tuple[TaskId, str], tuple[int, CheckAnswer]] = {}

    def note(self, probe: Probe, result: ProbeResult, took_ms: int) -> None:
        check = probe.check
        message = result.message
        if check.type is CheckType.HTTP and message.isdecimal():
            message = f"{message} {responses.get(int(message), '')}".strip()
        if result.is_healthy:
            message = f"{message or 'exit code 0'} in {format_duration(took_ms)}"
        key = probe.task_id, check.name
        # Remove the key first, so that the newest results are at the end.
        self._last.pop(key, None)
        answer = CheckAnswer(result.is_healthy, message, self._clock.now_ms())
        self._last[key] = probe.attempt, answer
        if len(self._last) > ANSWERS_MAX:
            del self._last[next(iter(self._last))]

    def of(self, task: Task, check: str) -> CheckAnswer | None:
        """Return the check's latest result, or None if it has not run for the current attempt."""
        attempt, answer = self._last.get((task.id, check), (0, None))
        return answer if attempt == task.attempt else None


def named(probe: Probe, result: ProbeResult) -> ProbeResult:
    """Return the check result with the request added to its message.

    An example message is `GET :8000/healthz → 404`. The message reaches viewers and notifications,
    so it quotes no command, no query, and only the ordinary words at the start of a path.
    """
    check = probe.check
    if not result.message or check.type is CheckType.EXEC:
        return result
    start = _ORDINARY_PATH.match(check.path)
    path = "" if start is None else start[0]
    shown = msgspec.structs.replace(check, path=path if path == check.path else f"{path or '/'}…")
    message = f"{describe_check(shown, probe.target)} → {result.message}"
    return msgspec.structs.replace(result, message=message)


async def run_check(probe: Probe, driver: Driver, prober: Prober) -> ProbeResult:
    """Run the check and return its result within the check's timeout.

    For an exec check, the driver enforces the timeout.
    """
    check = probe.check
    match check.type:
        case CheckType.HTTP:
            probed = await prober.http(probe.address, probe.port, check.path, check.timeout_ms)
            return ProbeResult(probe.token, probed.is_healthy, probed.message)
        case CheckType.TCP:
            probed = await prober.tcp(probe.address, probe.port, check.timeout_ms)
            return ProbeResult(probe.token, probed.is_healthy, probed.message)
        case CheckType.EXEC:
            return await _execute(probe, driver)


async def reconsider(
    probe: Probe, failed: ProbeResult, driver: Driver, prober: Prober
) -> ProbeResult:
    """Re-evaluate a failed health check, since a backup or a standby may have frozen the task.

    If the task is frozen, the result counts as neither success nor failure. Otherwise the check is
    repeated once, because a freeze may have just ended.
    """
    if not await _is_paused(probe, driver):
        failed = await run_check(probe, driver, prober)
        if failed.is_healthy is not False or not await _is_paused(probe, driver):
            return failed
    return ProbeResult(failed.token, None, "the task is frozen while its volumes are copied")


async def _is_paused(probe: Probe, driver: Driver) -> bool:
    try:
        return (await driver.inspect(probe.task_id, probe.attempt)).reason == PAUSED
    except DriverFailed:
        return False


async def _execute(probe: Probe, driver: Driver) -> ProbeResult:
    check = probe.check
    try:
        # Wait for the thaw: if checks and rounds have the same interval, a skipped check could
        # coincide with the next freeze too.
        result = await when_thawed(
            lambda: driver.execute(probe.task_id, probe.attempt, check.command, check.timeout_ms)
        )
    except DriverFailed as failure:
        is_healthy = False if failure.code in _FAILING_CODES else None
        return ProbeResult(probe.token, is_healthy, failure.message)
    if result.exit_code == 0:
        return ProbeResult(probe.token, True)
    if result.exit_code is None:
        return ProbeResult(
            probe.token, False, f"no response within {format_duration(check.timeout_ms)}"
        )
    output = result.output.decode(errors="replace").strip()[:MESSAGE_CHARS_MAX]
    return ProbeResult(probe.token, False, with_output(AFTER_EXIT_CODE, result.exit_code, output))
