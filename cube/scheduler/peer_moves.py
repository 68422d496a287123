"""Decide when a move may stop a member of a quorum.

A drain's move waits for its turn, as an update does (see peers.py). A move that a user starts does
not wait, but needs consent if it costs the majority. A task that does not serve can always move.
"""

from collections.abc import Iterator

import msgspec

from cube.data.specs.quorums import evident_quorums, members_of
from cube.data.volumes.sets import VolumeSet, set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState, Job
from cube.model.lifecycle import TaskState
from cube.model.reasons import StopReason
from cube.model.storage.operations import OperationStep, VolumeOperation
from cube.model.storage.requests import StartMove
from cube.model.task import Task
from cube.scheduler import peers
from cube.scheduler.rollout import settled_at_ms
from cube.scheduler.work import Member

# A rollout and a move wait for the same moment, on different nodes. The rollout goes first.
ROLLOUT_LEAD_MS = 3_000


class Turn(msgspec.Struct, frozen=True):
    """A task that must keep running, and the name of the peer that it waits for."""

    task: Task
    peer: str
    costs_majority: bool

    @property
    def reason(self) -> str:
        if self.costs_majority:
            return f"{self.peer} is not ready, so stopping {self.task.name} would break the quorum"
        return f"peers move one at a time, and {self.peer} has not finished"


def awaited_turn(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> Turn | None:
    """Return the reason why a drain may not stop the volume set's tasks now, or None if it may."""
    # A peer that is having its turn also endangers the majority, but needs nobody's attention.
    return min(_turns(state, volume_set, now_ms), key=lambda one: one.costs_majority, default=None)


def majority_at_risk(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> Turn | None:
    """Return the reason why stopping the volume set's tasks would cost a majority, or None."""
    return next((one for one in _turns(state, volume_set, now_ms) if one.costs_majority), None)


def _turns(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> Iterator[Turn]:
    own = [task for task in tasks_of_set(state, volume_set) if task.live and task.serving]
    for task in own:
        job = state.jobs[task.job_id]
        if not (names := peers.peers_of(state, job, task.group)):
            continue
        tasks = sorted(state.tasks_of_job(job.id), key=lambda one: (one.live, one.created_at_ms))
        newest = {(one.group, one.slot): one for one in tasks}
        ahead = peers.moved_by(state, job, _moves_ahead(state, volume_set))
        up = {key for key, one in newest.items() if one.live and one.serving} - ahead
        leaving = {(one.group, one.slot) for one in own if one.job_id == job.id}
        for quorum in evident_quorums(job.spec, names):
            members = set(members_of(job.spec, quorum))
            is_lost = 2 * len(members & up - leaving) <= len(members) < 2 * len(members & up)
            if task.group in quorum and is_lost and (down := members - up):
                yield Turn(task, _name(job, min(down)), costs_majority=True)
        for member in members_of(job.spec, names):
            other = newest.get(member)
            is_busy = member in ahead or (other is not None and _is_in_transit(job, other, now_ms))
            if is_busy and member not in leaving:
                yield Turn(task, _name(job, member), costs_majority=False)


def _name(job: Job, member: Member) -> str:
    return "{}.{}.{}".format(job.name, *member)


def _moves_ahead(state: ClusterState, volume_set: VolumeSet) -> Iterator[VolumeOperation]:
    """Yield the moves that go before this set's. Moves of different drains go in order of arrival."""
    is_earlier = True
    for one in state.storage.active():
        request = one.request
        if not isinstance(request, StartMove):
            continue
        if set_or_alone(state, *request.key) == volume_set:
            is_earlier = False
        elif is_earlier or not request.for_drain or one.step is OperationStep.HOLDING:
            yield one


def _is_in_transit(job: Job, task: Task, now_ms: int) -> bool:
    """Return True if a slot's newest task is being replaced, or is new and not yet stable.

    A slot that takes longer than its update's deadline counts as down instead.
    """
    group = job.spec.groups[task.group]
    if not task.live:
        is_replaced = task.stop_reason in (StopReason.UPDATE, StopReason.VOLUME_MOVED)
        is_recent = now_ms < (task.finished_at_ms or now_ms) + group.update.deadline_ms
        return is_replaced and is_recent and task.state is not TaskState.LOST
    if not task.placed_reason or now_ms >= task.created_at_ms + group.update.deadline_ms:
        return False
    lead_ms = ROLLOUT_LEAD_MS if job.deployment and job.deployment.is_open else 0
    settled_ms = settled_at_ms(group, task)
    return settled_ms is None or now_ms < settled_ms + lead_ms
