"""Tests for how a learner chooses the node that it fetches the log from."""

from collections import Counter

import pytest

from cube.cluster.core.following import (
    PACE_MS,
    PENALTY_MS_MAX,
    PENALTY_MS_MIN,
    REMEMBERED_MAX,
    RETRY_MS,
    STALE_MS,
    Choice,
    Result,
    Source,
    Sources,
    rank,
)

FINE, STALE, FAILED = Result.FINE, Result.STALE, Result.FAILED
VOTERS = [Source(f"v{n}") for n in range(5)]


def address(sources: Sources, candidates: list[Source], now_ms: int = 0) -> str:
    choice = sources.choose(candidates, now_ms)
    assert choice is not None
    return choice.address


def ranking(me: str, candidates: list[Source]) -> list[str]:
    return [s.address for s in sorted(candidates, key=lambda s: -rank(me, s.address))]


@pytest.mark.parametrize(
    ("candidates", "expected"),
    [
        ([], None),
        ([Source("l", is_leader=True)], "l"),
        ([Source("l", is_leader=True), Source("v")], "v"),
        ([Source("l", is_leader=True), Source("dead", is_alive=False)], "l"),
        ([Source("dead", is_alive=False), Source("node", is_voter=False)], "dead"),
        ([Source("node", is_voter=False)], "node"),
    ],
)
def test_learner_prefers_to_fetch_the_log_from_a_live_voter_other_than_the_leader(
    candidates: list[Source], expected: str | None
) -> None:
    for order in (candidates, candidates[::-1]):
        choice = Sources("me").choose(order, 7)
        assert choice == (None if expected is None else Choice(expected, 7))


def test_only_learners_that_replicate_from_a_dead_voter_switch_to_another_voter() -> None:
    learners = [f"id-{n}" for n in range(300)]
    before = {me: address(Sources(me), VOTERS) for me in learners}
    counts = Counter(before.values())
    assert set(counts) == {source.address for source in VOTERS}
    assert max(counts.values()) < 2 * min(counts.values())
    without = VOTERS[1:]
    after = {me: address(Sources(me), without) for me in learners}
    assert all(after[me] == was for me, was in before.items() if was != "v0")


def test_learner_fetches_the_log_from_another_voter_after_a_failure_and_later_switches_back() -> (
    None
):
    first, second, third, *_ = ranking("me", VOTERS)
    sources = Sources("me")
    sources.on_result(first, FAILED, 100)
    # the learner tries the second voter without any delay
    assert sources.choose(VOTERS, 100) == Choice(second, 100)
    sources.on_result(second, FAILED, 100)
    assert address(sources, VOTERS, 100) == third
    assert address(sources, VOTERS, 100 + PENALTY_MS_MIN) == first


def test_learner_backs_off_exponentially_from_a_failing_voter_until_a_fetch_succeeds() -> None:
    first = ranking("me", VOTERS)[0]
    sources, now_ms, waits = Sources("me"), 0, []
    for _ in range(10):
        sources.on_result(first, FAILED, now_ms)
        since_ms = now_ms
        while address(sources, VOTERS, now_ms) != first:
            now_ms += PENALTY_MS_MIN
        waits.append(now_ms - since_ms)
    assert waits[:4] == [PENALTY_MS_MIN * 2**n for n in range(4)]
    assert waits[-1] == PENALTY_MS_MAX
    sources.on_result(first, FINE, now_ms)
    sources.on_result(first, FAILED, now_ms)
    assert address(sources, VOTERS, now_ms + PENALTY_MS_MIN) == first


def test_learner_keeps_retrying_every_voter_when_all_log_fetches_fail() -> None:
    sources, now_ms = Sources("me"), 0
    tried = []
    for _ in range(40):
        choice = sources.choose(VOTERS, now_ms)
        assert choice is not None
        assert choice.at_ms - now_ms <= RETRY_MS
        now_ms = choice.at_ms
        tried.append(choice.address)
        sources.on_result(choice.address, FAILED, now_ms)
    assert set(tried[-15:]) == {source.address for source in VOTERS}


def test_learner_stops_fetching_the_log_from_a_node_that_has_had_no_leader_for_too_long() -> None:
    first, second, *_ = ranking("me", VOTERS)
    sources = Sources("me")
    sources.on_result(first, STALE, 0)
    sources.on_result(first, STALE, STALE_MS - 1)
    # The learner keeps using this source for now, because the leader may have died only moments
    # ago.
    assert address(sources, VOTERS, STALE_MS - 1) == first
    sources.on_result(first, FINE, STALE_MS - 1)
    sources.on_result(first, STALE, STALE_MS)
    assert address(sources, VOTERS, STALE_MS) == first
    sources.on_result(first, STALE, 2 * STALE_MS)
    assert address(sources, VOTERS, 2 * STALE_MS) == second


def test_pending_local_write_bypasses_the_log_fetch_rate_limit() -> None:
    candidates = [Source("v")]
    sources = Sources("me")
    sources.on_result("v", FINE, 100)
    assert sources.choose(candidates, 101) == Choice("v", 100 + PACE_MS)
    assert sources.choose(candidates, 101, is_awaited=True) == Choice("v", 101)
    assert sources.choose(candidates, 500) == Choice("v", 500)


def test_learner_follows_a_redirect_from_a_non_voter_to_the_leader() -> None:
    sources = Sources("me")
    seeds = [Source("told", is_voter=False)]
    assert address(sources, seeds) == "told"
    sources.on_redirect("told", "leader", 10)
    assert sources.choose(seeds, 10) == Choice("leader", 10)
    sources.on_result("leader", FAILED, 20)  # the redirect was wrong, or the leader has died
    assert address(sources, seeds, 20) == "told"
    sources.on_redirect("told", "told", 30)
    assert address(sources, seeds, 30) == "told"


def test_learner_does_not_switch_to_another_node_during_a_snapshot_transfer() -> None:
    first, second, *_ = ranking("me", VOTERS)
    sources = Sources("me")
    kept = sources.choose(VOTERS, 0, keep=second)
    assert kept is not None and kept.address == second
    sources.on_result(second, FAILED, 0)
    left = sources.choose(VOTERS, 0, keep=second)
    assert left is not None and left.address == first


def test_learner_tracks_a_bounded_number_of_nodes_to_fetch_the_log_from() -> None:
    sources = Sources("me")
    for number in range(10 * REMEMBERED_MAX):
        sources.on_result(f"v{number}", FAILED, number)
    assert len(sources._records) <= REMEMBERED_MAX
