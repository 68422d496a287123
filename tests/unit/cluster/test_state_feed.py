"""Tests that applied log entries are published in order across threads and kept for a while."""

import asyncio
import threading
from collections.abc import Callable

import pytest

from cube.cluster import state_feed
from cube.cluster.state_feed import StateFeed
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.codec import encode_command
from cube.model.errors import BadPacket
from cube.model.ids import CommandId, JobId, NodeId
from cube.model.outcome import JobAccepted, Rejected, RejectReason
from tests.support.builders import commit, facts, job

# This value is higher than any event number, so it indicates that all events of a log entry have
# been seen.
NEWEST = 1 << 40


class Writer:
    """A helper that applies log entries to a `StateFeed` from any thread, as the Raft log would."""

    def __init__(self, feed: StateFeed) -> None:
        self.feed = feed

    def apply(self, body: c.Body, at_ms: int = 0) -> state_feed.AppliedEntry:
        return commit(self.feed, body, at_ms)

    def job(self, name: str) -> state_feed.AppliedEntry:
        return self.apply(c.SubmitJob(job(name), JobId(f"id-{name}")))

    def plan_of_three(self) -> c.ApplyPlan:
        """Register node n1 and job "a" in two log entries, and return a plan that places three tasks."""
        self.apply(c.RegisterNode(facts("n1")))
        self.job("a")
        placement = c.GroupPlacement(JobId("id-a"), 1, "g", (0, 1, 2), (0, 0, 0))
        return c.ApplyPlan(1, "s", nodes=(NodeId("id-n1"),), placements=(placement,))


def opened() -> tuple[StateFeed, Writer]:
    feed = StateFeed()
    feed.open(asyncio.get_running_loop())
    return feed, Writer(feed)


