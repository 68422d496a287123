"""Submit commands to the Raft log.

The leader timestamps a command and appends it. A follower forwards the command to the leader and
learns its position in the log. If the command cannot be sent, the caller gets an error immediately;
if the leader is lost, the outcome is unknown. The caller's own deadline covers all other cases.
"""

from __future__ import annotations

import random
import threading
from collections import deque
from collections.abc import Callable

from cube.raft.applying import Applier
from cube.raft.commands import KIND_DATA, KIND_NO_OP, kind_of, stamped
from cube.raft.library import Callback, Message, Peer, Reason, monotonic
from cube.raft.member import Member
from cube.raft.replication import Replication

QUEUE_COMMANDS_MAX = 10_000
QUEUE_BYTES_MAX = 64 << 20
# Limits per loop iteration, so that commands never delay messages and heartbeats.
COMMANDS_PER_TICK_MAX = 1_000
COMMANDS_PER_TICK_S_MAX = 0.02
# Upper bound on the wait for the reply to a forwarded command.
REPLY_WAIT_S_MAX = 60.0


class Submission:
    """A command waiting to be appended to the log.

    The Raft thread calls `settle` once with the outcome, unless the command was withdrawn first. A
    command forwarded by a peer also has an `on_placed` callback, because the peer waits only for
    the command's position (index, term) in the leader's log.
    """

    __slots__ = ("command", "is_waiting", "on_placed", "settle")

    def __init__(
        self,
        command: bytes,
        settle: Callback,
        on_placed: Callable[[int, int], None] | None = None,
    ) -> None:
        self.command = command
        self.settle = settle
        self.on_placed = on_placed
        self.is_waiting = True  # not yet picked up by the Raft thread or withdrawn


