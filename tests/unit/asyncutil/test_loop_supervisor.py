import asyncio
import itertools
import logging

import pytest

from cube.asyncutil.loop_supervisor import RESTART_MAX_S, STABLE_AFTER_S, LoopSupervisor
from tests.support.virtual_time import run_virtual


def test_crashed_loop_is_logged_and_restarted_with_exponential_backoff(
    caplog: pytest.LogCaptureFixture,
) -> None:
    at_s: list[float] = []

    async def run() -> None:
        at_s.append(asyncio.get_running_loop().time())
        if len(at_s) < 9:
            raise ValueError("a bug")

    with caplog.at_level(logging.CRITICAL):
        run_virtual(LoopSupervisor().keep_running("leader", run))
    gaps = [after - before for before, after in itertools.pairwise(at_s)]
    assert [round(gap) for gap in gaps] == [1, 2, 4, 8, 16, 30, 30, 30]
    assert gaps[-1] <= RESTART_MAX_S + 1
    assert len(caplog.records) == 8
    assert "a bug" in caplog.text


def test_restart_backoff_is_reset_after_a_loop_has_run_for_a_long_time() -> None:
    at_s: list[float] = []

    async def run() -> None:
        now = asyncio.get_running_loop().time
        at_s.append(now())
        if len(at_s) == 4:
            return
        await asyncio.sleep(100 if len(at_s) == 3 else 0)
        raise ValueError("a bug")

    run_virtual(LoopSupervisor().keep_running("leader", run))
    assert round(at_s[3] - at_s[2] - 100) == 1


def test_cancelled_loop_is_not_restarted() -> None:
    async def main() -> None:
        task = asyncio.ensure_future(LoopSupervisor().keep_running("leader", asyncio.Event().wait))  # type: ignore[arg-type]
        await asyncio.sleep(1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run_virtual(main())


def test_crashing_loop_is_reported_as_failing_until_it_keeps_running_without_a_crash() -> None:
    supervisor = LoopSupervisor()
    failures: list[str] = []

    async def run() -> None:
        failures.append(supervisor.failing)
        if len(failures) == 4:
            await asyncio.Event().wait()
        try:
            raise ImportError(
                "/opt/libblas.so: file too short" if len(failures) < 3 else "tried again"
            )
        except ImportError as error:
            raise ImportError("a page\nof advice") from error

    async def main() -> None:
        running = asyncio.ensure_future(supervisor.keep_running("leader", run))
        await asyncio.sleep(30)
        assert failures == ["", "", *["leader loop: libblas.so: file too short"] * 2]
        states = [supervisor.lacks_library]
        await asyncio.sleep(STABLE_AFTER_S)
        assert supervisor.failing == ""
        assert [*states, supervisor.lacks_library] == [True, False]
        running.cancel()

    run_virtual(main())


def test_ordinary_loop_crash_is_not_reported_as_a_missing_library() -> None:
    supervisor = LoopSupervisor()

    async def run() -> None:
        raise ValueError

    async def main() -> None:
        running = asyncio.ensure_future(supervisor.keep_running("leader", run))
        await asyncio.sleep(100)
        assert supervisor.failing == "leader loop: ValueError"
        assert not supervisor.lacks_library
        running.cancel()

    run_virtual(main())
