"""Tests for freezing long-lived objects, so that the garbage collector does not rescan them."""

import asyncio
import gc
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator

import pytest

from cube.agent.runtime import gc_tuning
from cube.agent.runtime.gc_tuning import SLOW_COLLECTION_S, keep_collections_short
from tests.support.virtual_time import run_virtual


class Clock:
    """A fake clock that advances by `step_s` on every call."""

    def __init__(self) -> None:
        self.step_s = 0.0
        self._now = 0.0

    def __call__(self) -> float:
        self._now += self.step_s
        return self._now


@pytest.fixture(scope="module", autouse=True)
def _own_garbage_only() -> None:
    """Collect the garbage that other tests left frozen, and freeze the remaining objects.

    Other tests freeze objects through cube.cluster.state_feed, and their garbage must not affect
    the results here. Freezing the remaining objects keeps each collection fast.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.unfreeze()
        gc.collect()
    gc.freeze()


@pytest.fixture
def clock() -> Iterator[Clock]:
    fake_clock = Clock()
    undo: Callable[[], None] = keep_collections_short(fake_clock)
    yield fake_clock
    undo()


def test_objects_that_survive_a_slow_garbage_collection_are_excluded_from_later_collections(
    clock: Clock,
) -> None:
    survivors = [[number] for number in range(5_000)]
    before = gc.get_freeze_count()
    assert before > 0, "what was there at the start is"
    clock.step_s = SLOW_COLLECTION_S / 2
    gc.collect()
    assert gc.get_freeze_count() <= before
    clock.step_s = 2 * SLOW_COLLECTION_S
    gc.collect(1)
    assert gc.get_freeze_count() <= before, "younger generations are left alone"
    gc.collect()
    assert gc.get_freeze_count() >= before + len(survivors)


def test_cyclic_garbage_is_collected_before_survivors_are_frozen(clock: Clock) -> None:
    gone: list[str] = []

    class Cyclic:
        def __init__(self) -> None:
            self.me = self

        def __del__(self) -> None:
            gone.append("gone")

    Cyclic()
    clock.step_s = 2 * SLOW_COLLECTION_S
    gc.collect()
    assert gone == ["gone"]


class Connection:
    """An object in a reference cycle, like an asyncio transport and its protocol."""

    def __init__(self) -> None:
        self.me = self


@pytest.mark.parametrize(("frozen_max", "left"), [(sys.maxsize, 0), (0, 100)])
def test_periodic_gc_frees_frozen_reference_cycles_unless_too_many_objects_are_frozen(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, frozen_max: int, left: int
) -> None:
    clock.step_s = 2 * SLOW_COLLECTION_S
    # this override is needed because virtual time advances while almost no real time passes
    monkeypatch.setattr(gc_tuning, "QUIET_SHARE", 10.0)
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
