"""Handle CorrectTime, which repairs the state after cluster time has jumped ahead.

Cluster time follows the newest timestamp, so a clock that was hours ahead would leave cluster time
in the future. This module rewrites the state as if the clock had been right. Timestamps recorded
after the jump move back by the same amount as cluster time, keeping their order and spacing. Older
timestamps are unchanged. The jump is located by searching the timestamps for a gap of that size. If
there is no such gap, the clock was wrong from the start and all timestamps move.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, pairwise
from operator import attrgetter, is_not
from typing import Any

import immutables
import msgspec

from cube.model import commands as c
from cube.model.autoscaling import ScaleDecision
from cube.model.cluster import TIME_OFF_MS, ClusterState, Forgotten, Job, JobVersion, Node
from cube.model.cron_runs import CronState, Run, schedule_id
from cube.model.deployment import Deployment
from cube.model.images.repository import PushedImage, Repository
from cube.model.levels import LEVEL_0_7
from cube.model.network.certificates import Challenge, SiteCertificate
from cube.model.outcome import Done, Outcome, stale_term
from cube.model.security.join_tokens import Enrolled, JoinTokenRecord
from cube.model.security.rotation import CaRotation
from cube.model.security.trust import TokenRecord, TrustState
from cube.model.storage.clock_jumps import SETBACKS_MAX, ClockJump, ClockJumps
from cube.model.storage.operations import (
    BackupRecord,
    RepositoryCheck,
    RepositoryClaim,
    SetAsideCopy,
    VolumeData,
    VolumeOperation,
    VolumeSettings,
)
from cube.model.storage.standbys import Failover, Standby, StandbyCopy
from cube.model.storage.state import Storage
from cube.model.storage.stored_values import Stored, StoredVersion
from cube.model.storage.streams import Stream
from cube.model.storage.verifications import RestoreTest, Verification, VerifyResult
from cube.model.storage.volumes import Volume
from cube.model.task import HistoryEntry, NextImage, Task
from cube.model.units import format_duration
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft

# Fields that record when something happened.
STAMPS: dict[type, tuple[str, ...]] = {
    RestoreTest: ("started_at_ms", "opened_at_ms", "ended_at_ms"),
    BackupRecord: ("at_ms", "unchanged_at_ms"),
    CaRotation: ("begun_at_ms",),
    Deployment: ("created_at_ms", "status_at_ms", "clock_at_ms"),
    Enrolled: ("at_ms",),
    Failover: ("at_ms",),
    VerifyResult: ("backup_at_ms",),
    Forgotten: ("at_ms",),
    HistoryEntry: ("at_ms",),
    Job: ("created_at_ms", "modified_at_ms"),
    JobVersion: ("created_at_ms",),
    JoinTokenRecord: ("created_at_ms",),
    NextImage: ("at_ms",),
    Node: ("status_at_ms", "joined_at_ms", "engine_down_at_ms"),
    PushedImage: ("pushed_at_ms",),
    RepositoryCheck: ("at_ms", "passed_at_ms"),
    RepositoryClaim: ("at_ms",),
    Run: ("started_at_ms", "finished_at_ms"),
    SetAsideCopy: ("at_ms",),
    SiteCertificate: ("since_ms",),
    ScaleDecision: ("at_ms",),
    Standby: ("assigned_at_ms",),
    Stored: ("created_at_ms",),
    StoredVersion: ("created_at_ms",),
    Task: ("created_at_ms", "health_at_ms", "started_at_ms", "finished_at_ms", "state_at_ms"),
    TokenRecord: ("created_at_ms", "used_at_ms"),
    Volume: ("created_at_ms",),
    VolumeData: (
        "backup_tried_at_ms",
        "missing_since_ms",
        "contents_at_ms",
        "emptied_at_ms",
        "idle_since_ms",
    ),
    VolumeOperation: ("started_at_ms", "step_at_ms"),
    VolumeSettings: ("resumed_at_ms",),
}
# Fields that hold a deadline in cluster time. A token's `expires_at_ms` is not listed, because it
# moves with the token's creation time.
DUE: dict[type, tuple[str, ...]] = {
    Challenge: ("until_ms",),
    Node: ("drain_deadline_ms", "restarting_until_ms", "dns_until_ms"),
    Run: ("scheduled_at_ms",),
    SiteCertificate: ("retry_at_ms",),
}
# Fields that hold an upper bound on a past time. They are computed, so they may lie inside a jump.
UPPER_BOUNDS: dict[type, tuple[str, ...]] = {
    Failover: ("last_seen_ms", "stopped_by_ms"),
    VolumeOperation: ("last_seen_ms", "stopped_by_ms"),
}
# Fields that promise that a copy has all earlier writes. They always move back, because the search
# for the jump is a guess, and a copy must never look newer than it is.
LOWER_BOUNDS: dict[type, tuple[str, ...]] = {
    ClockJump: ("at_ms",),  # moves together with the copies that it is compared with
    Failover: ("good_until_ms",),
    StandbyCopy: ("at_ms", "changed_at_ms"),
    Stream: ("since_ms", "fault_since_ms"),
}
# Fields whose nested values contain timestamps or deadlines.
PARTS: dict[type, tuple[str, ...]] = {
    RestoreTest: ("result",),
    ClockJumps: ("skip",),
    CronState: ("runs",),
    Job: ("versions", "deployments", "cron", "schedules", "forgotten"),
    JoinTokenRecord: ("awaited",),
    Repository: ("images",),
    Standby: ("copy", "stream"),
    Storage: (
        "data",
        "operations",
        "set_aside",
        "check",
        "claim",
        "standbys",
        "failovers",
        "clock_jumps",
        "verifications",
    ),
    Stored: ("versions",),
    Task: ("history", "next_image"),
    TrustState: ("tokens", "join_tokens", "rotation"),
    Verification: ("running", "decided", "skipped", "chosen"),
    VolumeData: ("backup",),
}
_TIMES = {
    kind: (*STAMPS.get(kind, ()), *DUE.get(kind, ()), *UPPER_BOUNDS.get(kind, ()))
    for kind in {*STAMPS, *DUE}
}
_EXPIRING = (JoinTokenRecord, TokenRecord)


def corrected(state: ClusterState, entry: c.Entry, body: c.CorrectTime) -> ClusterState:
    """Return the state as of the entry's time. Move its timestamps back if they are far ahead."""
    ahead_ms = state.now_ms - entry.at_ms
    if body.term != entry.term or ahead_ms <= TIME_OFF_MS:
        passed = msgspec.structs.replace(state, now_ms=max(state.now_ms, entry.at_ms))
        if body.term != entry.term:
            return passed
        passed = _with_older_copies(passed, body.setback_ms)
        return _resumed(_with_skip(passed, body), -body.ahead_ms)
    state = _with_older_copies(state, body.setback_ms - ahead_ms)
    shift = _TimeShift(ahead_ms, _last_before_jump_ms(state, ahead_ms))
    moved_jobs = shift.map(state.jobs)
    jobs = moved_jobs.mutate()
    for job_id, job in moved_jobs.items():
        for before, after in zip(state.jobs[job_id].crons, job.crons, strict=True):
            is_decided = schedule_id(job_id, before.group) in body.decided
            cron = _schedule(before, after, entry.at_ms, is_decided=is_decided)
            jobs[job_id] = jobs[job_id].with_cron(cron)
    tasks = shift.map(state.tasks)
    ids = state.tasks_by_job.mutate()
    moved = {task.job_id for id_, task in tasks.items() if task is not state.tasks[id_]}
    # Create a new collection of task ids, because other code assumes that a job's tasks are
    # unchanged if the collection is the same object.
    for job_id in moved:
        ids[job_id] = state.tasks_by_job[job_id].copy()
    trust = shift.of(state.trust)
    removed = {node_id: shift.time(at_ms) for node_id, at_ms in trust.removed_nodes.items()}
    return msgspec.structs.replace(
        state,
        now_ms=entry.at_ms,
        rebalance_since_ms=shift.time(state.rebalance_since_ms),
        settings=msgspec.structs.replace(state.settings, volumes=shift.of(state.settings.volumes)),
        trust=msgspec.structs.replace(trust, removed_nodes=removed),
        nodes=shift.map(state.nodes),
        jobs=jobs.finish(),
        tasks=tasks,
        tasks_by_job=ids.finish(),
        volumes=immutables.Map((key, shift.map(inner)) for key, inner in state.volumes.items()),
        storage=shift.of(_with_setback(state, entry.at_ms, max(ahead_ms, body.setback_ms))),
        stored=shift.map(state.stored),
        certificates=shift.map(state.certificates),
        acme_challenges=shift.map(state.acme_challenges),
        repositories=shift.map(state.repositories),
    )


