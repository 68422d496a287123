"""An implementation of the Log interface on top of PySyncObj, with fixes. See DESIGN.md."""

from cube.raft.log import PySyncObjLog
from cube.raft.settings import RaftSettings
from cube.raft.transport.peer_tls import PeerTls

__all__ = ["PeerTls", "PySyncObjLog", "RaftSettings"]
