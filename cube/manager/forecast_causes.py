"""Say why a group stays down after the loss of a host, and what would prevent that.

`of_outage` tries the possible causes in turn. Throughout, `after` is the finished simulation of the
loss, and `group_name` names the group of `job` that is being explained.

The texts name no other job, because an application's token may read them.
"""

import msgspec

from cube.data.explain.standbys import stream_cause
from cube.data.protection.failovers import usable_copy
from cube.data.protection.leases import lost_after_ms
from cube.data.protection.set_plans import protection_of
from cube.data.specs.written_names import is_project_path
from cube.data.volumes.claims import NAMES_SHOWN_MAX, volume_reference
from cube.data.volumes.data_names import data_names
from cube.data.volumes.sets import VolumeSet, set_or_alone, standby_limit, standbys_of
from cube.manager.host_loss import HostLoss, Lack, MissingPath
from cube.model.cluster import Job
from cube.model.diagnostics.explain import Obstacle
from cube.model.images.references import split_registry
from cube.model.job import JobType
from cube.model.storage.volumes import Volume, shared_by, volumes_of
from cube.model.units import format_duration, listed
from cube.model.views.forecast import STAYS_DOWN, GroupForecastView
from cube.scheduler import filters
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.locality import local_volumes
from cube.scheduler.move_targets import move_obstacles
from cube.scheduler.peers import peers_of
from cube.scheduler.why.empty_slots import tally
from cube.scheduler.why.explain import explain_job
from cube.scheduler.why.standbys import describe_other_image, reopening_commands

# The keys of a group that `_FIXES` mentions.
_KEYS = ("placement.constraints", "placement.max_per_node", "ports", "resources")
_ROOM = "add a node, or lower {resources}"
_FIXES: dict[str, str] = {
    Obstacle.CPU: _ROOM,
    Obstacle.MEMORY: _ROOM,
    Obstacle.DISK: _ROOM,
    Obstacle.LOW_DISK: "free disk space on {node} (cube node gc {node})",
    Obstacle.HELD: _ROOM,
    Obstacle.KEPT: _ROOM,
    Obstacle.PORT: "add a node, or choose another host port in {ports}",
    Obstacle.CONSTRAINT: "label a second node to match (cube node label), or relax {constraints}",
    Obstacle.NO_NETWORK: "see why {node} is outside the task network: cube node show {node}",
    Obstacle.PLATFORM: "add a node with the image's architecture, or build the image for {node} too",
    Obstacle.MAX_PER_NODE: "add a node, or raise {max_per_node}",
    Obstacle.DRIVER: "enable or repair the driver on {node} (cube node show {node})",
    Obstacle.NOT_ALLOWED: "allow the required privileges on {node} (cube node show {node})",
    Obstacle.NOT_READY: "bring {node} back, or add a node",
}


class Cause(msgspec.Struct, frozen=True):
    """The reason why a group stays down, and the change that would prevent it."""

    reason: str
    fix: str

    def view(self, group: str) -> GroupForecastView:
        return GroupForecastView(group=group, outcome=STAYS_DOWN, reason=self.reason, fix=self.fix)


def _subject(after: HostLoss, job: Job, volume: str) -> str:
    name = data_names(after.state, job, [volume])
    return name if name.startswith((".", "/")) else f"volume {name}"


def _protection_fix(after: HostLoss, job: Job, group_name: str, volume: Volume) -> str:
    """Say how the volume could fail over automatically, or return "" if it should not or cannot."""
    advice = after.adviser.of(job)
    if group_name in advice.groups:
        return advice.fix
    spelling = job.spelling
    is_named = not (volume.is_anonymous or is_project_path(spelling, volume.name))
    if not is_named or peers_of(after.state, job, group_name):
        return ""
    # The project's max_loss does not cover the group, but a volume's own options do.
    return "set " + spelling.pair(spelling.volume(volume.name, "max_loss"), '"1m"')


def already_down(job: Job, group_name: str) -> GroupForecastView:
    view = Cause("it is already down", f"cube why {job.name}").view(group_name)
    return msgspec.structs.replace(view, is_down_already=True)


