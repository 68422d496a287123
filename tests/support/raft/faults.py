"""Helpers for contract/raft/test_raft_faults.py, which other tests use too."""

from cube.raft import PySyncObjLog
from cube.raft.node import RaftNode
from tests.support.raft_support import RealCluster


def node_of(cluster: RealCluster, number: int) -> RaftNode:
    log = cluster.logs[number]
    assert isinstance(log, PySyncObjLog)
    assert log._thread.node is not None
    return log._thread.node


class Partition:
    """A network partition that drops all of a member's messages but keeps its connections open."""

    def __init__(self, node: RaftNode) -> None:
        self._bypassed = vars(node.transport)
        self._bypassed["on_message"] = lambda _peer, _message: None
        self._bypassed["send"] = lambda _peer, _message: True

    def heal(self) -> None:
        del self._bypassed["on_message"], self._bypassed["send"]
