"""Run a task's post_start and pre_stop hooks."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import Hook
from cube.model.launch import Observation, RunState
from cube.model.quotations import AFTER_HOOK, with_output
from cube.model.units import format_duration
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.hooks import HookRunner
from cube.worker.checks import MESSAGE_CHARS_MAX
from cube.worker.core.inputs import ProbeResult
from cube.worker.core.instructions import Probe, Stop
from cube.worker.frozen_tasks import when_thawed

_log = logging.getLogger(__name__)


async def run_post_start(
    probe: Probe, driver: Driver, clock: Clock, hide: Callable[[TaskId, str], str]
) -> ProbeResult:
    """Run the hooks. If the attempt has exited, the result is neither success nor failure."""
    problem = await _run(probe, probe.hooks, probe.check.timeout_ms, driver, clock)
    if not problem:
        return ProbeResult(probe.token, True)
    is_healthy = None if await _has_exited(probe, driver) else False
    return ProbeResult(probe.token, is_healthy, hide(probe.task_id, problem))


async def stop_after_hooks(
    stop: Stop,
    driver: Driver,
    clock: Clock,
    hide: Callable[[TaskId, str], str],
    slot: AbstractAsyncContextManager[None],
) -> Observation:
    """Run the pre_stop hooks, if there are any, and stop the attempt whatever their outcome.

    The hooks and the program each get half of the timeout, because leases and volume moves rely on
    the total. The hooks hold `slot`. Their half includes the wait for it and for a busy engine, and
    a hook that is still running then ends with its container.
    """
    timeout_ms = stop.timeout_ms
    if stop.hooks:
        deadline_ms = clock.monotonic_ms() + timeout_ms
        hooks_ms = timeout_ms // 2
        try:
            async with asyncio.timeout(hooks_ms / 1000), slot:
                problem = await _run(stop, stop.hooks, hooks_ms, driver, clock)
        except TimeoutError:
            problem = f"the hooks did not finish within {format_duration(hooks_ms)}"
        if problem:
            _log.warning("pre_stop_failed task=%s %r", stop.task_id, hide(stop.task_id, problem))
        timeout_ms = max(0, min(timeout_ms // 2, deadline_ms - clock.monotonic_ms()))
    return await driver.stop(stop.task_id, stop.attempt, stop.stop_signal, timeout_ms)


async def _run(
    target: Probe | Stop, hooks: Sequence[Hook], timeout_ms: int, driver: Driver, clock: Clock
) -> str:
    """Run the hooks in order until one fails. Return a description of the failure, or ""."""
    if not isinstance(driver, HookRunner):
        return "the driver cannot run hooks"
    deadline_ms = clock.monotonic_ms() + timeout_ms
    for number, hook in enumerate(hooks, 1):
        too_slow = f"hook {number} did not finish within {format_duration(timeout_ms)}"
        left_ms = deadline_ms - clock.monotonic_ms()
        if left_ms <= 0:
            return too_slow
        run_hook = partial(driver.run_hook, target.task_id, target.attempt, hook, left_ms)
        try:
            result = await when_thawed(run_hook)
        except DriverFailed as failure:
            return f"hook {number} could not run: {failure.message}"
        if result.exit_code is None:
            return too_slow
        if result.exit_code:
            output = result.output.decode(errors="replace").strip()[:MESSAGE_CHARS_MAX]
            return f"hook {number} {with_output(AFTER_HOOK, result.exit_code, output)}"
    return ""


async def _has_exited(probe: Probe, driver: Driver) -> bool:
    try:
        return (await driver.inspect(probe.task_id, probe.attempt)).state is not RunState.RUNNING
    except DriverFailed:
        return False
