"""Explain what a standby offers when its volume's node is gone, for `cube why` and `cube status`."""

from cube.data.explain.aftermath import describe_failover, main_reference, project_of
from cube.data.explain.failures import describe_failure
from cube.data.explain.standbys import (
    WatchedSet,
    describe_copy,
    describe_data,
    describe_fault,
    describe_problem,
    describe_return,
    watched_sets,
)
from cube.data.protection.failovers import is_gone, is_last_copy
from cube.data.volumes.claims import WARNINGS_MAX
from cube.data.volumes.sets import slots_in_use
from cube.model.cluster import ClusterState, Node
from cube.model.storage.operations import OperationStep, VolumeOperation
from cube.model.storage.requests import OperationKind, StartMove
from cube.model.storage.standbys import Standby
from cube.model.units import format_duration, format_time
from cube.scheduler.failovers import LOSSES_MAX, Blocker, failover_outlook
from cube.scheduler.standbys import lasting_obstacles, standby_target

_BLOCKERS = {
    Blocker.IN_PROGRESS: "a failover has already begun",
    Blocker.MANUAL: "{detail}",
    Blocker.NO_COPY: "the standby has no complete copy",
    Blocker.NOT_IN_SYNC: "the standby is not in sync, and may lack acknowledged commits",
    Blocker.NODE_REMOVED: "the node was removed, so its tasks may still be running",
    Blocker.NOT_NEEDED: "no task needs the volume",
    Blocker.NO_LEASE: "{detail} has no lease, and may still be running",
    Blocker.TOO_OFTEN: (
        f"{LOSSES_MAX} failovers have lost writes within an hour; "
        "it waits until {detail}, or for cube volume ack {name}"
    ),
    Blocker.TOO_OLD: "the copy is more than max_loss ({max_loss}) behind",
    Blocker.SHUT_DOWN: "the host was shut down deliberately and has writes that were not copied",
    Blocker.GAVE_UP: "an attempt failed or was cancelled (cube volume history {name})",
    Blocker.TARGET_UNFIT: "the standby's node cannot run the tasks: {detail}",
    Blocker.IMAGE_DIFFERS: "the standby's node would run a different image named {detail}",
    Blocker.NODE_UP: "the node is not down",
    Blocker.RECOVERING: "the recovery is making progress",
    Blocker.RECURRING: "a recent failover did not help, so every copy may have the same fault",
    Blocker.REFUSED: "{detail}",
}


def describe_outlook(
    state: ClusterState, watched: WatchedSet, now_ms: int, *, has_quorum: bool = True
) -> str:
    """Say how good the copy is, and whether Cube will fail over automatically.

    Return "" unless there is a copy, and the set's node is gone or its server has a fault.
    """
    copy = watched.copy
    primary = watched.primary
    fault = describe_fault(state, watched.standby)
    if copy is None or not (watched.is_primary_gone or fault):
        return ""
    holder = state.name_of_node(copy.node_id)
    parts = [f"{holder} has a copy that is {describe_copy(copy)}"]
    if is_gone(state, copy.node_id):
        parts[0] += f", but {holder} is down too"
    if fault:
        parts.insert(0, fault)
    elif not copy.in_sync:
        parts.append(describe_return(state, watched.volume_set.node_id, primary))
    if failure := _last_failure(state, watched):
        parts.append(f"the last failover failed, because {failure}")
    operation = running_failover(state, watched)
    if not has_quorum:
        parts.append("nothing can fail over without a quorum")
    elif operation is None:
        parts.append(_describe_automatic(state, watched, now_ms))
    elif operation.step is OperationStep.COPYING and not copy.in_sync:
        parts.append(f"a failover has begun and is waiting for the tasks on {primary} to stop")
    else:
        parts.append(f"a failover to {holder} is finishing")
    return "; ".join(parts)


def _last_failure(state: ClusterState, watched: WatchedSet) -> str:
    """Return why the last attempt to fail over to the current copy failed, or ""."""
    assert watched.copy is not None
    node_id = watched.volume_set.node_id
    name = watched.volume_set.named_volumes[0]
    for one in reversed(state.storage.operations):
        is_own = one.request.kind is OperationKind.FAILOVER and one.uses(node_id, name)
        if is_own and one.failure is not None and one.step_at_ms >= watched.copy.at_ms:
            return describe_failure(one.failure, one.request.kind, name, one.target_name).why
    return ""


def running_failover(state: ClusterState, watched: WatchedSet) -> VolumeOperation | None:
    return None if watched.standby is None else state.storage.failover_of(watched.standby)


def _describe_automatic(state: ClusterState, watched: WatchedSet, now_ms: int) -> str:
    outlook = failover_outlook(state, watched.volume_set, now_ms)
    if outlook.blocker is None:
        return f"Cube will fail over automatically at about {format_time(outlook.at_ms)}"
    why = _BLOCKERS[outlook.blocker].format(
        detail=outlook.detail,
        max_loss=format_duration(watched.protection.max_loss_ms),
        name=watched.reference(state),
    )
    return f"Cube will not fail over automatically, because {why}"


