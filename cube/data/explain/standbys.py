"""Judge the standbys of volumes, and describe standbys and failovers for users.

The command line, the dashboard and notifications all show these texts, so that their times agree.
"""

import enum
import math

import msgspec
from msgspec.structs import replace

from cube.data.explain.failures import describe_round_failure, volumes_named
from cube.data.protection.failovers import (
    copy_age_ms,
    is_gone,
    is_out_of_reach,
    is_stranded,
    unsaved_ms,
    usable_copy,
)
from cube.data.protection.freeze_budget import BUDGET_PERCENT, NOTICEABLE_PAUSE_MS, forced_age_ms
from cube.data.protection.set_plans import (
    FAILOVER_NODES_MIN,
    has_spare_node,
    is_single_host,
    protection_of,
)
from cube.data.protection.standby_tasks import database_task
from cube.data.specs.plan import database_of
from cube.data.specs.project_files import main_volume
from cube.data.volumes.claims import node_name, records_named, volume_reference
from cube.data.volumes.data_names import data_label
from cube.data.volumes.sets import (
    VolumeSet,
    jobs_of_set,
    set_of,
    set_or_alone,
    sets_on,
    standby_limit,
)
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.job import FailoverMode
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import FailureCode, SetAsideCopy, VolumeFailure
from cube.model.storage.protected_sets import ProtectedSet
from cube.model.storage.standbys import BusyFile, Failover, Standby, StandbyCopy
from cube.model.storage.streams import STREAM_REPLACE_AFTER_MS, ServerFault, Stream
from cube.model.units import format_duration, format_size, format_time

SEED_GRACE_MS = 600_000  # a database whose new standby is not in sync by then has a problem
_USE_CLONES = "keep Docker's volumes on XFS or btrfs"
_LARGE_VOLUMES = "docs/reference/volumes.md#large-volumes"
_FAULTS = {
    ServerFault.DOWN: "has stopped or cannot start",
    ServerFault.RECOVERING: "is recovering from a crash",
    ServerFault.PAUSED: "is paused",
    ServerFault.HUNG: "cannot commit, because its disk does not respond",
    ServerFault.NO_SPACE: "cannot write, because its disk is full",
    ServerFault.UNWRITABLE: "cannot commit, because its disk is read-only or failing",
    ServerFault.DAMAGED: "has missing or unreadable files in its data directory",
}


class StandbyStatus(enum.StrEnum):
    OK = "ok"
    STARTING = "starting"  # the first copy is being made
    NO_NODE = "no_node"
    NO_COPY = "no_copy"  # the first copy is overdue
    FAILING = "failing"
    LATE = "late"  # it is older than max_loss, or out of sync


class WatchedSet(msgspec.Struct, frozen=True, kw_only=True):
    """The volumes `names` of a set, which share a standby or should. `primary` names their node."""

    volume_set: VolumeSet
    names: tuple[str, ...]
    protection: ProtectedSet
    standby: Standby | None
    copy: StandbyCopy | None  # None unless it has all of these volumes
    status: StandbyStatus
    primary: str
    is_primary_gone: bool  # see is_stranded
    is_used: bool  # False once its jobs have been removed
    forced_age_ms: int  # see cube.data.protection.freeze_budget

    @property
    def is_troubled(self) -> bool:
        return self.status not in (StandbyStatus.OK, StandbyStatus.STARTING)

    @property
    def is_streamed(self) -> bool:
        return set(self.names) <= set(self.protection.streamed)

    @property
    def stream(self) -> Stream | None:
        return None if self.standby is None else self.standby.stream

    @property
    def in_sync(self) -> bool:
        return self.copy is not None and self.copy.in_sync

    @property
    def is_unprotected(self) -> bool:
        """Return True if the set is a database whose commits should reach a standby, but may not."""
        return self.is_streamed and self.is_used and not self.in_sync

    def awaits_budget(self, now_ms: int) -> bool:
        """Return True if the standby is late only because the freeze budget delays its rounds."""
        if self.copy is None or self.is_primary_gone or self.status is not StandbyStatus.LATE:
            return False
        return max(0, now_ms - self.copy.at_ms) < 2 * self.forced_age_ms

    def reference(self, state: ClusterState) -> str:
        """Return the argument that names this set in a command."""
        name = main_volume(self.names)
        return volume_reference(state, self.volume_set.node_id, name)


