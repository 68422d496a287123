"""Cluster time returns from the future, or has jumped there: CorrectTime.

Cluster time goes on with the newest stamp, so a clock that was hours ahead would leave it there. Here the
state becomes what it would be had the clock been right: what was stamped since the jump moves back by as
much as time does, in the same order and with the same distances; what is older stays. The jump is where
the state's stamps have a gap of that length. Where they have none the clock was wrong from the beginning,
and everything moves.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, pairwise
from operator import attrgetter, is_not
from typing import Any

import immutables
import msgspec

from cube.model import commands as c
from cube.model.cluster import TIME_OFF_MS, ClusterState, Job, JobVersion, Node
from cube.model.cron_runs import CronState, Run
from cube.model.deployment import Deployment
from cube.model.images.repository import PushedImage, Repository
from cube.model.network.certificates import Challenge, SiteCertificate
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.join_tokens import JoinTokenRecord
from cube.model.security.rotation import CaRotation
from cube.model.security.trust import TokenRecord, TrustState
from cube.model.storage.stored_values import Stored, StoredVersion
from cube.model.storage.volumes import Volume
from cube.model.task import HistoryEntry, Task
from cube.model.units import format_duration
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft

# When something happened.
STAMPS: dict[type, tuple[str, ...]] = {
    CaRotation: ("begun_at_ms",),
    Deployment: ("created_at_ms", "status_at_ms", "clock_at_ms"),
    HistoryEntry: ("at_ms",),
    Job: ("created_at_ms", "modified_at_ms"),
    JobVersion: ("created_at_ms",),
    JoinTokenRecord: ("created_at_ms",),
    Node: ("status_at_ms", "joined_at_ms"),
    PushedImage: ("pushed_at_ms",),
    Run: ("started_at_ms", "finished_at_ms"),
    SiteCertificate: ("since_ms",),
    Stored: ("created_at_ms",),
    StoredVersion: ("created_at_ms",),
    Task: ("created_at_ms", "health_at_ms", "started_at_ms", "finished_at_ms", "state_at_ms"),
    TokenRecord: ("created_at_ms",),
    Volume: ("created_at_ms",),
}
# When something is to happen, by cluster time. What a token's `expires_at_ms` says goes with its creation.
DUE: dict[type, tuple[str, ...]] = {
    Challenge: ("until_ms",),
    Node: ("drain_deadline_ms", "restarting_until_ms"),
    Run: ("scheduled_at_ms",),
    SiteCertificate: ("retry_at_ms",),
}
# Which fields have such values in them.
PARTS: dict[type, tuple[str, ...]] = {
    CronState: ("runs",),
    Job: ("versions", "deployments", "cron"),
    Repository: ("images",),
    Stored: ("versions",),
    Task: ("history",),
    TrustState: ("tokens", "join_tokens", "rotation"),
}
_TIMES = {kind: (*STAMPS.get(kind, ()), *DUE.get(kind, ())) for kind in {*STAMPS, *DUE}}
_EXPIRING = (JoinTokenRecord, TokenRecord)


def corrected(state: ClusterState, entry: c.Entry, body: c.CorrectTime) -> ClusterState:
    """The state at the entry's time, also where that is behind it by more than a little."""
    ahead_ms = state.now_ms - entry.at_ms
    if body.term != entry.term or ahead_ms <= TIME_OFF_MS:
        passed = msgspec.structs.replace(state, now_ms=max(state.now_ms, entry.at_ms))
        return passed if body.term != entry.term else _resumed(passed, -body.ahead_ms)
    back = _Back(state, ahead_ms)
    moved_jobs = back.map(state.jobs)
    jobs = moved_jobs.mutate()
    for job_id, job in moved_jobs.items():
        before = state.jobs[job_id].cron
        if job.cron is not None and before is not None:
            cron = _schedule(before, job.cron, entry.at_ms, is_decided=job_id in body.decided)
            jobs[job_id] = msgspec.structs.replace(job, cron=cron)
    tasks, ids = back.map(state.tasks), state.tasks_by_job.mutate()
    moved = {task.job_id for id_, task in tasks.items() if task is not state.tasks[id_]}
    for job_id in moved:  # who has the same ids as before takes it that the tasks are the same, too
        ids[job_id] = state.tasks_by_job[job_id].again()
    trust = back.of(state.trust)
    removed = {node_id: back.time(at_ms) for node_id, at_ms in trust.removed_nodes.items()}
    return msgspec.structs.replace(
        state,
        now_ms=entry.at_ms,
        rebalance_since_ms=back.time(state.rebalance_since_ms),
        trust=msgspec.structs.replace(trust, removed_nodes=removed),
        nodes=back.map(state.nodes),
        jobs=jobs.finish(),
        tasks=tasks,
        tasks_by_job=ids.finish(),
        volumes=immutables.Map((key, back.map(inner)) for key, inner in state.volumes.items()),
        stored=back.map(state.stored),
        certificates=back.map(state.certificates),
        acme_challenges=back.map(state.acme_challenges),
        repositories=back.map(state.repositories),
    )


