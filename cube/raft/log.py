"""PySyncObjLog, the implementation of the Log interface.

It runs on the caller's event loop and passes requests to the Raft thread in thread.py.
"""

import asyncio
import functools
import logging
import os
from collections.abc import Callable
from pathlib import Path

from cube.asyncutil.counter import WaitableCounter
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
)
from cube.raft.commands import NO_OP, unstamped
from cube.raft.feeding import LogFeed, decode_answer
from cube.raft.library import Callback, Reason, monotonic
from cube.raft.membership import Change
from cube.raft.node import RaftNode
from cube.raft.proposing import Submission
from cube.raft.settings import RaftSettings
from cube.raft.thread import RaftThread
from cube.raft.transfer import Transfer
from cube.raft.transport.peer_tls import PeerTls
from cube.raft.transport.sockets import AddressFinder

logger = logging.getLogger(__name__)

# How long stop() tries to transfer leadership before shutting down.
STOP_TRANSFER_MS = 1_000
# The Raft thread should answer each request by the request's deadline. If the answer is overdue by
# this much, the thread is considered hung.
BACKSTOP_MS = 1_000
# Timeout for storing one batch of entries or one snapshot piece fetched from another member.
TAKE_MS = 60_000
# Delay between barrier attempts while there is no leader.
BARRIER_RETRY_MS = 25
EXIT_CODE_BUG = 70  # EX_SOFTWARE from sysexits.h: internal software error

# Results that mean the command was not applied and never will be.
_REFUSED = {
    Reason.QUEUE_FULL: "the queue is full",
    Reason.MISSING_LEADER: "no leader",
    Reason.DISCARDED: "another leader's entry took its place",
    Reason.NOT_LEADER: "the leader changed",
    Reason.REQUEST_DENIED: "refused",
}
# Results that mean the command may have been applied.
_UNKNOWN = {
    Reason.LEADER_CHANGED: "the leader was lost during the request",
    Reason.UNKNOWN_OUTCOME: "the log advanced while the entry was being sent",
}


def exit_process(error: BaseException) -> None:
    """Exit the process, because a member that failed to apply an entry must not continue.

    This is the default for `on_fatal`.
    """
    logging.shutdown()
    os._exit(EXIT_CODE_BUG)


class _Pending:
    """A request that is waiting for the Raft thread.

    `withdraw` returns True if the command was cancelled before the thread picked it up.
    """

    __slots__ = ("_thread", "future", "withdraw")

    def __init__(self, thread: RaftThread, future: asyncio.Future[object]) -> None:
        self._thread = thread
        self.future = future
        self.withdraw: Callable[[], bool] = lambda: False

    def settle(self, result: object, reason: int) -> None:
        """Pass the result from the Raft thread to the caller's event loop."""
        self._thread.settle((self._finish, result, reason))

    def _finish(self, result: object, reason: int) -> None:
        if self.future.done():
            return
        if reason == Reason.SUCCESS:
            self.future.set_result(result)
        elif reason in _REFUSED:
            self.future.set_exception(Unavailable(_REFUSED[reason]))
        else:
            self.future.set_exception(OutcomeUnknown(_UNKNOWN[reason]))

    def give_up(self, if_waiting: str, if_unknown: str) -> None:
        """Fail the request with Unavailable if it can be withdrawn, or else with OutcomeUnknown."""
        if self.future.done():
            return
        if self.withdraw():
            self.future.set_exception(Unavailable(if_waiting))
        else:
            self.future.set_exception(OutcomeUnknown(if_unknown))