def watched_sets(state: ClusterState, now_ms: int) -> list[WatchedSet]:
    """Return the volume sets that have a standby or should have one, sorted by node id and name."""
    nodes = {protected.primary for protected in state.storage.protected}
    nodes |= {standby.source for standby in state.storage.standbys}
    sets = (found for node_id in sorted(nodes) for found in sets_on(state, node_id))
    return [watched for found in sets for watched in watched_members(state, found, now_ms)]


def watched_members(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> list[WatchedSet]:
    """Return the status of each standby of the set, or of the whole set if it may fail over now."""
    members = protection_of(state, volume_set).standbys
    if len(members) < 2 or is_out_of_reach(state, volume_set.node_id, volume_set.names):
        members = [volume_set.names]
    return list(filter(None, (watched_set(state, volume_set, now_ms, names) for names in members)))


def watched_set(
    state: ClusterState, volume_set: VolumeSet, now_ms: int, only: tuple[str, ...] = ()
) -> WatchedSet | None:
    """Return the status of the set's standby, or None if it has none and needs none.

    `only` selects some of its volumes.
    """
    if not volume_set.named_volumes:
        return None
    selected = replace(volume_set, names=only or volume_set.names)
    node_id = volume_set.node_id
    standby = state.storage.standby_of_any(node_id, selected.names)
    protection = protection_of(state, volume_set)
    is_used = not all(job.deleted for job in jobs_of_set(state, volume_set))
    is_needed = bool(protection.standbys) and is_used and node_id in state.nodes
    if standby is None and (not is_needed or is_single_host(state)):
        return None
    copy = usable_copy(state, selected)
    return WatchedSet(
        copy=copy,
        volume_set=volume_set,
        names=selected.named_volumes,
        protection=protection,
        standby=standby,
        status=_status(state, volume_set, standby, copy, protection, now_ms, is_used=is_used),
        primary=node_name(state, node_id, volume_set.named_volumes[0]),
        is_primary_gone=is_stranded(state, volume_set),
        is_used=is_used,
        forced_age_ms=0 if standby is None else forced_age_ms(state, volume_set, standby),
    )


def _status(
    state: ClusterState,
    volume_set: VolumeSet,
    standby: Standby | None,
    copy: StandbyCopy | None,
    protection: ProtectedSet,
    now_ms: int,
    *,
    is_used: bool,
) -> StandbyStatus:
    if standby is None:
        return StandbyStatus.NO_NODE
    if is_gone(state, standby.target):
        return StandbyStatus.FAILING
    # No rounds are run if the standby is about to end, or is kept after its job or primary has gone.
    is_paused = not (protection.standbys and is_used)
    if standby.failure and not (is_paused and standby.failure.code is FailureCode.JOB_CHANGED):
        return StandbyStatus.FAILING
    if is_paused:
        return StandbyStatus.OK
    if standby.stream is not None:
        return _stream_status(state, standby, standby.stream, now_ms)
    late_ms = protection.max_loss_ms
    if copy is None:
        is_overdue = now_ms - standby.assigned_at_ms > late_ms or standby.was_deleted
        return StandbyStatus.NO_COPY if is_overdue else StandbyStatus.STARTING
    if forced_age_ms(state, volume_set, standby):
        return StandbyStatus.LATE
    is_late = copy_age_ms(state, copy, now_ms) > late_ms
    return StandbyStatus.LATE if is_late else StandbyStatus.OK


def _stream_status(
    state: ClusterState, standby: Standby, stream: Stream, now_ms: int
) -> StandbyStatus:
    if stream.refusal is not None or (stream.fault and not standby.in_sync):
        return StandbyStatus.FAILING
    if standby.in_sync:
        return StandbyStatus.OK
    is_new = stream.since_ms <= standby.assigned_at_ms  # it has never been in sync
    if is_new and now_ms - stream.since_ms <= SEED_GRACE_MS and not _target_trouble(state, standby):
        return StandbyStatus.STARTING
    return StandbyStatus.LATE if standby.has_own_copy else StandbyStatus.NO_COPY


def _target_trouble(state: ClusterState, standby: Standby) -> str:
    """Say why the standby's node cannot run a streaming standby, or return ""."""
    name = state.name_of_node(standby.target)
    if absent := absent_part(state, standby.target, name):
        return f"{absent} is down"
    if state.nodes[standby.target].status is not NodeStatus.READY:
        return f"{name} is not responding"
    return "" if state.nodes[standby.target].drain_deadline_ms is None else f"{name} is drained"


def describe_fault(state: ClusterState, standby: Standby | None) -> str:
    """Say what is wrong with the server that the standby follows, or return ""."""
    if standby is None or standby.fault is None or is_gone(state, standby.source):
        return ""
    return f"PostgreSQL on {state.name_of_node(standby.source)} {_FAULTS[standby.fault]}"


def stream_cause(state: ClusterState, standby: Standby) -> tuple[str, str]:
    """Return why a streaming standby is not in sync, and what to do about it, if anything."""
    stream = standby.stream
    name = standby.volume
    target = state.name_of_node(standby.target)
    assert stream is not None
    if fault := describe_fault(state, standby):
        return fault, ""
    if stream.refusal is not None:
        return describe_round_failure(stream.refusal, name, target)
    if trouble := _target_trouble(state, standby):
        wait = format_duration(STREAM_REPLACE_AFTER_MS)
        return trouble, f"after {wait}, Cube chooses another host if one can run the database"
    if standby.failure is not None:
        return describe_round_failure(standby.failure, name, target)
    if database_task(state, standby.source, name) is None:
        return "the database is not running", ""
    if stream.database is None:
        return "waiting for PostgreSQL to accept connections", ""
    hint = f"if this persists, check the disks and the link to {target}"
    if standby.has_own_copy:
        return f"{target} is catching up", hint
    return f"seeding {target}, {stream.percent}% done", hint


def describe_unsuitable(state: ClusterState, volume_set: VolumeSet) -> str:
    """Say why a project's database is copied in rounds instead of streamed, or return ""."""
    for job in jobs_of_set(state, volume_set):
        for group, found in sorted(job.databases.items()):
            if found.refusal and found.volume in volume_set.names:
                why, hint = describe_round_failure(found.refusal, found.volume, "")
                return (
                    f"PostgreSQL in {group} may lose commits like the project's other data, because "
                    f"{why}; {hint}, and then run: cube restart {job.name}/{group}"
                )
    return ""


def describe_manual(state: ClusterState, volume_set: VolumeSet) -> str:
    """Say why a set fails over only on request."""
    if any(job.spec.failover is FailoverMode.MANUAL for job in jobs_of_set(state, volume_set)):
        return "failover is set to manual"
    if not has_spare_node(state.nodes):
        return f"the cluster has fewer than {FAILOVER_NODES_MIN} nodes"
    return "a job that uses the data has no max_loss"


def describe_exposure(state: ClusterState, watched: WatchedSet) -> str:
    """Say since when and why a database is unprotected, or return "" if it has no such standby."""
    if watched.standby is None or watched.stream is None or not watched.is_unprotected:
        return ""
    since = format_time(watched.stream.since_ms)
    return f"unprotected since {since}: {stream_cause(state, watched.standby)[0]}"


def freeze_hint(state: ClusterState, node_id: NodeId, name: str, failure: VolumeFailure) -> str:
    """Suggest `max_loss` if a freeze took too long, and a stream would avoid it. Else return ""."""
    volume_set = set_or_alone(state, node_id, name)
    if failure.code is not FailureCode.FREEZE_TOO_LONG or len(volume_set.names) > 1:
        return ""
    for job in jobs_of_set(state, volume_set):
        is_database = any(database_of(job, group) == name for group in job.spec.groups)
        if is_database and not job.spec.has_max_loss:
            line = job.spelling.pair(job.spelling.path("max_loss"), '"1m"')
            return f"set {line}, so that PostgreSQL is copied without a freeze"
    return ""


def describe_data(state: ClusterState, volumes: tuple[str, ...]) -> str:
    return data_label(state, volumes) or volumes_named(volumes)


def describe_copy(copy: StandbyCopy) -> str:
    """Say how good a copy is, in words that follow "is"."""
    return "in sync" if copy.in_sync else f"current as of {format_time(copy.at_ms)}"


def absent_part(state: ClusterState, node_id: NodeId, name: str) -> str:
    """Return the node's name if it is gone, `Docker on NAME` if only its engine is, or else ""."""
    if is_gone(state, node_id):
        return name
    return f"Docker on {name}" if state.nodes[node_id].engine_down_at_ms else ""


def describe_return(state: ClusterState, node_id: NodeId, name: str) -> str:
    """Say whether an absent primary is worth waiting for."""
    node = state.nodes.get(node_id)
    if node is None:
        return f"{name} was removed from the cluster, so do not wait for it"
    if node.is_left_behind:
        return f"{name} belongs to the old cluster, so remove it with cube node rm {name}"
    return f"if {absent_part(state, node_id, name) or name} comes back first, nothing is lost"


def describe_problem(state: ClusterState, watched: WatchedSet, now_ms: int) -> str:
    """Return why the standby is not up to date and what to do, or "" if nothing is wrong."""
    standby = watched.standby
    copy = watched.copy
    protection = watched.protection
    if not watched.is_troubled:
        return ""
    if absent := absent_part(state, watched.volume_set.node_id, watched.primary):
        lost = describe_lost_copy(state, standby)
        return f"{absent} is down, so no copy can be made" + (lost and f"; {lost}")
    if standby is None and (limit := standby_limit(state, watched.volume_set, watched.names)):
        return (
            f'{limit}, which is the limit; set max_loss to "off" for some volumes '
            "(under x-cube in a compose file)"
        )
    if standby is None:
        return (
            f"its tasks can run only on {watched.primary}'s host; add a node, free up resources "
            'on another node, or set max_loss to "off" for the volume (under x-cube in a compose file)'
        )
    if watched.awaits_budget(now_ms):
        return describe_long_freezes(watched)
    if standby.stream is not None:
        cause, hint = stream_cause(state, standby)
        return "; ".join(filter(None, (describe_exposure(state, watched) or cause, hint)))
    target = state.name_of_node(standby.target)
    name = standby.volume
    if absent := absent_part(state, standby.target, target):
        cause = f"{absent} is down"
        hint = f"see cube node show {target}"
    elif standby.failure is not None:
        is_at_source = standby.failure.code is FailureCode.SOURCE_NO_SPACE
        node = watched.primary if is_at_source else target
        cause, hint = describe_round_failure(standby.failure, name, node)
        if copy is not None and lacks_data(standby):
            return f"{cause}; {describe_rescue(state, standby.source, name)}"
    elif state.nodes[standby.target].status is not NodeStatus.READY:
        cause = f"{target} is not responding"
        hint = f"see cube node show {target}"
    elif file := standby.arriving:
        percent = 100 * file.done_bytes // max(1, file.size_bytes)
        cause = (
            f"{target} is receiving {file.path} ({format_size(file.size_bytes)}), {percent}% done"
        )
        hint = "Cube catches up when that file has arrived"
    else:
        cause = f"{target} did not finish updating the copy in time"
        hint = (
            f"if this persists, check the disks and the link to {target}, or raise max_loss "
            "(under x-cube in a compose file)"
        )
    if copy is None:
        lack = "its copy was deleted" if standby.was_deleted else "there is no copy yet"
        return f"{cause}; {lack}; {hint}"
    last = f"its copy is current as of {format_time(copy.at_ms)}"
    if protection.is_automatic and protection.max_loss_ms < copy_age_ms(state, copy, now_ms):
        limit = format_duration(protection.max_loss_ms)
        if unsaved := unsaved_ms(state, copy.names):
            limit += f", of which a server may need {format_duration(unsaved)} to save"
        last += f", which is too old for an automatic failover (max_loss is {limit})"
    return f"{cause}; {last}; {hint}"


def describe_long_freezes(watched: WatchedSet) -> str:
    """Say why the set's rounds cannot keep its `max_loss`, and which value they could keep."""
    assert watched.standby is not None
    freezes = watched.standby.freezes
    busy = freezes.busy_file
    longest_ms = busy.pause_ms if busy else max(freezes.recent_ms)
    age_ms = math.ceil(watched.forced_age_ms / 1000) * 1000
    minutes = math.ceil(
        max(1.5 * age_ms, longest_ms * 100 / BUDGET_PERCENT + freezes.lag_ms) / 60_000
    )
    pause = f"each copy freezes the tasks for up to {format_duration(longest_ms)}"
    shorter = "shorten the freezes"
    if busy:
        pause, shorter = _describe_pause(busy), _USE_CLONES
    return (
        f"{pause}, and Cube freezes them for at most {BUDGET_PERCENT}% of the time, so the standby "
        f"gets {format_duration(age_ms)} old, which is too old for an automatic failover; raise "
        f"max_loss from {format_duration(watched.protection.max_loss_ms)} to {minutes}m and deploy "
        f"again, or {shorter} ({_LARGE_VOLUMES})"
    )


def describe_pauses(standby: Standby | None) -> str:
    """Say which file causes pauses that visitors would notice and what to do, or return ""."""
    busy = None if standby is None else standby.freezes.busy_file
    if busy is None or busy.pause_ms < NOTICEABLE_PAUSE_MS:
        return ""
    return (
        f"{_describe_pause(busy)}; raise max_loss to make that rarer, or {_USE_CLONES} "
        f"({_LARGE_VOLUMES})"
    )


def _describe_pause(busy: BusyFile) -> str:
    return (
        f"while {busy.path} ({format_size(busy.size_bytes)}) is being written, each copy freezes "
        f"the tasks for about {busy.pause_ms / 1000:.1f}s"
    )


def lacks_data(standby: Standby | None) -> bool:
    """Return True if the standby's last round found a volume missing or empty on its primary."""
    failure = None if standby is None else standby.failure
    return failure is not None and failure.code is FailureCode.NO_DATA


def describe_rescue(state: ClusterState, node_id: NodeId, name: str) -> str:
    """Say how to use the standby of a volume whose node is up but has lost the data.

    Return "" if there is no good copy, or if the node is gone and a plain failover works.
    """
    volume_set = set_of(state, node_id, name)
    copy = None if volume_set is None else usable_copy(state, volume_set)
    if copy is None or is_gone(state, node_id):
        return ""
    return (
        f"{state.name_of_node(copy.node_id)} has a copy that is {describe_copy(copy)}; "
        f"to use it, run cube volume failover {volume_reference(state, node_id, name)}"
    )


def describe_lost_copy(state: ClusterState, standby: Standby | None) -> str:
    """Say that the standby's copy was deleted or does not start, or return ""."""
    if standby is not None and standby.failure is not None and standby.does_not_start:
        target = state.name_of_node(standby.target)
        return describe_round_failure(standby.failure, standby.volume, target)[0]
    return "the standby's copy was deleted" if standby and standby.was_deleted else ""


def failovers_of(state: ClusterState, node_id: NodeId, name: str) -> list[Failover]:
    """Return the failovers of the volume that is now on this node, oldest first."""
    volume = name, state.storage.data_of(node_id, name).series
    failovers = state.storage.failovers
    return [one for one in failovers if volume in zip(one.names, one.series, strict=False)]


def remaining_names(failover: Failover) -> list[str]:
    """Return the failover's volumes that have not been deleted since."""
    volumes = zip(failover.names, failover.series, strict=False)
    deleted = {name for name, series in volumes if not series}
    return [name for name in failover.names if name not in deleted]


def was_lossless(state: ClusterState, copy: SetAsideCopy) -> bool:
    """Return True if a failover that lost no commit has set the copy aside."""
    failovers = (one for one in state.storage.failovers if copy.name in one.in_sync)
    return any((one.source, one.at_ms) == (copy.node_id, copy.at_ms) for one in failovers)


def present_primary(state: ClusterState, failover: Failover, name: str) -> NodeId:
    """Return the node that now has the failover's volume, or its target if the volume is gone."""
    series = dict(zip(failover.names, failover.series, strict=False)).get(name)
    nodes = {record.node_id for record in records_named(state, name)}
    primaries = (one for one in nodes if state.storage.data_of(one, name).series == series)
    return min(primaries, default=failover.target)