def replica_fix(job: Job, group_name: str) -> str:
    """Say how a group that comes back could stay up instead, or return "" if it cannot."""
    group = job.spec.groups[group_name]
    if job.spec.type is not JobType.SERVICE or group.at_most_one or group.partner:
        return ""
    if volumes_of(group):
        return ""
    if group.count > 1:
        return "to avoid downtime, spread its tasks over several nodes with cube rebalance"
    # A second cache, queue or scheduler would be independent of the first, so only sites qualify.
    count = job.spelling.group(group_name, "count")
    return f"if it keeps no state, set {count} to 2 to avoid downtime" if group.ingress else ""


def quorum_fix(after: HostLoss) -> str:
    """Say how the cluster could keep its quorum."""
    silent = after.surroundings.silent
    names = sorted(node.name for node in after.state.nodes.values() if node.facts.member in silent)
    if names:
        return f"bring {listed(names, NAMES_SHOWN_MAX)} back"
    if len(after.state.nodes) < 3:
        return "run at least three nodes"
    return "make sure that three nodes are voters (cube raft members)"


def without_quorum(
    after: HostLoss, job: Job, group_name: str, *, is_interrupted: bool
) -> Cause | None:
    """Return why the group is down in a cluster without a leader, or None if it keeps serving."""
    group = job.spec.groups[group_name]
    partner = job.spec.groups.get(group.partner)
    leases_ms = [spec.lost_after_ms for spec in (group, partner) if spec and spec.is_leased]
    tasks = (task for task in after.serving_tasks(job.id) if task.group == group_name)
    leases_ms += filter(None, (lost_after_ms(after.state, task) for task in tasks))
    if job.cron is not None:
        reason = "no run can start without a quorum"
    elif is_interrupted:
        reason = "tasks cannot be replaced without a quorum"
    elif leases_ms:
        reason = f"its lease expires after {format_duration(min(leases_ms))} without a quorum"
    elif _waits_for_lost_standby(after, job, group_name):
        reason = "commits block on the lost standby until quorum is restored"
    else:
        return None
    return Cause(reason, quorum_fix(after))


def _waits_for_lost_standby(after: HostLoss, job: Job, group_name: str) -> bool:
    for volume in after.state.volumes.get(job.id, {}).values():
        standby = after.state.storage.standby_of(volume.node_id, volume.name)
        if (
            volume.group == group_name
            and standby
            and standby.in_sync
            and standby.target == after.lost
        ):
            return True
    return False


def of_outage(after: HostLoss, job: Job, group_name: str) -> Cause:
    """Return why a group has no serving task at the end of the simulation."""
    group = job.spec.groups[group_name]
    if after.is_braked:
        reason = "tasks are not replaced while more than half of the nodes are not responding"
        return Cause(reason, "bring the other nodes back, or remove them with cube node rm")
    if lack := after.lacking.get((job.id, group_name)):
        return of_lack(job, group_name, lack)
    if cause := of_volumes(after, job, group_name):
        return cause
    if group.partner and group.partner not in after.serving[job.id]:
        reason = f"it shares the network of {group.partner}, which stays down"
        return Cause(reason, of_outage(after, job, group.partner).fix)
    if job.spec.is_everywhere(group):
        return no_other_node(job, group_name)
    return _of_placement(after, job, group_name)


def _of_placement(after: HostLoss, job: Job, group_name: str) -> Cause:
    """Return why the scheduler places no replacement on the remaining nodes."""
    state = after.state
    explanations = [
        explanation
        for explanation in explain_job(state, after.now_ms, state.jobs[job.id])
        if explanation.group == group_name
    ]
    examined = explanations[0].nodes if explanations else ()
    remaining = [node for node in examined if node.node_id != after.lost]
    unfit = [node for node in remaining if node.reasons]
    if not unfit:
        codes = {why.code for explanation in explanations for why in explanation.reasons}
        reason = "it is waiting for a dependency" if "depends_on" in codes else "it is not replaced"
        return Cause(reason, f"cube why {job.name}")
    if any(task.preempted_by for task in state.tasks_of_job(job.id)):
        reason = "a job with a higher priority takes its place"
    else:
        reason = "it does not fit on any other node"
    closest = min(unfit, key=lambda node: len(node.reasons))
    fix = _fix_for(after, job, group_name, closest.reasons[0].code, closest.node)
    return Cause(f"{reason}: {tally(remaining)}", fix)


