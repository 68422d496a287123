"""What is old and large is looked at once by the garbage collector, not each time."""

from __future__ import annotations

import asyncio
import gc
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator

import pytest

from cube.agent.runtime import gc_tuning
from cube.agent.runtime.gc_tuning import LONG_S, keep_collections_short
from tests.support.virtual_time import run_virtual


class Clock:
    """Every look at it is `step_s` later than the one before."""

    def __init__(self) -> None:
        self.step_s = 0.0
        self._now = 0.0

    def __call__(self) -> float:
        self._now += self.step_s
        return self._now


@pytest.fixture(scope="module", autouse=True)
def _own_garbage_only() -> None:
    """What other tests left frozen (as an agent's is: cube.cluster.state_feed) is collected, or one of
    these would be blamed for it. The rest, all tests that the process has in its memory, would take long
    each time."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.unfreeze()
        gc.collect()
    gc.freeze()


@pytest.fixture
def clock() -> Iterator[Clock]:
    made = Clock()
    undo: Callable[[], None] = keep_collections_short(made)
    yield made
    undo()


def test_what_survives_a_long_full_collection_is_frozen(clock: Clock) -> None:
    kept = [[number] for number in range(5_000)]
    before = gc.get_freeze_count()
    assert before > 0, "what was there at the start is"
    clock.step_s = LONG_S / 2
    gc.collect()
    assert gc.get_freeze_count() <= before
    clock.step_s = 2 * LONG_S
    gc.collect(1)
    assert gc.get_freeze_count() <= before, "younger generations are left alone"
    gc.collect()
    assert gc.get_freeze_count() >= before + len(kept)


def test_garbage_in_a_cycle_is_collected_before_the_rest_is_frozen(clock: Clock) -> None:
    gone: list[str] = []

    class Cyclic:
        def __init__(self) -> None:
            self.me = self

        def __del__(self) -> None:
            gone.append("gone")

    Cyclic()
    clock.step_s = 2 * LONG_S
    gc.collect()
    assert gone == ["gone"]


class Connection:
    """As a transport and its protocol are."""

    def __init__(self) -> None:
        self.me = self


@pytest.mark.parametrize(("frozen_max", "left"), [(sys.maxsize, 0), (0, 100)])
def test_what_was_frozen_and_became_a_cycle_is_given_back_unless_the_state_is_large(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, frozen_max: int, left: int
) -> None:
    clock.step_s = 2 * LONG_S
    monkeypatch.setattr(gc_tuning, "QUIET_SHARE", 10.0)  # virtual seconds take no time
    monkeypatch.setattr(gc_tuning, "FROZEN_MAX", frozen_max)

    async def main() -> None:
        collecting = asyncio.create_task(gc_tuning.collect_frozen())
        open_ = [Connection() for _ in range(100)]
        known = weakref.WeakSet(open_)
        gc.collect()
        open_.clear()
        gc.collect()
        assert len(known) == 100
        await asyncio.sleep(2 * gc_tuning.THAW_EVERY_S)
        assert len(known) == left
        collecting.cancel()

    run_virtual(main())