def has_deadlines(state: ClusterState) -> bool:
    """A jump forward would end something before its time."""
    return any(_deadlines(node) for node in state.nodes.values()) or any(
        job.deployments and job.deployments[-1].is_open for job in state.jobs.values()
    )


def _deadlines(node: Node) -> dict[str, int]:
    """Of its drain and its restart, as far as they are under way."""
    return {name: at_ms for name in DUE[Node] if (at_ms := getattr(node, name))}


def _resumed(state: ClusterState, after_ms: int) -> ClusterState:
    """Rollouts, drains and restarts have as much time left as before."""
    if after_ms <= 0:
        return state
    nodes, jobs = state.nodes.mutate(), state.jobs.mutate()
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
        return Rejected(RejectReason.STALE_TERM, f"made in term {body.term}, not {draft.term}")
    if body.ahead_ms > 0:
        announce(draft, "time_corrected", "", f"was {format_duration(body.ahead_ms)} ahead")
    return Done()


def _schedule(before: CronState, after: CronState, now_ms: int, *, is_decided: bool) -> CronState:
    """A schedule counts from now where it had counted from a later time, unless that is decided: what is
    due once more then gets no second run."""
    if not is_decided and before.after_ms > now_ms:
        return msgspec.structs.replace(after, after_ms=now_ms)
    runs = [
        msgspec.structs.replace(moved, scheduled_at_ms=run.scheduled_at_ms)
        if run.scheduled_at_ms == before.after_ms
        else moved
        for run, moved in zip(before.runs, after.runs, strict=True)
    ]
    return msgspec.structs.replace(after, runs=tuple(runs))


class _Back:
    """Times later than the jump, moved back. Their order stays."""

    def __init__(self, state: ClusterState, ahead_ms: int) -> None:
        self._ahead_ms = ahead_ms
        stamps = {state.now_ms}
        for part in _parts(state):
            _note_stamps(tuple(part), stamps)
        newest_first = sorted((at_ms for at_ms in stamps if at_ms <= state.now_ms), reverse=True)
        gaps = (
            earlier
            for later, earlier in pairwise(newest_first)
            if later - earlier >= ahead_ms - TIME_OFF_MS
        )
        self._jump_ms = next(gaps, 0)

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
        """The very same where nothing in it is later than the jump."""
        kind = type(value)
        if kind is tuple:
            if value and type(value[0]) is HistoryEntry and value[-1].at_ms <= self._jump_ms:
                return value  # they are in order, and most of what a state has
            moved = tuple([self.of(one) for one in value])
            return moved if any(map(is_not, moved, value)) else value
        if kind is dict:
            return {key: self.of(one) for key, one in value.items()}
        changes: dict[str, Any] = {}
        for name in _TIMES.get(kind, ()):
            at_ms = getattr(value, name)
            if at_ms is not None and at_ms > self._jump_ms:
                changes[name] = self.time(at_ms)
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
    """All that has stamps; what comes together is of one type."""
    yield (state.trust,)
    yield chain.from_iterable(inner.values() for inner in state.volumes.values())
    yield state.nodes.values()
    yield state.jobs.values()
    yield state.tasks.values()
    yield state.stored.values()
    yield state.certificates.values()
    yield state.repositories.values()


def _note_stamps(values: Sequence[Any], found: set[int]) -> None:
    """`values` are of one type: a column at a time, since there may be hundreds of thousands."""
    if not values:
        return
    kind = type(values[0])
    for name in STAMPS.get(kind, ()):
        found.update(map(attrgetter(name), values))
    for name in PARTS.get(kind, ()):
        _note_stamps([one for value in values for one in _each(getattr(value, name))], found)


def _each(part: Any) -> Iterable[Any]:
    if isinstance(part, dict):
        return part.values()
    if isinstance(part, tuple):
        return part
    return () if part is None else (part,)
