"""Implements cube.ports.log.Log on simulated Raft, with proposals, barriers and learners."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable

import msgspec

from cube.asyncutil.counter import WaitableCounter
from cube.cluster import log_follower
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.ports.log import (
    ENTRY_BYTES_MAX,
    Committed,
    LogPosition,
    LogStatus,
    LogStopped,
    Progress,
    RaftRole,
    Replica,
    Taken,
    Voter,
)
from cube.raft.learner import LEADER_CONFIRMATION_TIMEOUT_S
from tests.simulation.journal import Entry, Stored
from tests.simulation.leader import serve
from tests.simulation.raft import Member, Wire

# measured in log entries; at this interval, a busy cluster takes a few snapshots per hour
SNAPSHOT_EVERY = 400
RESULTS_KEPT = 2_000
NO_LEADER = "nobody"
ANSWER_ENTRIES_MAX = 200
DISK_FULL = "disk: No space left on device"


class Answer(msgspec.Struct, frozen=True):
    """A reply from `feed()`: the entries after index `before`, or a snapshot at that index."""

    leader: str | None
    before: int
    before_term: int
    entries: list[Entry]
    committed: int
    snapshot: bytes | None = None
    voters: tuple[str, ...] = ()


class RaftLog:
    """One member's replicated log. To restart it, create a new instance with the same `disk`."""

    def __init__(
        self,
        address: str,
        disk: Stored,
        wire: Wire,
        replica: Replica,
        stamp: Callable[[], int],
        rng: random.Random,
        *,
        members: tuple[str, ...] = (),
        joining: bool = False,
    ) -> None:
        if not disk.voters and not disk.last:
            disk.voters = members if joining else tuple(sorted({address, *members}))
        self.member = Member(address, disk, wire, replica, stamp, rng, self._on_change)
        self.member.on_applied = self._on_applied
        self._wire = wire
        self._address = address
        self._is_running = False
        # Used only by learners. Holds the leader reported by the member that this learner
        # replicates from.
        self._reported_leader: str | None = None
        self._forgetting: asyncio.TimerHandle | None = None  # forgets a leader that nobody confirms
        self._status = self._compute_status()
        self._watchers: list[Callable[[LogStatus], None]] = []
        self._watched: tuple[object, ...] = ()
        self._basis: tuple[object, ...] = ()  # the inputs from which `_status` was computed
        self._changed = asyncio.Event()
        self._waiting = WaitableCounter()
        # maps the index of each recent entry to its (term, result)
        self._results: dict[int, tuple[int, object]] = {}
        # Maps each pending request to the leader that it was sent to.
        self._requests: dict[asyncio.Future[tuple[int, int]], str] = {}
        self._changing = asyncio.Lock()

    # Lifecycle

    async def start(self) -> None:
        if self._address in self._wire.members:
            raise Unavailable("the address is in use")
        if self.member.disk.is_full:
            raise Unavailable(DISK_FULL)
        self._is_running = True
        self.member.start()
        await asyncio.sleep(0)

    async def stop(self) -> None:
        if not self._is_running:
            return
        if self.member.leads and self._successor(None) is not None:
            with contextlib.suppress(Unavailable):
                await self.transfer_leadership(300)
        self._is_running = False
        self.member.stop()
        self._on_change()

    # Status

    def status(self) -> LogStatus:
        """Return the log's status, which is cached because loops poll it several times a second."""
        member, disk = self.member, self.member.disk
        basis = (
            member.leader, disk.term, member.applied, disk.last, disk.is_full, self._reported_leader
        )  # fmt: skip
        if basis != self._basis:
            self._basis, self._status = basis, self._compute_status()
        return self._status

    def _compute_status(self) -> LogStatus:
        member = self.member
        leader = self._leader()
        if member.leads:
            role = RaftRole.LEADER
        else:
            role = RaftRole.VOTER if self._address in member.voters else RaftRole.LEARNER
        return LogStatus(
            role=role,
            term=member.disk.term,
            leader=leader,
            commit_index=member.disk.committed,
            applied_index=member.applied,
            voters=tuple([Voter(voter) for voter in member.voters]),
            quorum=leader is not None
            and not member.disk.is_full
            and (not member.leads or member.has_majority()),
            ready=self._is_running and member.is_ready,
            fault=DISK_FULL if member.disk.is_full else "",
        )

    def _require_running(self) -> None:
        if not self._is_running:
            raise LogStopped("the log is not running")
        if self.member.disk.is_full:
            raise Unavailable(DISK_FULL)

    def _leader(self) -> str | None:
        """Return the last known leader.

        A leader is forgotten once it has been silent for an election timeout.
        """
        if not self._is_running:
            return None
        if self._address in self.member.voters:
            return self.member.leader
        return self._reported_leader

    def watch(self, callback: Callable[[LogStatus], None]) -> None:
        self._watchers.append(callback)

    def progress(self) -> tuple[Progress, ...]:
        member = self.member
        if not member.leads:
            return ()
        now_s, last = member.loop.time(), member.disk.last
        found = []
        for voter in sorted(member.followers()):
            match = member.match.get(voter, 0)
            silent_s = 0.0 if member.is_joined(voter) else now_s - member.heard_s.get(voter, 0.0)
            found.append(Progress(voter, match, last - match, round(silent_s * 1000)))
        return tuple(found)

    def is_awaited(self) -> bool:
        return bool(self._waiting)

    async def until_awaited(self) -> None:
        await self._waiting.until_positive()

    def _on_change(self) -> None:
        news, self._changed = self._changed, asyncio.Event()
        news.set()
        self._basis = ()  # invalidate the cached status, because reachability may have changed
        status = self.status()
        for answer, leader in self._requests.items():
            if leader != status.leader and not answer.done():
                answer.set_exception(OutcomeUnknown("the leader was lost on the way"))
        watched = (
            status.role, status.term, status.leader, status.voters, status.quorum, status.ready,
            status.fault,
        )  # fmt: skip
        if watched != self._watched:
            self._watched = watched
            for watcher in self._watchers:
                self.member.loop.call_soon(watcher, status)

    def _on_applied(self, index: int, term: int, result: object) -> None:
        self._results[index] = term, result
        self._results.pop(index - RESULTS_KEPT, None)
        if index - self.member.disk.snapshot_at >= SNAPSHOT_EVERY:
            self.member.loop.call_soon(self.member.compact)

    # Proposing entries

    async def propose(self, data: bytes, timeout_ms: int) -> Committed:
        if len(data) > ENTRY_BYTES_MAX:
            raise Unavailable("too large")
        deadline_s = self.member.loop.time() + timeout_ms / 1000
        index, term = await self._ask_leader("append", data, deadline_s)
        await self._wait_until_applied(index, deadline_s, OutcomeUnknown)
        done = self._results.get(index)
        if done is None or done[0] != term:
            raise OutcomeUnknown("another leader's entry is there")
        return Committed(index, term, done[1])

    async def barrier(self, timeout_ms: int) -> int:
        deadline_s = self.member.loop.time() + timeout_ms / 1000
        try:
            index, _ = await self._ask_leader("confirm", b"", deadline_s)
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from None
        await self._wait_until_applied(index, deadline_s, Unavailable)
        return self.member.applied

    async def _wait_until_applied(
        self, index: int, deadline_s: float, failure: type[Unavailable | OutcomeUnknown]
    ) -> None:
        """Wait until entry `index` is applied locally, or raise `failure` at the deadline."""
        self._waiting.increment()
        try:
            async with asyncio.timeout_at(deadline_s):
                while self.member.applied < index and self._is_running:
                    await self._changed.wait()
        except TimeoutError:
            raise failure(f"entry {index} did not come in time") from None
        finally:
            self._waiting.decrement()
        if self.member.applied < index:
            raise failure("the log was stopped")

    async def _ask_leader(
        self, request_kind: str, data: bytes, deadline_s: float
    ) -> tuple[int, int]:
        """Send a request to the leader and return the (index, term) of its reply.

        Raise Unavailable if the request was never sent or the leader rejected it.
        """
        await asyncio.sleep(0)
        loop, leader = self.member.loop, self._leader()
        self._require_running()
        if deadline_s <= loop.time():
            raise Unavailable("no time is left")
        if leader is None or (
            leader != self._address and not self._wire.joins(self._address, leader)
        ):
            raise Unavailable("no leader")
        answer: asyncio.Future[tuple[int, int]] = loop.create_future()
        me = self._address

        def reply(index: int, term: int) -> None:
            def act(_: Member) -> None:
                if not answer.done():
                    answer.set_result((index, term))

            if leader == me:
                act(self.member)
            else:
                self._wire.send(leader, me, act)

        self._requests[answer] = leader
        if leader == me:
            serve(self.member, request_kind, data, reply)
        else:
            send = self._wire.forward if request_kind == "append" else self._wire.send
            send(me, leader, lambda member: serve(member, request_kind, data, reply))
        self._waiting.increment()
        try:
            async with asyncio.timeout_at(deadline_s):
                index, term = await answer
        except TimeoutError:
            raise OutcomeUnknown("no answer from the leader in time") from None
        finally:
            self._waiting.decrement()
            del self._requests[answer]
        if index == 0:
            raise Unavailable("it does not lead")
        return index, term

    # Following the log as a learner

    def position(self) -> LogPosition:
        disk = self.member.disk
        return LogPosition(disk.committed, disk.term_at(disk.committed))

    async def feed(self, position: LogPosition, wait_ms: int) -> bytes:
        disk = self.member.disk
        deadline_s = self.member.loop.time() + wait_ms / 1000
        while True:
            self._require_running()
            if position.index > disk.committed:
                raise Unavailable("it has less than is asked for")
            office = self._leader() or NO_LEADER
            if disk.committed > position.index or position.office != office:
                break
            try:
                async with asyncio.timeout_at(deadline_s):
                    await self._changed.wait()
            except TimeoutError:
                break
        before, snapshot = position.index, None
        if before < disk.base:
            before, snapshot = disk.snapshot_at, disk.snapshot
        entries = disk.after(before, min(ANSWER_ENTRIES_MAX, disk.committed - before))
        voters = disk.voters if before == disk.base else disk.entry(before).voters
        answer = Answer(
            self._leader(), before, disk.term_at(before), entries, disk.committed, snapshot, voters
        )
        return msgspec.msgpack.encode(answer)

    async def take(self, source: str, answer: bytes, stretch: int = 1) -> Taken:
        member, disk = self.member, self.member.disk
        try:
            decoded = msgspec.msgpack.decode(answer, type=Answer)
        except msgspec.MsgspecError as error:
            raise BadPacket(str(error)) from None
        self._require_running()
        if decoded.snapshot is not None and decoded.before > disk.committed:
            member.take_snapshot(
                decoded.snapshot, decoded.before, decoded.before_term, decoded.voters
            )
        if disk.base <= decoded.before <= disk.committed:
            member.store(decoded.before, decoded.entries)
            member.catch_up(decoded.before + len(decoded.entries))
        self._report_leader(decoded.leader)
        if self._forgetting is not None:
            self._forgetting.cancel()
        # Idle periods lengthen the polls, and the timeout with them.
        timeout_s = LEADER_CONFIRMATION_TIMEOUT_S * stretch * log_follower.LONG_POLL_MS / 1000
        self._forgetting = member.loop.call_later(timeout_s, self._report_leader, None)
        has_more = decoded.committed > disk.committed
        position = msgspec.structs.replace(self.position(), office=decoded.leader or NO_LEADER)
        return Taken(position, decoded.leader is not None, has_more)

    def _report_leader(self, leader: str | None) -> None:
        self._reported_leader = leader
        self._on_change()

    # Adding and removing voters

    async def add_voter(self, address: str, timeout_ms: int) -> None:
        async with self._change(timeout_ms) as deadline_s:
            member = self.member
            if address in member.voters:
                return
            member.adding = address
            try:
                member.reevaluate()
                while member.leads and member.match.get(address, -1) < member.disk.committed:
                    await self._sleep_or_time_out(deadline_s, "the new voter did not catch up")
            finally:
                member.adding = None
            await self._change_voters(tuple(sorted({*member.voters, address})), deadline_s)

    async def remove_voter(self, address: str, timeout_ms: int) -> None:
        async with self._change(timeout_ms) as deadline_s:
            voters = self.member.voters
            if address == self._address:
                raise Unavailable("a leader cannot remove itself")
            if address in voters:
                remaining = tuple([voter for voter in voters if voter != address])
                await self._change_voters(remaining, deadline_s)

    async def transfer_leadership(self, timeout_ms: int, to: str | None = None) -> None:
        if not self._is_running or not self.member.leads:
            raise Unavailable("this node is not the leader")
        if to == self._address:
            return
        deadline_s = self.member.loop.time() + timeout_ms / 1000
        while (successor := self._successor(to)) is None:
            await self._sleep_or_time_out(deadline_s, "nobody to hand over to")
        self._wire.send(self._address, successor, lambda member: member.stand(is_asked=True))
        while self._leader() in (None, self._address):
            await self._sleep_or_time_out(deadline_s, "nobody took over")
        if to is not None and self._leader() != to:
            raise Unavailable("another one was elected")

    def _successor(self, to: str | None) -> str | None:
        member = self.member
        for voter in member.voters:
            is_fit = member.is_joined(voter) and member.match.get(voter) == member.disk.last
            if voter != self._address and to in (None, voter) and is_fit:
                return voter
        return None

    async def _sleep_or_time_out(self, deadline_s: float, failure: str) -> None:
        if self.member.loop.time() >= deadline_s:
            raise Unavailable(failure)
        await asyncio.sleep(0.01)

    @contextlib.asynccontextmanager
    async def _change(self, timeout_ms: int) -> AsyncIterator[float]:
        """Hold the lock for membership changes and yield the deadline.

        This member must be the leader and must have applied the first entry of its term.
        """
        deadline_s = self.member.loop.time() + timeout_ms / 1000
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._changing.acquire()
        except TimeoutError:
            raise Unavailable("another change is under way") from None
        try:
            status = self.status()
            if status.role is not RaftRole.LEADER or not status.ready:
                raise Unavailable("this node is not the leader")
            yield deadline_s
        finally:
            self._changing.release()

    async def _change_voters(self, voters: tuple[str, ...], deadline_s: float) -> None:
        member = self.member
        if not member.leads:
            raise Unavailable("not the leader any more")
        index, term = member.append(None, voters), member.disk.term
        await self._wait_until_applied(index, deadline_s, OutcomeUnknown)
        if self._results[index][0] != term:
            raise OutcomeUnknown("another leader's entry is there")

    async def compact(self) -> None:
        self.member.compact()
