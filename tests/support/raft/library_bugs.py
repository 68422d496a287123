"""Helpers for raft/test_raft_library_bugs.py, which other tests use too."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pysyncobj
import pytest
from pysyncobj.node import Node
from pysyncobj.syncobj import _RAFT_STATE

from cube.raft.commands import NO_OP
from cube.raft.library import Peer, monotonic
from cube.raft.member import library_conf
from cube.raft.node import RaftNode
from cube.raft.settings import RaftSettings
from tests.support.raft_support import ListReplica

SELF, OTHER, THIRD = "127.0.0.1:11", "127.0.0.1:12", "127.0.0.1:13"
XFAIL_ON_STOCK = pytest.mark.xfail(strict=True, reason="pysyncobj 0.3.17 has this fault")


class SilentTransport:
    """A PySyncObj transport that records messages instead of sending them."""

    ready = True

    def __init__(self) -> None:
        self.sent: list[dict[str, Any]] = []

    def send(self, _node: Node, message: dict[str, Any]) -> bool:
        self.sent.append(message)
        return True

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith(("set", "addNode", "dropNode", "destroy")):
            return lambda *_arguments: None
        raise AttributeError(name)


class StockCounter(pysyncobj.SyncObj):  # type: ignore[misc]
    def __init__(self) -> None:
        self.applied: list[int] = []
        others = [Node(OTHER), Node(THIRD)]
        conf = library_conf(RaftSettings())
        conf.dynamicMembershipChange = True
        super().__init__(Node(SELF), others, conf, nodeClass=Node, transport=SilentTransport())
        for node in others:
            self._SyncObj__raftNextIndex[node] = 2
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__lastResponseTime[node] = monotonic()

    @pysyncobj.replicated  # type: ignore[untyped-decorator]
    def count(self, number: int) -> int:
        self.applied.append(number)
        return number


class Bench:
    """A harness that feeds messages to one member of a three-member cluster."""

    def __init__(self, member: Any, make_command: Callable[[int], bytes]) -> None:
        self.member = member
        self.raft = (
            member.member._raft if isinstance(member, RaftNode) else member
        )  # the underlying SyncObj
        self.make_command = make_command

    def receive(self, message: dict[str, Any], sender: str = OTHER) -> None:
        receive = getattr(self.member, "on_message", None) or self.raft._SyncObj__onMessageReceived
        receive(Peer(sender), message)

    def append(self, *indexes: int, term: int = 1, commit_index: int = 1) -> None:
        """Deliver an append_entries message that contains entries with the given indexes.

        The message states that the preceding log entry has the same term as these entries.
        """
        previous = indexes[0] - 1
        self.receive(
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": previous,
                "prevLogTerm": 0 if previous == 1 else term,
                "entries": [(self.make_command(index), index, term) for index in indexes],
            }
        )

    def tick(self) -> None:
        (getattr(self.member, "tick", None) or self.raft.doTick)(0.0)

    def record_sent(self, monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
        """Return a list that receives the messages which the member sends from now on."""
        recorder = SilentTransport()
        if isinstance(self.member, RaftNode):
            transport = self.member.transport
            monkeypatch.setattr(transport, "is_up", lambda _peer: True)
            monkeypatch.setattr(transport, "is_dialling", lambda _peer: False)
        else:
            transport = self.raft._SyncObj__transport
        monkeypatch.setattr(transport, "send", recorder.send)
        return recorder.sent

    def end_turn(self) -> None:
        if isinstance(self.member, RaftNode):
            self.member.safeguards.flush_acks()

    @property
    def indexes(self) -> list[int]:
        return [entry[1] for entry in self.raft._SyncObj__raftLog[:]]

    def lead(self, term: int, last_index: int) -> None:
        log = self.raft._SyncObj__raftLog
        for index in range(2, last_index + 1):
            log.add(NO_OP, index, term)
        self.raft._SyncObj__raftCurrentTerm = term
        self.raft._SyncObj__raftState = _RAFT_STATE.LEADER


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[RaftNode]:
    node = RaftNode(
        SELF,
        members=(OTHER, THIRD),
        directory=tmp_path,
        replica=ListReplica("self"),
        stamp=lambda: 0,
        settings=RaftSettings(),
        joining=False,
        cluster="",
    )
    node.member.set_configuration(node.member.configuration)
    yield node
    # the links never connected, so they do not need to be unregistered from a poller
    node.transport._links.clear()
    node.close()
    node.member.close_waker()
