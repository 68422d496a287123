"""Tests that the proposer applies each command once and reports when the outcome is unknown."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from cube.cluster import proposer as proposer_module
from cube.cluster.proposer import PROPOSALS_MAX, RETRY_PAUSE_MS, Proposer
from cube.cluster.state_feed import AppliedEntry, StateFeed
from cube.model import commands as c
from cube.model.encoding.codec import decode_command, encode_command
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId, JobId
from cube.model.outcome import Done, JobAccepted, Rejected, RejectReason
from cube.ports.log import ENTRY_BYTES_MAX, Committed, LogStatus, LogStopped, RaftRole
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.support.builders import job
from tests.support.virtual_time import VirtualClock, run_virtual

TIMEOUT_MS = 5_000
STATUS = LogStatus(RaftRole.VOTER, 2, "a:1", 0, 0, (), True, True)
Answer = Callable[[bytes], Coroutine[Any, Any, Committed]]


async def unavailable(_data: bytes) -> Committed:
    raise Unavailable("no leader")


async def unknown(_data: bytes) -> Committed:
    raise OutcomeUnknown("the leader was lost")


async def done(_data: bytes) -> Committed:
    return Committed(7, 1, AppliedEntry(Done(), 7))


async def silence(_data: bytes) -> Committed:
    await asyncio.sleep(3600)
    raise AssertionError


class ScriptedLog:
    """A fake log whose propose() returns the given answers in order, repeating the last answer."""

    def __init__(self, *answers: Answer) -> None:
        self._answers = list(answers)
        # each item is a tuple of (time in ms, command id, timeout in ms)
        self.asked: list[tuple[int, CommandId, int]] = []

    async def propose(self, data: bytes, timeout_ms: int) -> Committed:
        at_ms = VirtualClock().monotonic_ms()
        self.asked.append((at_ms, decode_command(data).id, timeout_ms))
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await answer(data)
        except TimeoutError:
            raise OutcomeUnknown("no answer in time") from None


def make(*answers: Answer) -> tuple[Proposer, ScriptedLog]:
    log = ScriptedLog(*answers)
    numbers = iter(range(10_000))
    proposer = Proposer(
        log=log,  # type: ignore[arg-type]
        clock=VirtualClock(),
        write_timeout_ms=TIMEOUT_MS,
        new_command_id=lambda: f"id{next(numbers)}",
    )
    return proposer, log


def test_successful_proposal_returns_without_delay() -> None:
    async def main() -> None:
        proposer, log = make(done)
        proposed = await proposer.propose(c.Noop())
        assert (proposed.outcome, proposed.index) == (Done(), 7)
        assert log.asked == [(0, "id0", TIMEOUT_MS)]

    run_virtual(main())


@pytest.mark.parametrize("failure", [unknown, unavailable])
def test_proposal_retry_keeps_its_id_and_uses_the_remaining_timeout(failure: Answer) -> None:
    async def main() -> None:
        proposer, log = make(failure, failure, done)
        await proposer.propose(c.Noop())
        times = [at for at, _, _ in log.asked]
        assert times == [0, RETRY_PAUSE_MS, 2 * RETRY_PAUSE_MS]
        assert {id_ for _, id_, _ in log.asked} == {"id0"}
        assert [left for _, _, left in log.asked] == [TIMEOUT_MS - at for at in times]

    run_virtual(main())


def test_each_proposal_gets_a_new_id_unless_one_is_given() -> None:
    async def main() -> None:
        proposer, log = make(done)
        await proposer.propose(c.Noop())
        await proposer.propose(c.Noop())
        await proposer.propose(c.Noop(), command_id=CommandId("mine"))
        assert [id_ for _, id_, _ in log.asked] == ["id0", "id1", "mine"]

    run_virtual(main())


@pytest.mark.parametrize(
    ("before", "kind"), [(unavailable, Unavailable), (unknown, OutcomeUnknown)]
)
def test_proposal_fails_immediately_when_the_log_stops(
    before: Answer, kind: type[Exception]
) -> None:
    async def stopped(_data: bytes) -> Committed:
        raise LogStopped("the log is not running")

    async def main() -> None:
        proposer, log = make(before, stopped)
        with pytest.raises(kind):
            await proposer.propose(c.Noop())
        assert len(log.asked) == 2

    run_virtual(main())


def test_proposal_is_retried_as_soon_as_a_new_leader_is_elected() -> None:
    async def main() -> None:
        proposer, log = make(unavailable, done)
        asyncio.get_running_loop().call_later(0.007, proposer.on_log_status, STATUS)
        await proposer.propose(c.Noop())
        assert [at for at, _, _ in log.asked] == [0, 7]

    run_virtual(main())


def test_proposal_is_retried_at_once_if_leader_changed_during_attempt() -> None:
    async def main() -> None:
        async def slow_failure(_data: bytes) -> Committed:
            await asyncio.sleep(0.010)
            raise OutcomeUnknown("the leader was lost")

        proposer, log = make(slow_failure, done)
        asyncio.get_running_loop().call_later(0.005, proposer.on_log_status, STATUS)
        await proposer.propose(c.Noop())
        assert [at for at, _, _ in log.asked] == [0, 10]

    run_virtual(main())


@pytest.mark.parametrize(
    ("answers", "raised"),
    [
        ((unavailable,), Unavailable),
        ((unknown,), OutcomeUnknown),
        ((silence,), OutcomeUnknown),
        # An unknown outcome stays unknown, because a later failure does not undo the first attempt.
        ((unknown, unavailable), OutcomeUnknown),
        ((unavailable, unknown, unavailable), OutcomeUnknown),
    ],
)
def test_proposal_timeout_error_says_whether_the_command_may_have_been_committed(
    answers: tuple[Answer, ...], raised: type[Exception]
) -> None:
    async def main() -> None:
        proposer, log = make(*answers)
        with pytest.raises(raised):
            await proposer.propose(c.Noop())
        now_ms = VirtualClock().monotonic_ms()
        assert TIMEOUT_MS - 2 * RETRY_PAUSE_MS <= now_ms <= TIMEOUT_MS
        assert len(log.asked) <= TIMEOUT_MS // RETRY_PAUSE_MS

    run_virtual(main())


def test_caller_can_override_the_proposal_timeout() -> None:
    async def main() -> None:
        proposer, _ = make(silence)
        with pytest.raises(OutcomeUnknown):
            await proposer.propose(c.Noop(), timeout_ms=300)
        assert VirtualClock().monotonic_ms() == 300

    run_virtual(main())


def test_oversized_command_is_rejected_without_reaching_the_log() -> None:
    async def main() -> None:
        proposer, log = make(done)
        body = c.StopJob("x" * ENTRY_BYTES_MAX)
        assert len(encode_command(c.Command(CommandId("k"), body))) > ENTRY_BYTES_MAX
        proposed = await proposer.propose(body)
        assert isinstance(proposed.outcome, Rejected)
        assert proposed.outcome.reason is RejectReason.LIMIT
        assert log.asked == []

    run_virtual(main())


def test_number_of_pending_proposals_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    assert PROPOSALS_MAX >= 256  # 256 is the API's limit on concurrent requests
    monkeypatch.setattr(proposer_module, "PROPOSALS_MAX", 3)

    async def main() -> None:
        proposer, _ = make(silence)
        waiting = [asyncio.create_task(proposer.propose(c.Noop())) for _ in range(3)]
        await asyncio.sleep(0.01)
        with pytest.raises(Unavailable, match="3 pending writes"):
            await proposer.propose(c.Noop())
        waiting[0].cancel()
        await asyncio.gather(waiting[0], return_exceptions=True)
        with pytest.raises(OutcomeUnknown):  # the proposal is accepted now, but gets no response
            await proposer.propose(c.Noop(), timeout_ms=100)

    run_virtual(main())


def test_command_retried_after_a_lost_response_takes_effect_only_once() -> None:
    """The log commits the command, but the proposer does not receive the result."""

    async def main() -> None:
        cluster, feed = FakeLogCluster(), StateFeed()
        feed.open(asyncio.get_running_loop())
        log = FakeLog("a:1", cluster, feed)
        await log.start()
        proposer = Proposer(
            log=log,
            clock=VirtualClock(),
            write_timeout_ms=TIMEOUT_MS,
            new_command_id=lambda: "same",
        )
        cluster.outcomes_to_lose = 2
        proposed = await proposer.propose(c.SubmitJob(job("web"), JobId("j")))
        assert isinstance(proposed.outcome, JobAccepted)
        assert (proposed.outcome.version, proposed.outcome.created) == (1, True)
        data_entries = [entry for entry in cluster.entries if entry.data is not None]
        assert len(data_entries) == 3
        assert proposed.index == data_entries[0].index

    run_virtual(main())
