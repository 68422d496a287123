"""Describe the nodes that several members of a quorum share, and how to separate the members."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from cube.data.specs.plan import parts_of
from cube.data.specs.quorums import QUORUM_MIN, evident_quorums, members_of
from cube.data.volumes.claims import NAMES_SHOWN_MAX, volume_reference
from cube.data.volumes.sets import set_of
from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.ids import NodeId
from cube.model.storage.volumes import shared_with
from cube.model.units import listed
from cube.model.views.forecast import SharedHostView
from cube.scheduler import peers
from cube.scheduler.locality import local_volumes
from cube.scheduler.move_targets import best_target
from cube.scheduler.work import Member


def shared_hosts(
    state: ClusterState, job: Job, now_ms: int, only: NodeId | None = None
) -> Iterator[tuple[str, SharedHostView]]:
    """Yield each node that peers share, or `only` that one, with the name of one of their groups."""
    parts = parts_of(job.spec)
    for alike in peers.peer_sets(state, job) if len(state.nodes) > 1 else ():
        # The groups that a project's max_loss covers share their host on purpose.
        names = [name for name in alike if name not in parts or parts[name].exemption]
        evident = evident_quorums(job.spec, names)
        for quorum in _sets(names, evident):
            homes = peers.homes_of(state, job, quorum)
            counts = Counter(homes.values())
            size = len(members_of(job.spec, quorum))
            for node_id, count in sorted(counts.items()):
                if count < 2 or only not in (None, node_id) or node_id not in state.nodes:
                    continue
                here = sorted(member for member, at in homes.items() if at == node_id)
                is_majority = size >= QUORUM_MIN and 2 * count >= size
                command = _move(state, job, here, node_id, counts, now_ms)
                if len(quorum) == 1 and not (is_majority or command):
                    continue  # there are simply more replicas than nodes
                reason = (
                    f"{count} of {size} peers share {state.name_of_node(node_id)} "
                    f"({listed(_labels(job, here), NAMES_SHOWN_MAX)})"
                )
                if is_majority and quorum in evident:
                    reason += ", so losing that node would break their quorum"
                elif is_majority:
                    reason += ", which matters only if they form a quorum"
                    is_majority = False
                fix = command or _obstacle(state, job, here, counts, count)
                yield here[0][0], SharedHostView(reason=reason, fix=fix, is_majority=is_majority)


def _sets(names: Sequence[str], evident: list[list[str]]) -> list[list[str]]:
    """Return the evident quorums, and the remaining peers as one more set."""
    rest = [name for name in names if not any(name in quorum for quorum in evident)]
    return [*evident, rest] if rest else evident


def shared_after(state: ClusterState, job: Job, moves: Mapping[Member, str]) -> Iterator[str]:
    """Yield a warning for each node that peers will share once members have moved to these nodes."""
    for names in peers.peer_sets(state, job):
        evident = evident_quorums(job.spec, names)
        for quorum in _sets(names, evident):
            homes = peers.homes_of(state, job, quorum)
            nodes = {one: moves.get(one, state.name_of_node(at)) for one, at in homes.items()}
            size = len(members_of(job.spec, quorum))
            for node in sorted({moves[one] for one in nodes if one in moves}):
                here = _labels(job, sorted(one for one, at in nodes.items() if at == node))
                if len(here) > 1:
                    is_majority = quorum in evident and 2 * len(here) >= size
                    yield (
                        f"{job.name}: {len(here)} of {size} peers will share {node} "
                        f"({listed(here, NAMES_SHOWN_MAX)})"
                        + (", so losing that node would break their quorum" if is_majority else "")
                    )


def _labels(job: Job, members: Sequence[Member]) -> list[str]:
    return [name if job.spec.groups[name].count == 1 else f"{name}.{at}" for name, at in members]


def explain(state: ClusterState, job: Job, now_ms: int) -> Iterator[Explanation]:
    for name, one in shared_hosts(state, job, now_ms):
        kind = ExplanationKind.SHARED_HOST
        yield Explanation(job.name, name, (), kind, one.reason, suggestions=(one.fix,))


def _move(
    state: ClusterState,
    job: Job,
    here: Sequence[Member],
    node_id: NodeId,
    counts: Counter[NodeId],
    now_ms: int,
) -> str:
    """Return a command that moves one of the members to a node with fewer peers, or ""."""
    crowded = {one for one, count in counts.items() if count + 1 >= len(here)}
    for name, slot in reversed(here):
        for volume in local_volumes(state, job, name, job.spec.groups[name], slot)[:1]:
            found = set_of(state, node_id, volume.name)
            if found is None or found.names != found.named_volumes:
                continue
            if sum((job.id, *member) in found.slots for member in here) > 1:
                continue  # they would move together
            if target := best_target(state, found, now_ms, excluded=crowded):
                reference = volume_reference(state, node_id, volume.name)
                return f"cube volume move {reference} {target.name}"
    return ""


def _obstacle(
    state: ClusterState, job: Job, here: Sequence[Member], counts: Counter[NodeId], count: int
) -> str:
    """Say what must change before the members can be separated."""
    groups = [job.spec.groups[name] for name, _ in here]
    linked = Counter(volume for group in groups for volume in shared_with(job.spec, group))
    if common := sorted(volume for volume, users in linked.items() if users > 1):
        return f"do not share volume {common[0]} between services, because it ties them to one node"
    if all(counts[one.id] + 1 >= count for one in state.nodes.values() if one.accepts_tasks):
        is_closed = not all(one.accepts_tasks for one in state.nodes.values())
        first = "make another node available (cube node ls)" if is_closed else "add a node"
        return f"{first}; then run cube why {job.name} to see what to move"
    if any(group.placement.constraints for group in groups):
        return "relax their placement constraints, or make another node match them"
    if any(mount.create for group in groups for mount in group.mounts):
        return (
            "host directories cannot be moved; copy them into named volumes with cube volume import"
        )
    return "make room on another node, or add one"