def failover_hint(state: ClusterState, watched: WatchedSet) -> tuple[str, str]:
    """Return the command to run next and its effect, for a set whose node is gone."""
    assert watched.copy is not None
    reference = watched.reference(state)
    if running_failover(state, watched) is not None:
        return f"cube volume history {reference}", "shows the failover's progress"
    if is_gone(state, watched.copy.node_id):
        holder = state.name_of_node(watched.copy.node_id)
        return (
            f"cube volume history {reference}",
            f"lists backups (no failover while {holder} is down)",
        )
    if watched.in_sync:
        return f"cube volume failover {reference}", "loses no data because the standby is in sync"
    if is_last_copy(state, watched.volume_set.node_id, watched.copy):
        return (
            f"cube volume failover {reference}",
            "loses no data because the host sent a final copy",
        )
    since = format_time(watched.copy.at_ms)
    return f"cube volume failover {reference}", f"loses all writes after {since}"


def standby_problem(state: ClusterState, watched: WatchedSet, now_ms: int) -> str:
    """Return why the standby is behind or cannot take over and what to do, or "" if it is fine."""
    problem = describe_problem(state, watched, now_ms) or _describe_unfit(state, watched, now_ms)
    return "; ".join(filter(None, (_describe_source(state, watched), problem)))


def _describe_source(state: ClusterState, watched: WatchedSet) -> str:
    standby = watched.standby
    primary = watched.primary
    if standby is None or watched.is_primary_gone or is_gone(state, standby.target):
        return ""
    if standby.is_source_full:
        cause = f"the disk of {primary} is full or read-only"
        if any(standby.volume in move.names for move in state.storage.running(StartMove)):
            return f"{cause}, and the data is being moved"
        return (
            f"{cause}, and Cube has not moved the data (it does so at most once a day); make room, "
            f"or run cube volume move {watched.reference(state)} {state.name_of_node(standby.target)}"
        )
    if standby.lacks_watches:
        return (
            f"{primary} cannot watch all of the directories, so each copy scans them and may "
            "freeze the tasks for longer; run sysctl fs.inotify.max_user_watches=2000000 there "
            "(each directory then takes 1 KiB of memory)"
        )
    return ""


def _describe_unfit(state: ClusterState, watched: WatchedSet, now_ms: int) -> str:
    standby = watched.standby
    volume_set = watched.volume_set
    if standby is None or watched.is_primary_gone or not any(slots_in_use(state, volume_set)):
        return ""
    target = state.nodes[standby.target]
    if standby.image_differs:
        why, remedy = describe_other_image(state, standby)
        return f"the volume will not fail over automatically, because {why}; {remedy}"
    if image := standby.missing_image:
        return (
            f"the volume cannot fail over, because {target.name} cannot get the image {image}; "
            f"pull or load it there, or store it in the cluster with cube image push {image}"
        )
    reasons = lasting_obstacles(state, volume_set, target, now_ms)
    # If another node can have the standby, the primary is about to choose it.
    if not reasons or standby_target(state, volume_set, now_ms) is not target:
        return ""
    remedy = " and ".join(reopening_commands(target)) or f"make room on {target.name}"
    return (
        f"the volume cannot fail over to {target.name} ({reasons[0].message}), and no other host "
        f"can hold the standby; {remedy}, or add a node"
    )


def describe_other_image(state: ClusterState, standby: Standby) -> tuple[str, str]:
    """Say that the standby's node has another image than the primary, and what to do about it."""
    primary, target = state.name_of_node(standby.source), state.name_of_node(standby.target)
    return (
        f"the image {standby.missing_image} on {target} differs from the one on {primary}",
        f"run docker rmi {standby.missing_image} on {target}; Cube then copies the image from {primary}",
    )


def reopening_commands(node: Node) -> list[str]:
    """Return the commands that make a drained or cordoned node take new tasks again."""
    needed = {"undrain": node.drain_deadline_ms is not None, "uncordon": not node.eligible}
    return [f"cube node {verb} {node.name}" for verb, is_needed in needed.items() if is_needed]


def _primary_status(state: ClusterState, watched: WatchedSet) -> str:
    node_id = watched.volume_set.node_id
    if node_id not in state.nodes:
        return "has been removed"
    if not watched.is_primary_gone:
        return "is up"
    return "is down" if is_gone(state, node_id) else "cannot reach Docker Engine"


def standby_warnings(state: ClusterState, now_ms: int) -> list[str]:
    """Return a bounded number of warnings about failovers and standbys, most urgent first."""
    waiting = []
    troubled = []
    for one in watched_sets(state, now_ms):
        if not one.is_used:
            continue
        names = one.names
        if outlook := describe_outlook(state, one, now_ms):
            waiting.append((one, outlook))
        elif problem := standby_problem(state, one, now_ms):
            troubled.append(
                f"the standby of {describe_data(state, names)} has a problem: {problem}"
            )
    warnings = [
        f"the node of {describe_data(state, one.volume_set.named_volumes)}, {one.primary}, "
        f"{_primary_status(state, one)}; {outlook}; "
        f"next: {', which '.join(failover_hint(state, one))}"
        for one, outlook in waiting[:WARNINGS_MAX]
    ]
    unseen = [one for one in state.storage.failovers if not one.is_acknowledged]
    for failover in unseen[-WARNINGS_MAX:]:
        reference = project_of(state, failover.names) or main_reference(state, failover)
        warnings.append(
            f"{describe_failover(state, failover)}; to dismiss this: cube volume ack {reference}"
        )
    warnings += troubled[:WARNINGS_MAX]
    if more := len(waiting) + len(unseen) + len(troubled) - len(warnings):
        warnings.append(f"{more} more standbys or failovers need attention; see cube volume ls")
    return warnings