async def settled() -> None:
    """Wait until all entries applied so far have been published."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)


def indexes(feed: StateFeed, index: int, number: int = NEWEST) -> list[int] | None:
    found = feed.events_since(index, number)
    return None if found is None else [entry.index for entry in found]


async def test_applying_an_entry_updates_state_and_returns_its_outcome() -> None:
    feed, writer = opened()
    applied = writer.job("a")
    assert isinstance(applied.outcome, JobAccepted)
    assert (applied.index, feed.state.index, feed.state.term, feed.state.now_ms) == (1, 1, 1, 1001)


async def test_applying_a_duplicate_command_returns_the_log_index_of_the_original() -> None:
    feed, writer = opened()
    data = encode_command(c.Command(CommandId("same"), c.SubmitJob(job("a"), JobId("j"))))
    first = feed.apply(1, 1, 1, data)
    writer.job("b")
    assert feed.apply(3, 1, 1, data) == first
    assert feed.state.index == 3


async def test_coroutines_waiting_on_the_event_loop_see_log_entries_applied_by_another_thread() -> (
    None
):
    feed, writer = opened()
    seen_indexes: list[int] = []

    async def follow() -> None:
        index = 0
        while index < 300:
            index = (await feed.changed(index)).index
            seen_indexes.append(index)

    follower = asyncio.create_task(follow())
    thread = threading.Thread(target=lambda: [writer.job(f"j{n}") for n in range(300)])
    thread.start()
    async with asyncio.timeout(20):
        await follower
    thread.join()
    assert seen_indexes == sorted(set(seen_indexes))
    await settled()
    assert indexes(feed, 0) == list(range(1, 301))


async def test_applying_a_log_entry_waits_for_the_scheduler_only_if_the_entry_is_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_feed, "LARGE_PLACEMENTS", 3)
    feed, writer = opened()
    plan = writer.plan_of_three()
    begun = threading.Event()

    def apply() -> None:
        writer.job("b")
        begun.set()
        writer.apply(plan)

    thread = threading.Thread(target=apply)
    with feed.large_entries:
        thread.start()
        assert begun.wait(20)
        thread.join(0.05)  # long enough to apply the plan if it were not blocked
        assert feed.state.index == 3
    thread.join(20)
    assert len(feed.state.tasks) == 3


async def test_waiting_for_a_log_index_ends_when_it_is_reached_or_the_deadline_passes() -> None:
    feed, writer = opened()
    assert await feed.wait_index(0, 1000)
    assert not await feed.wait_index(1, 5)
    waiting = asyncio.create_task(feed.wait_index(2, 20_000))
    writer.job("a")
    await settled()
    assert not waiting.done()
    writer.job("b")
    assert await waiting


async def test_events_are_published_one_event_loop_iteration_after_the_state_changes() -> None:
    feed, writer = opened()
    writer.job("a")
    assert feed.state.index == 1
    assert indexes(feed, 0) == []
    await settled()
    assert indexes(feed, 0) == [1]


async def test_event_history_omits_log_entries_that_produced_no_events() -> None:
    feed, writer = opened()
    writer.apply(c.Noop())
    writer.job("a")
    writer.apply(c.StopJob("nope"))
    await settled()
    assert indexes(feed, 0) == [2]
    assert indexes(feed, 3) == []
    assert [entry.index for entry in feed.events_kept()] == [2]


async def test_event_feed_can_resume_between_two_events_of_the_same_log_entry() -> None:
    feed, writer = opened()
    writer.apply(writer.plan_of_three())
    await settled()
    (published,) = feed.events_since(2, NEWEST) or []
    assert len(published.events) == 3
    for number in (0, 1):
        assert indexes(feed, 3, number) == [3]
    for number in (2, 3, NEWEST):
        assert indexes(feed, 3, number) == []


async def test_event_feed_cannot_resume_from_a_future_index() -> None:
    feed, writer = opened()
    writer.job("a")
    await settled()
    assert indexes(feed, 2) is None


async def test_event_feed_cannot_resume_from_an_evicted_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_feed, "EVENTS_KEPT", 3)
    feed, writer = opened()
    for name in "abcde":
        writer.job(name)
    await settled()
    assert indexes(feed, 5) == []
    assert indexes(feed, 2) == [3, 4, 5]
    assert indexes(feed, 1) is None
    # A reader can resume from the most recently evicted log entry only if it has already seen that
    # entry's only event.
    assert indexes(feed, 2, 0) == [3, 4, 5]
    assert feed.events_since(2, -1) is None
    assert [entry.index for entry in feed.events_kept()] == [3, 4, 5]


async def test_event_timestamps_shift_when_cluster_time_is_corrected() -> None:
    """Events keep their order. Events that were timestamped by the wrong clock also keep the
    intervals between them.
    """
    feed, writer = opened()
    hour_ms = 3_600_000
    for at_ms, name in ((10_000, "a"), (hour_ms + 20_000, "b"), (hour_ms + 50_000, "c")):
        writer.apply(c.SubmitJob(job(name), JobId(f"id-{name}")), at_ms)
    writer.apply(c.CorrectTime(1, hour_ms), 50_000)
    await settled()
    assert [entry.at_ms for entry in feed.events_kept()] == [10_000, 20_000, 50_000, 50_000]


async def test_event_history_is_bounded_by_the_number_of_events_rather_than_log_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A single log entry can produce ten thousand events."""
    monkeypatch.setattr(state_feed, "EVENTS_KEPT", 10)
    feed, writer = opened()
    writer.apply(c.RegisterNode(facts("n1")))
    writer.job("a")
    found = feed.state.job_named("a")
    assert found is not None
    for turn in range(4):
        slots = tuple(range(4 * turn, 4 * turn + 4))
        placement = c.GroupPlacement(found.id, 1, "g", slots, (0,) * 4)
        body = c.ApplyPlan(1, f"s{turn}", nodes=(NodeId("id-n1"),), placements=(placement,))
        writer.apply(body)
    await settled()
    assert indexes(feed, 4) == [5, 6]
    assert indexes(feed, 3) is None
    kept = feed.events_since(4, NEWEST)
    assert kept is not None
    assert sum(len(entry.events) for entry in kept) <= 10


async def test_log_entry_with_more_events_than_the_history_can_hold_is_evicted_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_feed, "EVENTS_KEPT", 0)
    feed, writer = opened()
    writer.job("a")
    await settled()
    assert indexes(feed, 0) is None
    assert indexes(feed, 1) == []