def _fix_for(after: HostLoss, job: Job, group_name: str, code: str, node: str) -> str:
    """Say how to remove the obstacle `code`, which keeps the group off `node`."""
    if code in (Obstacle.INELIGIBLE, Obstacle.DRAINING):
        return " and ".join(reopening_commands(after.state.nodes[after.state.node_names[node]]))
    keys = {key.rpartition(".")[2]: job.spelling.group(group_name, key) for key in _KEYS}
    return _FIXES.get(code, "add a node").format(node=node, **keys)


def no_other_node(job: Job, group_name: str) -> Cause:
    key = job.spelling.group(group_name, "placement.constraints")
    has_constraints = bool(job.spec.groups[group_name].placement.constraints)
    fix = "add a node that can run it" + (f", or relax {key}" if has_constraints else "")
    return Cause("no other node can run it", fix)


def of_lack(job: Job, group_name: str, lack: Lack) -> Cause:
    """Return the cause for an image or a host path that the other nodes do not have."""
    if isinstance(lack, MissingPath):
        mounts_key = job.spelling.group(group_name, "mounts")
        fix = f"create it on the other hosts, or use a volume in {mounts_key}"
        return Cause(f"the node that would take over does not have {lack.path}", fix)
    docker = job.spec.groups[group_name].docker
    image = lack.image.partition("@")[0]  # without its digest
    fix = f"cube image push {image}, and deploy again"
    if split_registry(image)[0] or docker.registry_secret:
        fix = f"check that its registry is up, has the image and accepts the login, or {fix}"
    if docker.pull == "never":
        pull = job.spelling.group(group_name, "docker.pull")
        fix = f"load the image on the other hosts, or remove {pull}"
    return Cause(f"the node that would take over cannot get the image {image}", fix)


def of_volumes(after: HostLoss, job: Job, group_name: str) -> Cause | None:
    """Return why a volume of the group stays on the lost node, or None if none does."""
    state = after.state
    group = job.spec.groups[group_name]

    def is_unchanged(volume: Volume) -> bool:
        return state.storage.data_of(volume.node_id, volume.name).is_unchanged

    slots = {
        volume.slot
        for volume in state.volumes.get(job.id, {}).values()
        if volume.node_id == after.lost and volume.slot < group.count
    }
    for slot in sorted(slots):
        for volume in local_volumes(state, job, group_name, group, slot):
            if volume.node_id != after.lost:
                continue
            # Unchanged files stay only because of other volumes in their set, so blame those.
            members = (volume, *set_or_alone(state, after.lost, volume.name).records)
            blamed = next((member for member in members if not is_unchanged(member)), volume)
            shared = _of_sharing(after, job, group_name, blamed)
            return shared or _of_volume(after, job, group_name, blamed)
    return None


def _of_sharing(after: HostLoss, job: Job, group_name: str, volume: Volume) -> Cause | None:
    """Return the cause if the group does not use `volume`, but is tied to a group that does.

    Groups are tied to the same node by any other volume that they share.
    """
    groups = job.spec.groups
    shared = shared_by(groups[group_name])
    users = [user for user, spec in groups.items() if volume.name in volumes_of(spec)]
    if not users and volume.job == job.name and volume.group in groups:
        users = [volume.group]
    if not shared or not users or group_name in users:
        return None
    shared_by_user = shared_by(groups[users[0]])
    link = next((candidate for candidate in shared if candidate in shared_by_user), shared[0])
    partners = [
        other for other in groups if other != group_name and link in shared_by(groups[other])
    ]
    if not partners:  # only its own replicas share the volume
        return None
    cause = _of_volume(after, job, users[0], volume)
    sharing = f"it shares {_subject(after, job, link)} with {listed(partners, NAMES_SHOWN_MAX)}"
    return Cause(f"{sharing}, and {cause.reason}", cause.fix)


def _of_volume(after: HostLoss, job: Job, group_name: str, volume: Volume) -> Cause:
    """Return why the volume does not move to another node."""
    state = after.state
    primary = state.name_of_node(volume.node_id)
    volume_set = set_or_alone(state, volume.node_id, volume.name)
    if protection_of(state, volume_set).standbys:
        return _of_standby(after, job, group_name, volume, volume_set)
    if volume_set.names != volume_set.named_volumes:
        reason = f"it needs a host directory on {primary}, which cannot have a standby"
        advice = after.adviser.of(job)
        fix = "copy it into a named volume with cube volume import, and mount that instead"
        return Cause(reason, advice.fix if group_name in advice.groups else fix)
    reason = f"{_subject(after, job, volume.name)} is only on {primary}"
    return Cause(reason, _protection_fix(after, job, group_name, volume))


