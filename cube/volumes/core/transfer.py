"""The messages between the two nodes of a move or standby, and the rules for what the source may send.

The target sends Hello and then one request at a time. The source answers each with a Reply, or ends
the connection with a VolumeFailure. A copy pass consists of four requests: BeginPass, a Send for
the changed files, a Send for everything else, and EndPass. A standby's round consists of Measure,
a live BeginPass, Freeze, and the two Sends, which read the source's staging copy. It ends after
Measure if the spare already has the digest in that reply. A salvage consists of ListFiles,
WantFiles and one Send.
"""

from __future__ import annotations

import msgspec

from cube.data.volume_contents import mounted_by
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.storage.requests import OperationKind, StartVolumeOperation
from cube.model.storage.standbys import Standby
from cube.ports.volumes import VolumeUsage
from cube.volumes.core.standby_rounds import may_run

# The first byte of a transfer's connection to the API's port. It can begin neither HTTP nor TLS.
FIRST_BYTE = b"\xcb"
# Time for the source node to see the HOLDING step, and for Docker to stop a container after
# SIGKILL.
STOP_MARGIN_MS = 30_000


class Hello(msgspec.Struct, frozen=True, tag="hello"):
    """The target node's first request. `node_id` is trusted only in a cluster without TLS."""

    operation_id: str  # or the id of a standby
    node_id: NodeId
    abandoned: str = ""  # instead of an id, the Docker name of a copy to salvage


class Measure(msgspec.Struct, frozen=True, tag="measure"):
    """A request for the disk usage of the moving volumes, which is returned in Reply.usage."""


class BeginPass(msgspec.Struct, frozen=True, tag="begin"):
    """A request to list the files that changed since the previous pass began."""

    is_final: bool


class Send(msgspec.Struct, frozen=True, tag="send"):
    """A request to run the sending rsync. The reply follows the end of its stream."""

    only_changed: bool


class EndPass(msgspec.Struct, frozen=True, tag="end"):
    """A request to confirm that no task has started since the final pass began."""


class Freeze(msgspec.Struct, frozen=True, tag="freeze"):
    """A request to update the staging copy in a freeze, and to list what a standby's copy lacks."""

    copy_id: str


class ListFiles(msgspec.Struct, frozen=True, tag="list"):
    """A request to stream the listing of an abandoned copy."""


class WantFiles(msgspec.Struct, frozen=True, tag="want"):
    """A request to read, from the stream that follows, the paths for the next Send."""


Request = Hello | Measure | BeginPass | Send | EndPass | Freeze | ListFiles | WantFiles


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to any request. `errors` is the error output of the sending rsync."""

    usage: dict[str, VolumeUsage] = {}
    has_changes: bool = False
    changed_bytes: int = 0
    errors: str = ""
    size_bytes: int = 0  # of all volumes of a standby
    freeze_ms: int = 0
    digest: str = (
        ""  # identifies the volumes' contents on this connection, unless they are changing
    )
    wall_ms: int = 0  # in a salvage, the time on the clock that stamps the source's files


def served_move(
    state: ClusterState, operation_id: str, source: NodeId, caller: NodeId
) -> StartVolumeOperation | None:
    """Return the active move with this id if it goes from `source` to `caller`, or else None."""
    operation = state.storage.operation(operation_id)
    if operation is None or not operation.is_active:
        return None
    request = operation.request
    is_move = request.kind is OperationKind.MOVE
    return request if is_move and (request.source, request.target) == (source, caller) else None


def served_standby(state: ClusterState, id_: str, source: NodeId, caller: NodeId) -> Standby | None:
    """Return the standby with this id if `caller` may copy it from `source` now, or else None."""
    standby = state.storage.standby(id_)
    if standby is None or (standby.source, standby.target) != (source, caller):
        return None
    return standby if may_run(state, standby) else None


def stop_limit_ms(state: ClusterState, request: StartVolumeOperation) -> int:
    """Return how long the tasks that mount a move's volumes may take to stop."""
    limits = [
        group.shutdown_delay_ms + group.stop_timeout_ms
        for task in state.tasks_of_node(request.source)
        if (group := state.group_of(task)) is not None
        and not set(request.names).isdisjoint(mounted_by(state, task))
    ]
    return max(limits, default=0) + STOP_MARGIN_MS