async def test_events_before_a_restored_snapshot_are_unavailable() -> None:
    feed, writer = opened()
    for name in "abc":
        writer.job(name)
    await settled()
    other, follower = opened()
    follower.job("a")
    other.load(b"".join(feed.dump()()), 3)
    follower.job("d")
    await settled()
    assert other.state.index == 4
    assert indexes(other, 1) is None
    assert indexes(other, 3) == [4]
    # A reader that stopped within entry 3 may have missed its remaining events.
    assert indexes(other, 3, 0) is None


async def test_state_dump_excludes_entries_applied_after_it_was_taken() -> None:
    feed, writer = opened()
    writer.job("a")
    encode = feed.dump()
    writer.job("b")
    other = StateFeed()
    other.load(b"".join(encode()), 1)
    assert other.state.index == 1
    assert other.state.job_named("b") is None


async def test_state_dump_is_rejected_if_it_is_corrupt_or_newer_than_its_declared_log_index() -> (
    None
):
    feed, writer = opened()
    writer.job("a")
    writer.job("b")
    other = StateFeed()
    with pytest.raises(BadPacket):
        other.load(b"".join(feed.dump()()), 1)
    with pytest.raises(BadPacket):
        other.load(b"garbage", 5)
    assert other.state == ClusterState()


async def test_exception_while_applying_a_log_entry_is_logged_and_leaves_the_state_unchanged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    feed, writer = opened()
    writer.job("a")
    before = feed.state

    def broken(_state: ClusterState, _entry: c.Entry) -> None:
        raise KeyError("a bug")

    with monkeypatch.context() as patch:
        patch.setattr(state_feed, "apply", broken)
        applied = writer.job("b")
    assert isinstance(applied.outcome, Rejected)
    assert applied.outcome.reason is RejectReason.INTERNAL
    assert (feed.state.index, feed.state.jobs) == (2, before.jobs)
    assert "apply_failed" in caplog.text
    assert isinstance(writer.job("c").outcome, JobAccepted)


@pytest.mark.parametrize("error", [MemoryError, RecursionError])
async def test_memory_and_recursion_errors_while_applying_an_entry_are_not_swallowed(
    monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    """If the error were swallowed, this replica would skip an entry that the other replicas apply."""
    feed, writer = opened()

    def broken(_state: ClusterState, _entry: c.Entry) -> None:
        raise error

    monkeypatch.setattr(state_feed, "apply", broken)
    with pytest.raises(error):
        writer.job("a")
    assert feed.state.index == 0


@pytest.mark.parametrize("mangle", [lambda _: b"", lambda d: b"\x02" + d[1:], lambda d: d[:-1]])
async def test_undecodable_command_raises_an_error_instead_of_being_skipped(
    mangle: Callable[[bytes], bytes],
) -> None:
    feed, _ = opened()
    data = encode_command(c.Command(CommandId("k"), c.Noop()))
    with pytest.raises(BadPacket):
        feed.apply(1, 1, 1, mangle(data))
    assert feed.state.index == 0


async def test_entries_are_still_applied_after_the_event_loop_closes() -> None:
    feed = StateFeed()
    loop = asyncio.new_event_loop()
    feed.open(loop)
    loop.close()
    writer = Writer(feed)
    writer.job("a")
    writer.job("b")
    assert feed.state.index == 2


async def test_state_change_tracker_returns_all_events_since_the_previous_poll() -> None:
    feed, writer = opened()
    writer.job("before")
    with feed.tracker() as tracker:
        initial = feed.state
        assert tracker.poll() == (initial, initial, [])
        writer.job("a")
        writer.job("b")
        changes = tracker.poll()
        assert (changes.before, changes.after) == (initial, feed.state)
        assert changes.events is not None
        assert [getattr(event, "job", "") for event in changes.events] == ["a", "b"]
        assert tracker.poll() == (feed.state, feed.state, [])


async def test_state_change_tracker_reports_a_gap_when_events_were_missed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_feed, "TRACKED_STEPS_MAX", 2)
    feed, writer = opened()
    other, other_writer = opened()
    for name in "abcd":
        other_writer.job(name)
    with feed.tracker() as tracker:
        for name in "abc":  # one more entry than the feed retains
            writer.job(name)
        assert tracker.poll().events is None
        feed.load(b"".join(other.dump()()), 4)
        changes = tracker.poll()
        assert (changes.after, changes.events) == (feed.state, None)
        writer.job("e")
        assert tracker.poll().events is not None
