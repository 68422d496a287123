"""The messages between the two nodes of a move or standby, and the rules for what the source may send.

The target sends Hello and then one request at a time. The source answers each with a Reply, or ends
the connection with a VolumeFailure. After Connect, cube.volumes.mirror runs at both ends. A move
then repeats Pass, and a standby repeats Capture. Both may end with LastPass. A salvage consists of
ListFiles, WantFiles and Send.
"""

import msgspec

from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.storage.operations import VolumeFailure
from cube.model.storage.requests import OperationKind, StartVolumeOperation
from cube.model.storage.standbys import BusyFile, Standby
from cube.ports.standbys import SourceStatus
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
    """A request for the disk usage of the volumes, which is returned in Reply.size_bytes."""


class Connect(msgspec.Struct, frozen=True, tag="connect"):
    """A request to read the description of the target's copy."""


class Poll(msgspec.Struct, frozen=True, tag="poll"):
    """A request for Reply.status."""


class Pass(msgspec.Struct, frozen=True, tag="pass"):
    """A request to send changes while the tasks run."""


class LastPass(msgspec.Struct, frozen=True, tag="last"):
    """A request to wait until a move has stopped the tasks, and then to send all changes."""

    move_id: str


class Send(msgspec.Struct, frozen=True, tag="send"):
    """A request to run the sending rsync. The reply follows the end of its stream."""


class Capture(msgspec.Struct, frozen=True, tag="capture"):
    """A request to send the remaining changes as of one instant."""

    may_freeze: bool
    audits_all: bool = False  # check every file for missed changes first


class ListFiles(msgspec.Struct, frozen=True, tag="list"):
    """A request to stream the listing of an abandoned copy."""


class WantFiles(msgspec.Struct, frozen=True, tag="want"):
    """A request to read, from the stream that follows, the paths for the next Send."""


MoveRequest = Measure | Connect | Pass | LastPass
Request = Hello | MoveRequest | Poll | Capture | ListFiles | WantFiles | Send


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to any request. `errors` is the error output of the sending rsync."""

    status: SourceStatus | None = None
    changed_bytes: int = 0
    errors: str = ""
    size_bytes: int = 0  # of all volumes
    freeze_ms: int = 0
    delay_ms: int = 0  # the copy's instant is at least this long after the request
    compared_bytes: int = 0  # see RoundResult
    busy_file: BusyFile | None = None
    failure: VolumeFailure | None = None  # of a standby's round, if the connection remains usable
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