def _with_older_copies(state: ClusterState, by_ms: int) -> ClusterState:
    """Move only the LOWER_BOUNDS back, for the part of a setback that the log's times do not show."""
    if by_ms <= 0:
        return state
    shift = _TimeShift(by_ms, jump_ms=sys.maxsize)
    return msgspec.structs.replace(state, storage=shift.of(state.storage))


def _with_skip(state: ClusterState, body: c.CorrectTime) -> ClusterState:
    """Record a jump forward, so that it does not count towards the age of the standbys' copies."""
    if not body.skipped_to_ms or body.ahead_ms >= 0 or state.level < LEVEL_0_7:
        return state
    skip = ClockJump(body.skipped_to_ms + body.ahead_ms, -body.ahead_ms)
    jumps = msgspec.structs.replace(state.storage.clock_jumps, skip=skip)
    storage = msgspec.structs.replace(state.storage, clock_jumps=jumps)
    return msgspec.structs.replace(state, storage=storage)


def _with_setback(state: ClusterState, to_ms: int, by_ms: int) -> Storage:
    """Record a jump back, which the times in the backup repository do not follow."""
    storage = state.storage
    if not state.settings.volumes.repository or state.level < LEVEL_0_7:
        return storage
    setbacks = (*storage.clock_jumps.setbacks, ClockJump(to_ms + by_ms, by_ms))
    jumps = msgspec.structs.replace(storage.clock_jumps, setbacks=setbacks[-SETBACKS_MAX:])
    return msgspec.structs.replace(storage, clock_jumps=jumps)


