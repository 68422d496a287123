"""Time that is stamped into entries: most nodes' clocks, never back by a little, never still."""

from __future__ import annotations

import hypothesis.strategies as st
from hypothesis import given

from cube.cluster.leader_clock import DOUBT_MS, LeaderClock
from cube.model.cluster import TIME_OFF_MS
from tests.fakes.clock import FakeClock
from tests.support.builders import START_MS

HOUR_MS = 3_600_000


def test_it_is_the_wall_clock_when_nothing_is_wrong() -> None:
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: 0)
    assert leader.now_ms() == START_MS
    clock.advance(5)
    assert leader.now_ms() == START_MS + 5


def test_a_little_too_much_is_gone_after_a_while() -> None:
    """An earlier leader's stamp is ahead of this clock."""
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: START_MS + 900)
    assert leader.now_ms() == START_MS + 900
    for _ in range(100):  # it does not depend on how often it is asked
        clock.advance(30)
        leader.now_ms()
    assert leader.now_ms() == START_MS + 900 + 2_700
    clock.advance(6_000)
    assert leader.now_ms() == START_MS + 9_000


def test_a_clock_that_is_set_right_is_followed_in_both_directions() -> None:
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: START_MS + 2 * HOUR_MS)
    assert leader.now_ms() == START_MS  # the state follows: CorrectTime
    clock.wall_ms += HOUR_MS
    assert leader.now_ms() == START_MS + HOUR_MS
    clock.wall_ms -= HOUR_MS
    clock.elapsed_ms += 3
    assert leader.now_ms() == START_MS


def test_a_clock_that_nobody_has_confirmed_does_not_move_time_far() -> None:
    clock, sure = FakeClock(), [False]
    clock.wall_ms += 2 * HOUR_MS
    leader = LeaderClock(clock, lambda: START_MS, lambda: sure[0])
    assert leader.now_ms() == START_MS
    clock.advance(10)
    assert START_MS < leader.now_ms() <= START_MS + 10
    sure[0] = True
    assert leader.now_ms() == START_MS + 2 * HOUR_MS + 10
    new = LeaderClock(clock, lambda: 0, lambda: False)  # a cluster without a past
    assert new.now_ms() > START_MS + DOUBT_MS


@given(st.lists(st.tuples(st.integers(-300, 300), st.integers(0, 1000)), max_size=40))
def test_it_never_goes_back_nor_stands_still_while_clocks_differ_a_little(
    steps: list[tuple[int, int]],
) -> None:
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: START_MS)
    before, off_ms = leader.now_ms(), 0
    for jump_ms, passed_ms in steps:
        jump_ms = max(-TIME_OFF_MS // 2, min(TIME_OFF_MS // 2, off_ms + jump_ms)) - off_ms
        off_ms += jump_ms
        clock.wall_ms += jump_ms
        clock.advance(passed_ms)
        now = leader.now_ms()
        assert now - before >= passed_ms * 9 // 10 - 1
        before = now
