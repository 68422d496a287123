"""Submit commands to the Raft log.

PySyncObj appends a command, or forwards it to the leader. This module adds a bounded queue from
which a caller can withdraw, the leader's timestamp, and an immediate error if the leader cannot be
reached. If the leader is lost, the outcome is unknown. The caller's deadline covers all other cases.
"""

import threading
from collections import deque
from collections.abc import Callable

from cube.raft.commands import KIND_DATA, KIND_NO_OP, kind_of, stamped
from cube.raft.library import Callback, Message, Peer, Reason
from cube.raft.member import Member, Requester

QUEUE_COMMANDS_MAX = 10_000
QUEUE_BYTES_MAX = 64 << 20
# Limits per loop iteration, so that commands never delay messages and heartbeats.
COMMANDS_PER_TICK_MAX = 1_000
BYTES_PER_TICK_MAX = 4 << 20


class Submission:
    """A command waiting to be appended to the log.

    The Raft thread calls a local `caller` once with the outcome, unless the command was withdrawn
    first. A peer is sent only the command's position (index, term) in the leader's log.
    """

    __slots__ = ("caller", "command", "is_waiting")

    def __init__(self, command: bytes, caller: Callback | Requester) -> None:
        self.command = command
        self.caller = caller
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

    def __init__(self, member: Member, stamp: Callable[[], int]) -> None:
        self.queue = SubmissionQueue()
        self.needed_leader: Peer | None = None  # the last leader that a local command has needed
        self._member = member
        self._transport = member.transport
        self._stamp = stamp

    def take_waiting(self) -> None:
        """Pass the queued commands to PySyncObj."""
        member = self._member
        commands: list[tuple[bytes, Callback | Requester]] = []
        size = 0
        while len(commands) < COMMANDS_PER_TICK_MAX and size < BYTES_PER_TICK_MAX:
            if (submission := self.queue.take()) is None:
                break
            command, caller = submission.command, submission.caller
            if member.is_leader and kind_of(command) == KIND_DATA:
                command = stamped(command, self._stamp())
            elif not member.is_leader and callable(caller):
                self.needed_leader = member.leader
                if not self._can_forward():
                    caller(None, Reason.MISSING_LEADER)
                    continue
            commands.append((command, caller))
            size += len(command)
        if commands:
            member.submit(commands)

    def _can_forward(self) -> bool:
        leader = self._member.leader
        transport = self._transport
        if leader is None or transport.is_mute or not transport.is_up(leader):
            return False
        # The leader replies over its own connection, which it opens to a learner only on demand.
        return self._member.is_voter or transport.is_in_contact(leader)

    def on_forwarded(self, peer: Peer, message: Message) -> None:
        """Queue a command from a peer that believes this member is the leader."""
        command: bytes = message["command"]
        request_id = message.get("request_id")
        if request_id is None:
            return
        if kind_of(command) not in (KIND_DATA, KIND_NO_OP):
            error: int = Reason.REQUEST_DENIED  # only the leader may change the voters
        elif not self._member.is_leader:
            error = Reason.NOT_LEADER
        elif self.queue.put(Submission(command, (peer, request_id))):
            return
        else:
            error = Reason.QUEUE_FULL
        reply = {"type": "apply_command_response", "request_id": request_id, "error": error}
        self._transport.send(peer, reply)

    def on_peer_down(self, peer: Peer) -> None:
        if peer == self._member.leader:
            self._member.fail_forwarded()
