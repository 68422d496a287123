"""Helpers for raft/test_raft_rules.py, which other tests use too."""

from pathlib import Path
from typing import Any

import pysyncobj
from pysyncobj.node import Node

from cube.raft.member import library_conf
from cube.raft.settings import RaftSettings
from tests.support.raft.library_bugs import (
    OTHER,
    SELF,
    SilentTransport,
)


def stock_with_journal(path: Path) -> Any:
    options: Any = library_conf(RaftSettings())
    options.journalFile = str(path)
    return pysyncobj.SyncObj(
        Node(SELF), [Node(OTHER)], options, nodeClass=Node, transport=SilentTransport()
    )