def has_deadlines(state: ClusterState) -> bool:
    """Return True if a forward jump in time would cut a drain, restart or deployment short."""
    return any(_deadlines(node) for node in state.nodes.values()) or any(
        job.deployments and job.deployments[-1].is_open for job in state.jobs.values()
    )


def _deadlines(node: Node) -> dict[str, int]:
    """Return the node's active drain and restart deadlines, by field name."""
    return {name: at_ms for name in DUE[Node] if (at_ms := getattr(node, name))}


def _resumed(state: ClusterState, after_ms: int) -> ClusterState:
    """Extend the deadlines of deployments, node drains and node restarts by `after_ms`."""
    if after_ms <= 0:
        return state
    nodes = state.nodes.mutate()
    jobs = state.jobs.mutate()
    for node in state.nodes.values():
        if deadlines := _deadlines(node):
            later = {name: at_ms + after_ms for name, at_ms in deadlines.items()}
            nodes[node.id] = msgspec.structs.replace(node, **later)
    for job in state.jobs.values():
        if job.deployments and job.deployments[-1].is_open:
            *others, newest = job.deployments
            clock_at_ms = min(state.now_ms, newest.clock_at_ms + after_ms)
            newest = msgspec.structs.replace(newest, clock_at_ms=clock_at_ms)
            jobs[job.id] = msgspec.structs.replace(job, deployments=(*others, newest))
    return msgspec.structs.replace(state, nodes=nodes.finish(), jobs=jobs.finish())


def announce_correction(draft: Draft, body: c.CorrectTime) -> Outcome:
    if body.term != draft.term:
        return stale_term(body.term, draft.term)
    if body.ahead_ms > 0:
        announce(draft, "time_corrected", "", f"was {format_duration(body.ahead_ms)} ahead")
    return Done()


