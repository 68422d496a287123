"""Compare this node's copy of the cluster state with the other nodes' copies."""

from __future__ import annotations

import functools

import cube
from cube.agent.base import Base
from cube.agent.node import Node
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster.state_digests import StateDigests
from cube.cluster.state_repair import RepairDependencies, StateRepair
from cube.host.file_disk import write_atomically
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import encode_head
from cube.model.errors import Unavailable
from cube.ports.remote import RemoteNodes
from cube.raft.log import PySyncObjLog
from cube.statemachine.divergence import REPLACED_STATE_FILE


def make_state_keeper(base: Base) -> StateRepair:
    """Create the state repair service, whose saved states `cube raft snapshot inspect` can read."""

    def keep(state: ClusterState) -> str:
        path = base.disk.path(REPLACED_STATE_FILE)
        header, pieces = encoded(state, base.time.now_ms(), cube.__version__)
        try:
            write_atomically(path, encode_head(header) + b"".join(pieces))
        except OSError as error:
            raise Unavailable(f"cannot write {path}: {error.strerror}") from error
        return str(path)

    digests = StateDigests(base.node_id, base.feed, base.time)
    return StateRepair(digests=digests, feed=base.feed, clock=base.time, disk=base.disk, keep=keep)


async def keep_state(
    keeper: StateRepair, base: Base, node: Node, log: PySyncObjLog, remote: RemoteNodes
) -> None:
    """Run the state comparison and repair loop until cancelled."""
    transfer_leadership = functools.partial(node.voter_loop.transfer, None)
    await keeper.run(
        RepairDependencies(log, remote, transfer_leadership, log.compact, base.facts_changed.set)
    )
