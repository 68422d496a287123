"""Tests for the clock that timestamps log entries.

The clock follows the majority of node clocks. It never stalls, and it moves backwards only for a
large correction.
"""

import hypothesis.strategies as st
from hypothesis import given

from cube.cluster.leader_clock import SUSPICIOUS_GAP_MS, LeaderClock
from cube.model.cluster import TIME_OFF_MS
from tests.fakes.clock import FakeClock
from tests.support.builders import START_MS

HOUR_MS = 3_600_000


def test_leader_clock_normally_matches_the_wall_clock() -> None:
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: 0)
    assert leader.now_ms() == START_MS
    clock.advance(5)
    assert leader.now_ms() == START_MS + 5


def test_leader_timestamps_advance_slowly_until_a_lagging_wall_clock_catches_up() -> None:
    """A previous leader's last timestamp is ahead of this node's clock."""
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: START_MS + 900)
    assert leader.now_ms() == START_MS + 900
    for _ in range(100):  # the result does not depend on how often the clock is read
        clock.advance(30)
        leader.now_ms()
    assert leader.now_ms() == START_MS + 900 + 2_700
    clock.advance(6_000)
    assert leader.now_ms() == START_MS + 9_000


def test_leader_timestamps_follow_large_wall_clock_jumps_forward_and_backward() -> None:
    clock = FakeClock()
    leader = LeaderClock(clock, lambda: START_MS + 2 * HOUR_MS)
    # A CorrectTime command later adjusts the timestamps in the state.
    assert leader.now_ms() == START_MS
    clock.wall_ms += HOUR_MS
    assert leader.now_ms() == START_MS + HOUR_MS
    clock.wall_ms -= HOUR_MS
    clock.elapsed_ms += 3
    assert leader.now_ms() == START_MS


def test_leader_timestamps_do_not_jump_ahead_until_the_wall_clock_is_known_to_be_right() -> None:
    clock, sure = FakeClock(), [False]
    clock.wall_ms += 2 * HOUR_MS
    leader = LeaderClock(clock, lambda: START_MS, lambda: sure[0])
    assert leader.now_ms() == START_MS
    clock.advance(10)
    assert START_MS < leader.now_ms() <= START_MS + 10
    sure[0] = True
    assert leader.now_ms() == START_MS + 2 * HOUR_MS + 10
    new = LeaderClock(clock, lambda: 0, lambda: False)  # a new cluster with no earlier timestamps
    assert new.now_ms() > START_MS + SUSPICIOUS_GAP_MS


@given(st.lists(st.tuples(st.integers(-300, 300), st.integers(0, 1000)), max_size=40))
def test_leader_clock_always_advances_despite_small_clock_skew(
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