def _schedule(before: CronState, after: CronState, now_ms: int, *, is_decided: bool) -> CronState:
    """Return a cron job's state after cluster time has moved back.

    A schedule that was counting from a future time counts from now instead. If `is_decided` is
    True, the future time is kept, so that the job does not run twice for the same scheduled time.
    """
    if not is_decided and before.after_ms > now_ms:
        return msgspec.structs.replace(after, after_ms=now_ms)
    runs = [
        msgspec.structs.replace(moved, scheduled_at_ms=run.scheduled_at_ms)
        if run.scheduled_at_ms == before.after_ms
        else moved
        for run, moved in zip(before.runs, after.runs, strict=True)
    ]
    return msgspec.structs.replace(after, runs=tuple(runs))


def _last_before_jump_ms(state: ClusterState, ahead_ms: int) -> int:
    """Return the timestamp before the newest gap of about `ahead_ms`, or 0 if there is none."""
    stamps = {state.now_ms}
    for part in _parts(state):
        _collect_timestamps(tuple(part), stamps)
    newest_first = sorted((at_ms for at_ms in stamps if at_ms <= state.now_ms), reverse=True)
    gaps = (
        earlier
        for later, earlier in pairwise(newest_first)
        if later - earlier >= ahead_ms - TIME_OFF_MS
    )
    return next(gaps, 0)


class _TimeShift:
    """A helper that shifts back the timestamps recorded after a clock jump, preserving their order."""

    def __init__(self, ahead_ms: int, jump_ms: int) -> None:
        self._ahead_ms = ahead_ms
        self._jump_ms = jump_ms

    def time(self, at_ms: int) -> int:
        if at_ms <= self._jump_ms:
            return at_ms
        return max(self._jump_ms + 1, at_ms - self._ahead_ms)

    def map(self, values: immutables.Map[Any, Any]) -> immutables.Map[Any, Any]:
        changed = values.mutate()
        for key, value in values.items():
            moved = self.of(value)
            if moved is not value:
                changed[key] = moved
        return changed.finish()

    def of(self, value: Any) -> Any:
        """Return the value with its timestamps moved back, or the same object if none changed."""
        kind = type(value)
        if kind is tuple:
            if value and type(value[0]) is HistoryEntry and value[-1].at_ms <= self._jump_ms:
                # Use a fast path for history entries, which are sorted by time and make up most of
                # the state.
                return value
            moved = tuple([self.of(item) for item in value])
            return moved if any(map(is_not, moved, value, strict=True)) else value
        if kind is dict:
            return {key: self.of(item) for key, item in value.items()}
        changes: dict[str, Any] = {}
        for name in _TIMES.get(kind, ()):
            at_ms = getattr(value, name)
            if at_ms is not None and at_ms > self._jump_ms:
                changes[name] = self.time(at_ms)
        for name in LOWER_BOUNDS.get(kind, ()):
            changes[name] = max(0, getattr(value, name) - self._ahead_ms)
        if kind in _EXPIRING and "created_at_ms" in changes and value.expires_at_ms is not None:
            by_ms = value.created_at_ms - changes["created_at_ms"]
            changes["expires_at_ms"] = value.expires_at_ms - by_ms
        for name in PARTS.get(kind, ()):
            part = getattr(value, name)
            moved = self.of(part)
            if moved is not part:
                changes[name] = moved
        return msgspec.structs.replace(value, **changes) if changes else value


def _parts(state: ClusterState) -> Iterator[Iterable[Any]]:
    """Yield the collections that contain timestamps. All values in a collection have the same type."""
    yield (state.trust,)
    yield (state.storage,)
    yield chain.from_iterable(inner.values() for inner in state.volumes.values())
    yield state.nodes.values()
    yield state.jobs.values()
    yield state.tasks.values()
    yield state.stored.values()
    yield state.certificates.values()
    yield state.repositories.values()


def _collect_timestamps(values: Sequence[Any], found: set[int]) -> None:
    """Add the timestamps in `values`, which must all have the same type, to `found`.

    This works one field at a time for speed, because there may be hundreds of thousands of values.
    """
    if not values:
        return
    kind = type(values[0])
    for name in STAMPS.get(kind, ()):
        found.update(map(attrgetter(name), values))
    for name in PARTS.get(kind, ()):
        _collect_timestamps(
            [item for value in values for item in _each(getattr(value, name))], found
        )


def _each(part: Any) -> Iterable[Any]:
    if isinstance(part, dict):
        return part.values()
    if isinstance(part, tuple):
        return part
    return () if part is None else (part,)