def _of_standby(
    after: HostLoss, job: Job, group_name: str, volume: Volume, volume_set: VolumeSet
) -> Cause:
    """Return why a volume that asks for a standby does not fail over."""
    state = after.state
    subject = _subject(after, job, volume.name)
    reference = volume_reference(state, volume.node_id, volume.name)
    silent_ms = after.now_ms - after.died_at_ms
    copy = usable_copy(state, volume_set)
    standbys = standbys_of(state, volume_set)
    standby = min(standbys, key=lambda standby: standby.in_sync, default=None)
    match failover_outlook(state, volume_set, after.now_ms, silent_ms).blocker:
        case Blocker.MANUAL:
            fix = _protection_fix(after, job, group_name, volume)
            return Cause(f"{subject} fails over only with cube volume failover {reference}", fix)
        case Blocker.NO_COPY if standby is None:
            return _of_no_standby(after, job, group_name, subject, volume_set)
        case Blocker.NO_COPY | Blocker.NOT_IN_SYNC if standby and standby.stream:
            why, fix = stream_cause(after.real, after.real.storage.standby(standby.id) or standby)
            return Cause(f"the standby of {subject} is not in sync: {why}", fix or "cube volume ls")
        case Blocker.NO_COPY:
            return Cause(f"the standby of {subject} has no copy yet", "see cube volume ls")
        case Blocker.TOO_OLD | Blocker.SHUT_DOWN:
            reason = f"the standby of {subject} is more than max_loss behind"
            key = "x-cube.max_loss" if job.spelling.is_compose else "max_loss"
            return Cause(reason, f"see cube volume ls, or raise {key}")
        case Blocker.TOO_OFTEN:
            reason = f"failovers of {subject} have lost writes too often in the last hour"
            return Cause(reason, f"cube volume ack {reference}")
        case Blocker.NO_LEASE if state.nodes[volume.node_id].has_waived_leases:
            reason = f"{subject} does not fail over while its agent is stopped"
            return Cause(reason, f"start the agent on {state.name_of_node(volume.node_id)}")
        case Blocker.NO_LEASE:
            return Cause(f"a task that uses {subject} has no lease yet", "wait a few seconds")
        case Blocker.TARGET_UNFIT if copy is not None:
            target = state.nodes[copy.node_id]
            code = move_obstacles(state, volume_set, target, after.now_ms)[0].code
            problem = f"{subject} cannot fail over to {target.name}"
            return _of_obstacle(after, job, group_name, problem, code, target.name)
        case Blocker.IMAGE_DIFFERS if standby is not None:
            return Cause(*describe_other_image(state, standby))
        case _:
            return Cause(f"{subject} does not fail over", f"cube volume history {reference}")


def _of_no_standby(
    after: HostLoss, job: Job, group_name: str, subject: str, volume_set: VolumeSet
) -> Cause:
    """Return why no node has been given the standby that the set asks for."""
    state = after.state
    problem = f"{subject} has no standby"
    if limit := standby_limit(state, volume_set, volume_set.names):
        key = job.spelling.path("max_loss")
        return Cause(
            f"{problem}: {limit}, which is the limit", f'set {key} to "off" for some volumes'
        )
    primary = state.nodes[volume_set.node_id].facts.advertise
    obstacles = {
        node.name: move_obstacles(state, volume_set, node, after.now_ms)
        for node in state.nodes.values()
        if node.facts.advertise != primary
    }
    if not obstacles:
        return Cause(f"{problem}: there is no other host", "add a node on another host")
    closest = min(sorted(obstacles), key=lambda node: len(obstacles[node]))
    if not obstacles[closest]:
        return Cause(f"{problem} yet", "if this persists, see cube volume ls")
    return _of_obstacle(after, job, group_name, problem, obstacles[closest][0].code, closest)


def _of_obstacle(
    after: HostLoss, job: Job, group_name: str, problem: str, code: str, node: str
) -> Cause:
    why = filters.describe_obstacle(Obstacle(code), node)
    return Cause(f"{problem}: {why}", _fix_for(after, job, group_name, code, node))