class PySyncObjLog:
    """A Log backed by PySyncObj. See cube.ports.log.Log for the contract of each method.

    `members` lists the other founders or, for a joining member, the members to accept messages
    from. The list applies only until the log itself lists the voters. `joining` persists across
    restarts until the member's own addition is committed. `cluster` distinguishes clusters, and
    `lineage` distinguishes histories of one cluster. `lineage` is used only on the first start.
    `stamp` and `on_fatal` are called on the Raft thread. `on_fatal` reports that a bug in the
    replica or this adapter has stopped the log.

    With `tls`, every connection uses mutual TLS 1.3. Without `tls`, the member uses only loopback,
    and any process on this host can pose as a peer.

    `address` is the member's original address, which serves as its permanent name. `at` is its
    current address, if different. `listen_at` is the local address to bind if that differs from the
    address that peers dial; examples are 0.0.0.0 and the target of a port forward. `find` returns
    the current addresses of other members.
    """

    def __init__(
        self,
        address: str,
        *,
        data_dir: Path,
        replica: Replica,
        stamp: Callable[[], int],
        members: tuple[str, ...] = (),
        settings: RaftSettings | None = None,
        joining: bool = False,
        cluster: str = "",
        on_fatal: Callable[[BaseException], None] = exit_process,
        tls: PeerTls | None = None,
        listen_at: str | None = None,
        lineage: str = "",
        at: str | None = None,
        find: AddressFinder = lambda _member: (),
    ) -> None:
        self._address = address
        self._data_dir = data_dir
        self._feed = LogFeed(data_dir)
        self._thread = RaftThread(
            functools.partial(
                RaftNode,
                address,
                members=members,
                directory=data_dir,
                replica=replica,
                stamp=stamp,
                settings=settings or RaftSettings(),
                joining=joining,
                cluster=cluster,
                tls=tls,
                listen_at=listen_at,
                lineage=lineage,
                at=at,
                find=find,
            ),
            self._feed,
            on_status=self._on_status,
            on_end=self._on_end,
            on_fatal=on_fatal,
        )
        self._watchers: list[Callable[[LogStatus], None]] = []
        self._pending: set[_Pending] = set()
        # number of callers waiting for their entry to be committed and applied
        self._committing = WaitableCounter()
        self._barrier_next: asyncio.Task[int | None] | None = None
        self._barrier_current: asyncio.Task[int | None] | None = None

    # -- lifecycle ---------------------------------------------------------------------------------

    async def start(self) -> None:
        """Open the log and start the Raft thread.

        Raise Unavailable if the port or directory is in use or the disk is full, BadConfig for a
        wrong configuration, and BadPacket if the data is damaged.
        """
        try:
            await self._thread.start()
        except OSError as error:
            where = f"cannot open the log in {self._data_dir}"
            raise Unavailable(f"{where}: {error.strerror or error}") from None

    async def stop(self) -> None:
        if self._thread.is_running and self.status().role is RaftRole.LEADER:
            try:
                await self.transfer_leadership(STOP_TRANSFER_MS)
            except (Unavailable, OutcomeUnknown) as error:
                logger.info("raft_stopped_without_handover reason=%s", error)
        self._feed.close()
        await self._thread.stop()
        for task in (self._barrier_current, self._barrier_next):
            if task is not None:
                await asyncio.gather(task, return_exceptions=True)

    @property
    def turns(self) -> int:
        """Return the Raft thread's iteration count, which grows as long as the thread is alive."""
        return self._thread.turns

    # --- the Log port

    async def propose(self, data: bytes, timeout_ms: int) -> Committed:
        if len(data) > ENTRY_BYTES_MAX:
            raise Unavailable(f"entry too large: {len(data)} bytes, the limit is {ENTRY_BYTES_MAX}")
        return await self._commit(unstamped(data), timeout_ms)

    async def barrier(self, timeout_ms: int) -> int:
        """Wait until all entries committed before this call are applied on this member.

        Callers that arrive while a barrier entry is pending share the next barrier entry.
        """
        deadline = monotonic() + timeout_ms / 1000
        while (left_s := deadline - monotonic()) > 0:
            if self._barrier_next is None:
                self._barrier_next = asyncio.create_task(self._run_barrier(int(left_s * 1000)))
            waiting = self._barrier_next
            await asyncio.wait([waiting], timeout=left_s)
            if not waiting.done():
                break
            index = waiting.result()
            if index is not None:
                return index
            if not self._thread.is_running:
                break
        raise Unavailable(self.status().fault or "no leader responded in time")

    def status(self) -> LogStatus:
        return self._thread.status

    def watch(self, callback: Callable[[LogStatus], None]) -> None:
        self._watchers.append(callback)

    def position(self) -> LogPosition:
        return self._thread.position

    def is_awaited(self) -> bool:
        return bool(self._committing)

    async def until_awaited(self) -> None:
        await self._committing.until_positive()

    async def feed(self, position: LogPosition, wait_ms: int) -> bytes:
        self._running_node()
        return await self._feed.feed(position, wait_ms)

    async def take(self, source: str, answer: bytes, stretch: int = 1) -> Taken:
        decoded = decode_answer(answer)
        if self.status().fault:
            raise Unavailable(self.status().fault)

        def take(node: RaftNode, settle: Callback) -> None:
            try:
                settle(node.learner.take(source, decoded, stretch), Reason.SUCCESS)
            except BadPacket as error:
                settle(error, Reason.SUCCESS)

        try:
            taken = await self._call(take, TAKE_MS)
        except OutcomeUnknown as error:
            raise Unavailable(f"cannot store the response: {error}") from None
        if isinstance(taken, BadPacket):
            raise taken
        assert isinstance(taken, Taken)
        return taken

    def progress(self) -> tuple[Progress, ...]:
        return self._thread.progress

    async def add_voter(self, address: str, timeout_ms: int) -> None:
        await self._change(address, timeout_ms, is_addition=True)

    async def remove_voter(self, address: str, timeout_ms: int) -> None:
        if address == self._address:
            raise Unavailable("a leader cannot remove itself: transfer leadership first")
        await self._change(address, timeout_ms, is_addition=False)

    async def transfer_leadership(self, timeout_ms: int, to: str | None = None) -> None:
        deadline = monotonic() + timeout_ms / 1000

        def request(node: RaftNode, settle: Callback) -> None:
            node.transfer.request(Transfer(deadline, settle, to))

        await self._call(request, timeout_ms)

    # -- additions to the Log port -----------------------------------------------------------------

    def recheck_peers(self) -> None:
        """Ask the Raft thread to disconnect from nodes that were removed or changed their address.

        Call this whenever such a change may have happened, on the event loop that called start().
        """
        # Save the commit index. After a restart, the log is applied only up to the saved index, so
        # a stale index could let removed nodes connect again.
        self._thread.call(lambda node: node.journal.note_commit_index())
        self._thread.call(lambda node: node.transport.recheck_peers())

    async def compact(self) -> None:
        """Ask the Raft thread to write a snapshot soon."""
        self._thread.call(lambda node: node.compaction.force())

    # --- on the caller's loop

    async def _commit(self, command: bytes, timeout_ms: int) -> Committed:
        node = self._running_node()
        if self.status().fault:
            raise Unavailable(self.status().fault)
        pending = self._new_pending()
        submission = Submission(command, pending.settle)
        queue = node.proposals.queue
        pending.withdraw = functools.partial(queue.withdraw, submission)
        if not queue.put(submission):
            self._pending.discard(pending)
            raise Unavailable(_REFUSED[Reason.QUEUE_FULL])
        node.member.wake()
        # Use call_later(), because this code runs for every write and asyncio.timeout() costs three
        # times as much.
        deadline = pending.future.get_loop().call_later(
            timeout_ms / 1000,
            pending.give_up,
            "timed out in the queue",
            "timed out waiting for the result",
        )
        self._committing.increment()
        try:
            committed = await pending.future
        finally:
            deadline.cancel()
            self._committing.decrement()
            self._pending.discard(pending)
        assert isinstance(committed, Committed)
        return committed

    async def _change(self, address: str, timeout_ms: int, *, is_addition: bool) -> None:
        deadline = monotonic() + timeout_ms / 1000

        def request(node: RaftNode, settle: Callback) -> None:
            node.membership.request(Change(address, deadline, settle, is_addition=is_addition))

        await self._call(request, timeout_ms)

    async def _call(self, request: Callable[[RaftNode, Callback], None], timeout_ms: int) -> object:
        self._running_node()
        pending = self._new_pending()
        self._thread.call(lambda node: request(node, pending.settle))
        try:
            async with asyncio.timeout((timeout_ms + BACKSTOP_MS) / 1000):
                return await pending.future
        except TimeoutError:
            raise OutcomeUnknown("timed out waiting for the result") from None
        finally:
            self._pending.discard(pending)

    async def _run_barrier(self, timeout_ms: int) -> int | None:
        """Commit a barrier entry and return its index, or None if no leader responded.

        A barrier changes nothing, so it is safe to retry.
        """
        deadline = monotonic() + timeout_ms / 1000
        if self._barrier_current is not None:
            await asyncio.wait([self._barrier_current])
        self._barrier_current, self._barrier_next = self._barrier_next, None
        while True:
            left_ms = int((deadline - monotonic()) * 1000)
            try:
                return (await self._commit(NO_OP, max(left_ms, 1))).index
            except Unavailable, OutcomeUnknown:
                if left_ms <= BARRIER_RETRY_MS or not self._thread.is_running:
                    return None
            await asyncio.sleep(BARRIER_RETRY_MS / 1000)

    def _running_node(self) -> RaftNode:
        node = self._thread.node
        if node is None or not self._thread.is_running:
            raise LogStopped("the log is not running")
        return node

    def _new_pending(self) -> _Pending:
        pending = _Pending(self._thread, asyncio.get_running_loop().create_future())
        self._pending.add(pending)
        return pending

    def _on_status(self, status: LogStatus) -> None:
        for watcher in self._watchers:
            watcher(status)

    def _on_end(self) -> None:
        """Fail all pending requests, because the Raft thread has exited."""
        for pending in list(self._pending):
            pending.give_up("the log is stopping", "the log is stopping")
