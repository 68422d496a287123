"""List the backups in the repository, through another node if this one cannot run restic."""

import re
from functools import partial

import msgspec

from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.forwarding import read_from
from cube.api.handlers.storage.space import FORWARDING_S
from cube.model.cluster import Node
from cube.model.errors import VolumeFailed
from cube.model.job import DriverName
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core.restore_points import with_corrected_times

SNAPSHOTS_TIMEOUT_S = 20  # shorter than a client's timeout, so that the user learns the cause
SLOW = "repository_slow"

_SNAPSHOT_ID = re.compile(r"[0-9a-f]{64}")


class SnapshotListing(msgspec.Struct, frozen=True):
    snapshots: tuple[VolumeSnapshot, ...] = ()
    failure: VolumeFailure | None = None


async def read_snapshots(call: Call, name: str, prefix: str = "") -> list[VolumeSnapshot]:
    """Return the backups of all volumes with this name, oldest first. May raise VolumeFailed.

    If `prefix` is a whole snapshot id, the other snapshots are not read. Raise Problem if the
    repository is too slow. The node keeps what it has read, so the next request gets further.
    """
    id_ = prefix if _SNAPSHOT_ID.fullmatch(prefix) else ""
    reader = _other_reader(call)
    listing = await (
        _list_here(call, name, id_) if reader is None else _ask(call, reader, name, id_)
    )
    if listing.failure is not None:
        raise VolumeFailed(listing.failure.code, listing.failure.detail)
    return with_corrected_times(call.state, listing.snapshots)


async def list_snapshots(call: Call) -> Reply[SnapshotListing]:
    """List a volume's backups on behalf of a node without Docker."""
    name, id_ = call.query.get("volume", ""), call.query.get("snapshot", "")
    return call.json(await _list_here(call, name, id_))


def _other_reader(call: Call) -> Node | None:
    """Return another node that can run restic.

    Return None if this node can run restic itself, or if no node can.
    """
    able = {
        node.id: node
        for node in call.state.nodes.values()
        if node.status is NodeStatus.READY
        and (driver := node.facts.drivers.get(DriverName.DOCKER)) is not None
        and driver.healthy
    }
    if able.pop(call.api.cluster.node_id(), None) and call.api.volumes is not None:
        return None
    return able[min(able)] if able else None


async def _ask(call: Call, node: Node, name: str, id_: str) -> SnapshotListing:
    path = "/v1/internal/snapshots"
    limit_s = SNAPSHOTS_TIMEOUT_S + FORWARDING_S
    parameters = {"volume": name} | ({"snapshot": id_} if id_ else {})
    try:
        return await read_from(
            call, node, path, SnapshotListing, limit_s, parameters, passes=(SLOW,)
        )
    except Problem as problem:
        if problem.code == SLOW:
            raise
        return SnapshotListing(failure=VolumeFailure(FailureCode.UNREACHABLE, problem.detail))


async def _list_here(call: Call, name: str, id_: str) -> SnapshotListing:
    if call.api.volumes is None:
        return SnapshotListing(
            failure=VolumeFailure(FailureCode.ENGINE, "no ready node runs Docker")
        )
    try:
        snapshots = await call.run_in_slot(
            call.api.tools.repository_reads,
            partial(call.api.volumes.snapshots, name, id_),
            SNAPSHOTS_TIMEOUT_S,
        )
    except TimeoutError:
        detail = "the repository is slow, and its list of backups is still being read"
        raise Problem(SLOW, detail, hint="the same command, which continues from there") from None
    except VolumeFailed as error:
        return SnapshotListing(failure=error.failure)
    return SnapshotListing(tuple(snapshots))
