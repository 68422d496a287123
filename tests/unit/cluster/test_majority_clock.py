"""Tests for deriving the cluster's time from the majority of node clocks."""

import pytest

from cube.cluster.core.clocks import (
    DELAY_MS_MAX,
    SAMPLES_MAX,
    SAMPLES_MIN,
    SILENT_MS_MAX,
    Clocks,
    wrong_clocks,
)
from cube.model.ids import NodeId

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("offs_ms", "right_ms"),
    [
        ((2 * HOUR_MS,), 2 * HOUR_MS),  # a lone node trusts its own clock
        ((0, 2 * HOUR_MS), 0),  # if two clocks disagree, the clock that is already in use is kept
        ((2 * HOUR_MS, 0, 0), 0),
        ((2 * HOUR_MS, -HOUR_MS, 0), 0),  # two clocks are wrong in different directions
        ((2 * HOUR_MS, 2 * HOUR_MS, 0), 2 * HOUR_MS),
        ((-5_000, -4_000, 9, 8_000), 0),
        ((5_000, 6_000, 7_000, 8_000), 6_000),
    ],
)
def test_cluster_time_follows_the_majority_of_clocks(
    offs_ms: tuple[int, ...], right_ms: int
) -> None:
    clocks = Clocks(0)
    for number, off_ms in list(enumerate(offs_ms)) * SAMPLES_MIN:
        clocks.record(NodeId(str(number)), 1_000 + off_ms, 1_000)
    assert not clocks.agree(1_000, 2 * len(offs_ms))
    assert clocks.epoch_ms == 0
    assert clocks.agree(1_000, len(offs_ms))
    assert clocks.epoch_ms == right_ms
    assert [clocks.off_ms(NodeId(str(n))) for n in range(len(offs_ms))] == [
        off_ms - right_ms for off_ms in offs_ms
    ]


@pytest.mark.parametrize(
    ("offs_ms", "right_ms"),
    [
        ((2 * HOUR_MS,), 2 * HOUR_MS),
        ((2 * HOUR_MS, 90_000), 90_000),
        ((-2 * HOUR_MS, 90_000), 90_000),
        ((2 * HOUR_MS, 90_000, 90_000), 90_000),
    ],
)
def test_time_after_an_outage_comes_from_the_earliest_clock_that_is_at_or_past_the_last_event(
    offs_ms: tuple[int, ...], right_ms: int
) -> None:
    clocks = Clocks(offs_ms[0])
    for number, off_ms in enumerate(offs_ms):
        clocks.record(NodeId(str(number)), 1_000 + off_ms, 1_000)
    assert clocks.agree(1_000, len(offs_ms), last_ms=1_000)
    assert clocks.epoch_ms == right_ms


def test_clock_offset_ignores_slow_heartbeats_but_detects_a_backward_jump() -> None:
    clocks, node = Clocks(0), NodeId("a")
    for number in range(SAMPLES_MAX):
        took_ms = 800 if number else 2
        clocks.record(node, 1_000 * number, 1_000 * number + took_ms)
    assert clocks.off_ms(node) == -2
    clocks.record(node, 9_000 - 2 * DELAY_MS_MAX, 9_000)
    assert clocks.off_ms(node) == -2 * DELAY_MS_MAX


@pytest.mark.parametrize("late_ms", [DELAY_MS_MAX + 1, 51_000, HOUR_MS])
@pytest.mark.parametrize("is_sender_known", [False, True])
def test_heartbeats_that_a_partition_held_up_do_not_set_the_time_back(
    late_ms: int, is_sender_known: bool
) -> None:
    leader, *others = map(NodeId, "abc")
    clocks = Clocks(0, leader)
    for node in [leader, *others] * SAMPLES_MAX if is_sender_known else [leader]:
        clocks.record(node, HOUR_MS, HOUR_MS)
    for node in others:
        clocks.record(node, HOUR_MS - late_ms, HOUR_MS)
    clocks.agree(HOUR_MS, 3)
    assert clocks.epoch_ms == 0


def test_time_follows_a_majority_of_clocks_that_stay_behind() -> None:
    leader, *others = map(NodeId, "abc")
    clocks = Clocks(0, leader)
    for node in leader, *others:
        clocks.record(node, HOUR_MS, HOUR_MS)
    for node in others * SAMPLES_MIN:
        clocks.record(node, 0, HOUR_MS)
    assert clocks.agree(HOUR_MS, 3)
    assert clocks.epoch_ms == -HOUR_MS


def test_small_backward_jump_counts_once_the_earlier_readings_are_gone() -> None:
    leader, node = NodeId("leader"), NodeId("a")
    clocks = Clocks(0, leader)
    for one in (leader, node):
        clocks.record(one, 0, 0)
        clocks.record(one, 0, 1_500)
    assert (clocks.off_ms(leader), clocks.off_ms(node)) == (-1_500, 0)
    for _ in range(SAMPLES_MAX - 1):
        clocks.record(node, 0, 1_500)
    assert clocks.off_ms(node) == -1_500


def test_clock_of_a_node_that_stopped_sending_heartbeats_is_ignored() -> None:
    clocks = Clocks(0)
    clocks.record(NodeId("a"), HOUR_MS, 0)
    assert not clocks.agree(SILENT_MS_MAX + 1, 1)
    assert (clocks.epoch_ms, clocks.off_ms(NodeId("a"))) == (0, None)


def test_clock_warning_names_each_skewed_node_and_its_offset() -> None:
    assert wrong_clocks([("a", 1_000), ("b", -900)]) is None
    text = str(wrong_clocks([("n2", 2 * HOUR_MS + 1), ("n1", -3_400), ("n3", 5)]))
    assert text.startswith("clocks differ: n1 is 3s behind, n2 is 2h ahead; synchronize them")
    for off_ms, text in (
        (2 * HOUR_MS - 8, "2h"),
        (-HOUR_MS + 8, "1h"),
        (59_992, "1m"),
        (3_400, "3s"),
    ):
        assert f" is {text} " in str(wrong_clocks([("n1", off_ms)]))
    assert ", and 2 more;" in str(wrong_clocks((f"n{n}", 5_000) for n in range(7)))