class SubmissionQueue:
    """A queue through which other threads pass commands to the Raft thread.

    The lock is held for only a few instructions.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[Submission] = deque()
        self._bytes = 0

    def put(self, submission: Submission) -> bool:
        """Add a submission to the queue. Return False if the queue is full."""
        size = len(submission.command)
        with self._lock:
            if len(self._waiting) >= QUEUE_COMMANDS_MAX or self._bytes + size > QUEUE_BYTES_MAX:
                return False
            self._waiting.append(submission)
            self._bytes += size
        return True

    def take(self) -> Submission | None:
        with self._lock:
            while self._waiting:
                submission = self._waiting.popleft()
                self._bytes -= len(submission.command)
                if submission.is_waiting:
                    submission.is_waiting = False
                    return submission
        return None

    def withdraw(self, submission: Submission) -> bool:
        """Withdraw a submission. Return True if it was still queued and so will never be appended."""
        with self._lock:
            was_waiting, submission.is_waiting = submission.is_waiting, False
            return was_waiting

    def __bool__(self) -> bool:
        return bool(self._waiting)


class Proposals:
    """The handler for commands from local callers and, on the leader, from peers."""

    def __init__(
        self,
        member: Member,
        replication: Replication,
        applier: Applier,
        stamp: Callable[[], int],
    ) -> None:
        self.queue = SubmissionQueue()
        self.needs_leader = False  # True once a local command has needed the current leader
        self._member = member
        self._journal = member.journal
        self._transport = member.transport
        self._replication = replication
        self._applier = applier
        self._stamp = stamp
        # Start at a random id, because the leader may still reply to this member's previous
        # process.
        self._request_id = random.getrandbits(60)
        # Forwarded commands by request id, oldest first: (deadline, settle).
        self._forwarded: dict[int, tuple[float, Callback]] = {}

    def take_waiting(self) -> None:
        """Append the queued commands if this member is the leader, otherwise forward them."""
        deadline = monotonic() + COMMANDS_PER_TICK_S_MAX
        handle = self._append if self._member.is_leader else self._forward
        for _ in range(COMMANDS_PER_TICK_MAX):
            submission = self.queue.take()
            if submission is None:
                break
            handle(submission)
            if monotonic() > deadline:
                break

    # -- leader side -------------------------------------------------------------------------------

    def _append(self, submission: Submission) -> None:
        command = submission.command
        if kind_of(command) == KIND_DATA:
            command = stamped(command, self._stamp())
        if submission.on_placed is None:
            self.append(command, submission.settle)
        else:
            submission.on_placed(self.append(command, None), self._member.term)

    def append(self, command: bytes, settle: Callback | None) -> int:
        """Append a command and return the index of the new entry. Only the leader may call this."""
        member = self._member
        journal = self._journal
        assert member.is_leader
        index = journal.last_index + 1
        term = member.term
        journal.add(command, index, term)
        if settle is not None:
            self._applier.wait_for(index, term, settle)
        self._replication.send_entries()
        return index

    def on_forwarded(self, peer: Peer, message: Message) -> None:
        """Handle a command forwarded by a peer that believes this member is the leader."""
        command: bytes = message["command"]
        request_id = message.get("request_id")
        if request_id is None:
            return

        def respond(response: dict[str, int]) -> None:
            reply = {"type": "apply_command_response", "request_id": request_id, **response}
            self._transport.send(peer, reply)

        def reject(_result: object, reason: int) -> None:
            respond({"error": reason})

        def place(index: int, term: int) -> None:
            respond({"log_idx": index, "log_term": term})

        if kind_of(command) not in (KIND_DATA, KIND_NO_OP):
            reject(None, Reason.REQUEST_DENIED)  # only the leader may change the voters
        elif not self._member.is_leader:
            reject(None, Reason.NOT_LEADER)
        elif not self.queue.put(Submission(command, reject, place)):
            reject(None, Reason.QUEUE_FULL)

    # -- follower and learner side -----------------------------------------------------------------

    def _forward(self, submission: Submission) -> None:
        member = self._member
        leader = self._member.leader
        if leader is None:
            submission.settle(None, Reason.MISSING_LEADER)
            return
        if submission.on_placed is not None:
            # The command came from a peer, which must find the new leader itself.
            submission.settle(None, Reason.NOT_LEADER)
            return
        self.needs_leader = True
        if not member.is_voter and not self._transport.is_in_contact(leader):
            # The leader replies over its own outgoing connection, which it opens only after this
            # member has connected to it.
            submission.settle(None, Reason.MISSING_LEADER)
            return
        self._request_id += 1
        message = {
            "type": "apply_command",
            "command": submission.command,
            "request_id": self._request_id,
        }
        if not self._transport.send(leader, message):
            submission.settle(None, Reason.MISSING_LEADER)
            return
        self._forwarded[self._request_id] = (monotonic() + REPLY_WAIT_S_MAX, submission.settle)

    def on_reply(self, message: Message) -> None:
        """Handle the leader's reply to a forwarded command: a log position or an error."""
        _, settle = self._forwarded.pop(message["request_id"], (0.0, None))
        if settle is None:
            return
        if "error" in message:
            settle(None, message["error"])
        elif message["log_idx"] <= self._member.applied_index:
            # A snapshot may have arrived before the reply, and a snapshot does not show which entry
            # was at this index.
            settle(None, Reason.UNKNOWN_OUTCOME)
        else:
            self._applier.wait_for(message["log_idx"], message["log_term"], settle)

    def expire(self) -> None:
        """Fail the forwarded commands whose replies are overdue."""
        now = monotonic()
        while self._forwarded:
            request_id, (deadline, settle) = next(iter(self._forwarded.items()))
            if deadline > now:
                break
            del self._forwarded[request_id]
            settle(None, Reason.UNKNOWN_OUTCOME)

    def on_peer_down(self, peer: Peer) -> None:
        if peer == self._member.leader:
            self._fail_forwarded()

    def on_leader_changed(self) -> None:
        self.needs_leader = False
        self._fail_forwarded()

    def _fail_forwarded(self) -> None:
        """Fail all forwarded commands, because the old leader will not confirm that it appended them."""
        forwarded, self._forwarded = self._forwarded, {}
        for _, settle in forwarded.values():
            settle(None, Reason.LEADER_CHANGED)
