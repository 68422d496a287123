"""Tests for the guarantees of the system clock and of random ids."""

import time

from cube.host import entropy
from cube.host.system_clock import SystemClock


def test_wall_clock_returns_milliseconds_since_epoch() -> None:
    before = time.time_ns() // 1_000_000
    now = SystemClock().now_ms()
    assert type(now) is int
    assert before <= now <= time.time_ns() // 1_000_000


def test_monotonic_clock_advances_and_never_goes_back() -> None:
    clock = SystemClock()
    first = last = clock.monotonic_ms()
    assert type(first) is int
    deadline = time.monotonic() + 10
    while last == first:
        now = clock.monotonic_ms()
        assert now >= last
        last = now
        assert time.monotonic() < deadline
    assert abs(last - time.monotonic() * 1000) < 5_000


def test_generated_ids_are_unique() -> None:
    assert len({entropy.new_id() for _ in range(1000)}) == 1000
    short = {entropy.short_id() for _ in range(1000)}
    assert len(short) == 1000
    assert all(len(id_) == 16 and int(id_, 16) >= 0 for id_ in short)
    assert entropy.new_rng().random() != entropy.new_rng().random()
