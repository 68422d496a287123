"""Work out the room that nodes keep free for failovers to their standbys.

Only one host is expected to die at a time, so a node keeps the most that the sets of any one other
host need. Every task avoids that room if it can. If it fits nowhere else, it may take the room,
and `cube status` then reports the standby. The exception is a set with automatic failover, whose
room is *firm*: see `Room.firm`.
"""

from collections.abc import Iterable, Iterator, Mapping

import immutables
import msgspec

from cube.data.protection.failovers import is_gone, usable_copy
from cube.data.protection.set_plans import protection_of
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_of, tasks_of_set
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId
from cube.model.previews import priority_of, without_preview_load
from cube.model.resources import NOTHING, Resources
from cube.model.storage.standbys import Standby
from cube.model.storage.volumes import Volume
from cube.scheduler.move_targets import needed_by
from cube.scheduler.work import PlacementRequest


class Claim(msgspec.Struct, frozen=True):
    """The room that a set's tasks need on the node `target`.

    It `is_due` once the set's host or that host's engine is gone.
    """

    volume_set: VolumeSet
    target: NodeId
    need: Resources
    is_due: bool = False


class Room:
    """The room that is kept in one state. `kept` has all of it, by node."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._claims = [*_waiting(state), *_arrived(state)]
        self._firm: dict[tuple[bool, int], Mapping[NodeId, Resources]] = {}
        self.kept = _by_node(self._claims)

    def firm(self, request: PlacementRequest) -> Mapping[NodeId, Resources]:
        """Return the room that the request's tasks must not take, even if they fit nowhere else.

        A task that replaces another must not be left out for the sake of a failover that may never
        happen. Nor must a task that is tied to its node, because it may be the one that failed over.
        """
        is_new = not request.reason
        priority = priority_of(self._state, request.job)
        if request.only_on and not is_new:
            return {}
        if (is_new, priority) not in self._firm:
            claims = (one for one in self._claims if is_new or one.is_due)
            self._firm[is_new, priority] = _by_node(
                one
                for one in claims
                if protection_of(self._state, one.volume_set).is_automatic
                and any(
                    job.spec.priority >= priority
                    for job in jobs_of_set(self._state, one.volume_set)
                )
            )
        return self._firm[is_new, priority]


def with_siblings(state: ClusterState, volume_set: VolumeSet, *, is_kept: bool) -> ClusterState:
    """Return the state with the room reserved that other sets of the same host need on their standbys.

    A standby that `is_kept` gives way only to older ones, so that two do not both leave a node.
    """
    state = without_preview_load(state)
    reserved = state.reserved
    for claim in _claims(state.storage.standbys, state.volumes, state.jobs):
        if claim.volume_set.node_id != volume_set.node_id:
            continue
        if claim.volume_set.names != volume_set.names:
            total = reserved.get(claim.target, NOTHING) + claim.need
            target = state.nodes.get(claim.target)
            # A set that does not fit will not fail over, and so takes nothing from the others.
            if target is not None and total.fits_in(target.facts.capacity):
                reserved = reserved.set(claim.target, total)
        elif is_kept:
            break
    return msgspec.structs.replace(state, reserved=reserved)


@once_per_change
def _claims(
    standbys: tuple[Standby, ...],
    volumes: immutables.Map[JobId, immutables.Map[str, Volume]],
    jobs: immutables.Map[JobId, Job],
) -> list[Claim]:
    state = ClusterState(volumes=volumes, jobs=jobs)
    claims = [
        Claim(volume_set, one.target, need)
        for one in standbys
        if (volume_set := set_of(state, *one.key)) is not None
        and not (need := needed_by(state, volume_set)).fits_in(NOTHING)
    ]
    return list(dict.fromkeys(claims))  # a set may have several standbys


def _waiting(state: ClusterState) -> Iterator[Claim]:
    for claim in _claims(state.storage.standbys, state.volumes, state.jobs):
        primary = claim.volume_set.node_id
        if not (is_gone(state, primary) or state.nodes[primary].engine_down_at_ms):
            yield claim
        elif copy := usable_copy(state, claim.volume_set):
            yield Claim(claim.volume_set, copy.node_id, claim.need, is_due=True)


def _arrived(state: ClusterState) -> Iterator[Claim]:
    """Yield a claim for each set that has failed over, until its tasks have been placed."""
    recent = {
        (one.target, one.names[0])
        for one in state.storage.failovers
        if one.is_lossless or not one.is_acknowledged
    }
    for node_id, name in recent:
        if (volume_set := set_of(state, node_id, name)) is None:
            continue
        need = needed_by(state, volume_set)
        for task in tasks_of_set(state, volume_set):
            need -= task.resources
        if not need.fits_in(NOTHING):
            yield Claim(volume_set, node_id, _most(need, NOTHING), is_due=True)


def _by_node(claims: Iterable[Claim]) -> dict[NodeId, Resources]:
    due: dict[NodeId, Resources] = {}
    by_primary: dict[tuple[NodeId, NodeId], Resources] = {}
    for claim in claims:
        if claim.is_due:
            due[claim.target] = due.get(claim.target, NOTHING) + claim.need
        else:
            key = claim.target, claim.volume_set.node_id
            by_primary[key] = by_primary.get(key, NOTHING) + claim.need
    kept = dict(due)
    for (target, _), need in by_primary.items():
        kept[target] = _most(kept.get(target, NOTHING), due.get(target, NOTHING) + need)
    return kept


def _most(one: Resources, other: Resources) -> Resources:
    return Resources(
        max(one.cpu_milli, other.cpu_milli),
        max(one.memory_bytes, other.memory_bytes),
        max(one.disk_bytes, other.disk_bytes),
    )
