"""Say why a group stays down after the loss of a host, and what would prevent that.

The texts name no other job, because an application's token may read them.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from cube.compose.terms import advice_for
from cube.manager.host_loss import HostLoss
from cube.model.cluster import Job
from cube.model.diagnostics.explain import Obstacle
from cube.model.diagnostics.volume_standbys import postgres_hint, stream_cause
from cube.model.failovers import usable_copy
from cube.model.images.references import split_registry
from cube.model.job import JobType
from cube.model.storage.copies import copied_volumes
from cube.model.storage.volumes import Volume, shared_by, volumes_of
from cube.model.units import format_duration, listed
from cube.model.views.forecast import STAYS_DOWN, GroupForecastView
from cube.model.volume_claims import NAMES_SHOWN_MAX, volume_reference
from cube.model.volume_options import options_of_set
from cube.model.volume_sets import VolumeSet, set_or_alone, standby_limit
from cube.scheduler import filters
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.locality import local_volumes
from cube.scheduler.move_targets import move_obstacles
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
    Obstacle.HELD: _ROOM,
    Obstacle.KEPT: _ROOM,
    Obstacle.PORT: "add a node, or choose another host port in {ports}",
    Obstacle.CONSTRAINT: "label a second node to match (cube node label), or relax {constraints}",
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


def _is_compose(job: Job) -> bool:
    return job.versions[-1].format == "compose"


def _key(job: Job, name: str, key: str) -> str:
    """Return the path of a group's key, in the terms of the file that the job came from."""
    return advice_for(job.spec, job.versions[-1].format)(f"groups.{name}.{key}")


def _set_options(job: Job, volume: str, **options: str) -> str:
    if _is_compose(job):
        pairs = ", ".join(f"{key}: {value}" for key, value in options.items())
        return f"add x-cube: {{{pairs}}} to the volume in the compose file"
    pairs = " and ".join(f'{key} = "{value}"' for key, value in options.items())
    return f"set {pairs} in [volumes.{volume}]"


def already_down(job: Job, name: str) -> GroupForecastView:
    view = Cause("it is already down", f"cube why {job.name}").view(name)
    return msgspec.structs.replace(view, is_down_already=True)


def replica_fix(job: Job, name: str) -> str:
    """Say how a group that comes back could stay up instead, or return "" if it cannot."""
    group = job.spec.groups[name]
    if job.spec.type is not JobType.SERVICE or group.at_most_one or group.partner:
        return ""
    if group.count > 1:
        return "to avoid downtime, spread its tasks over several nodes with cube rebalance"
    return f"to avoid downtime, set {_key(job, name, 'count')} to 2"


def quorum_fix(after: HostLoss) -> str:
    silent = after.surroundings.silent
    names = sorted(one.name for one in after.state.nodes.values() if one.facts.member in silent)
    if names:
        return f"bring {listed(names, NAMES_SHOWN_MAX)} back"
    if len(after.state.nodes) < 3:
        return "run at least three nodes"
    return "make sure that three nodes are voters (cube raft members)"


def without_quorum(after: HostLoss, job: Job, name: str, *, is_interrupted: bool) -> Cause | None:
    """Return why the group is down in a cluster without a leader, or None if it keeps serving."""
    group = job.spec.groups[name]
    leased = [one for one in (group, job.spec.groups.get(group.partner)) if one and one.is_leased]
    if job.cron is not None:
        reason = "no run can start without a quorum"
    elif is_interrupted:
        reason = "tasks cannot be replaced without a quorum"
    elif leased:
        lease = format_duration(min(one.lost_after_ms for one in leased))
        reason = f"its lease expires after {lease} without a quorum"
    elif _waits_for_lost_standby(after, job, name):
        reason = "commits block on the lost standby until quorum is restored"
    else:
        return None
    return Cause(reason, quorum_fix(after))


def _waits_for_lost_standby(after: HostLoss, job: Job, name: str) -> bool:
    state = after.state
    own = (one for one in state.volumes.get(job.id, {}).values() if one.group == name)
    standbys = filter(None, (state.storage.standby_of(one.node_id, one.name) for one in own))
    return any(one.in_sync and one.target == after.lost for one in standbys)


def of_outage(after: HostLoss, job: Job, name: str) -> Cause:
    """Return why a group has no serving task at the end of the simulation."""
    group = job.spec.groups[name]
    if after.is_braked:
        reason = "tasks are not replaced while more than half of the nodes are not responding"
        return Cause(reason, "bring the other nodes back, or remove them with cube node rm")
    if lacked := after.lacking.get((job.id, name)):
        return of_lack(job, name, lacked)
    if cause := of_volumes(after, job, name):
        return cause
    if group.partner and group.partner not in after.serving[job.id]:
        reason = f"it shares the network of {group.partner}, which stays down"
        return Cause(reason, of_outage(after, job, group.partner).fix)
    if job.spec.is_everywhere(group):
        return no_other_node(job, name)
    found = explain_job(after.state, after.now_ms, after.state.jobs[job.id])
    own = [one for one in found if one.group == name]
    nodes = [node for one in own[:1] for node in one.nodes if node.node_id != after.lost]
    codes = Counter(node.reasons[0].code for node in nodes if node.reasons)
    if not codes:
        is_waiting = any(why.code == "depends_on" for one in own for why in one.reasons)
        reason = "it is waiting for a dependency" if is_waiting else "it is not replaced"
        return Cause(reason, f"cube why {job.name}")
    best = min((node for node in nodes if node.reasons), key=lambda node: len(node.reasons))
    is_evicted = any(task.preempted_by for task in after.state.tasks_of_job(job.id))
    reason = (
        "a job with a higher priority takes its place"
        if is_evicted
        else "it does not fit on any other node"
    )
    fix = _fix_for(after, job, name, best.reasons[0].code, best.node)
    return Cause(f"{reason}: {tally(nodes)}", fix)


def _fix_for(after: HostLoss, job: Job, name: str, code: str, node: str) -> str:
    if code in (Obstacle.INELIGIBLE, Obstacle.DRAINING):
        return " and ".join(reopening_commands(after.state.nodes[after.state.node_names[node]]))
    keys = {key.rpartition(".")[2]: _key(job, name, key) for key in _KEYS}
    return _FIXES.get(code, "add a node").format(node=node, **keys)


def no_other_node(job: Job, name: str) -> Cause:
    key = _key(job, name, "placement.constraints")
    has_constraints = bool(job.spec.groups[name].placement.constraints)
    fix = "add a node that can run it" + (f", or relax {key}" if has_constraints else "")
    return Cause("no other node can run it", fix)


def of_lack(job: Job, name: str, lacked: str) -> Cause:
    """Return the cause for an image or a host path that the other nodes do not have."""
    if lacked.startswith("/"):
        fix = f"create it on the other hosts, or use a volume in {_key(job, name, 'mounts')}"
        return Cause(f"the node that would take over does not have {lacked}", fix)
    image = lacked.partition("@")[0]
    fix = f"cube image push {image}, and run the job again"
    if split_registry(image)[0] or job.spec.groups[name].docker.registry_secret:
        fix = f"check that its registry is up, has the image and accepts the login, or {fix}"
    if job.spec.groups[name].docker.pull == "never":
        fix = f"load the image on the other hosts, or remove {_key(job, name, 'docker.pull')}"
    return Cause(f"the node that would take over cannot get the image {image}", fix)


def of_volumes(after: HostLoss, job: Job, name: str) -> Cause | None:
    """Return why a volume of the group stays on the lost node, or None if none does."""
    state, group = after.state, job.spec.groups[name]
    slots = {
        one.slot for one in state.volumes.get(job.id, {}).values() if one.node_id == after.lost
    }
    for slot in sorted(slot for slot in slots if slot < group.count):
        for volume in local_volumes(state, job, name, group, slot):
            if volume.node_id == after.lost:
                # Unchanged files stay only because of other volumes in their set.
                others = set_or_alone(state, after.lost, volume.name).records
                cause = min(
                    (volume, *others),
                    key=lambda one: state.storage.data_of(one.node_id, one.name).is_unchanged,
                )
                return _of_sharing(after, job, name, cause) or _of_volume(after, job, name, cause)
    return None


def _of_sharing(after: HostLoss, job: Job, name: str, volume: Volume) -> Cause | None:
    """Return the cause for a group that stays only because it shares something with the volume's user."""
    groups = job.spec.groups
    group, shared = groups[name], shared_by(groups[name])
    users = [one for one, other in groups.items() if volume.name in volumes_of(other)]
    users = users or ([volume.group] if volume.job == job.name and volume.group in groups else [])
    if not shared or not users or name in users:
        return None
    link = next((one for one in shared if one in shared_by(groups[users[0]])), shared[0])
    partners = [one for one, other in groups.items() if one != name and link in shared_by(other)]
    cause = _of_volume(after, job, users[0], volume)
    reason = f"it shares volume {link} with {listed(partners, NAMES_SHOWN_MAX)}, and {cause.reason}"
    if _is_compose(job) and link in copied_volumes(group):
        return Cause(reason, f"add :ro wherever those files are mounted, or {cause.fix}")
    return Cause(reason, cause.fix)


def _of_volume(after: HostLoss, job: Job, name: str, volume: Volume) -> Cause:
    state, home = after.state, after.state.name_of_node(volume.node_id)
    volume_set, mounts = set_or_alone(state, volume.node_id, volume.name), _key(job, name, "mounts")
    options = options_of_set(state, volume_set)
    if volume_set.names != volume_set.named_volumes:
        reason = f"it needs a host directory on {home}, which cannot have a standby"
        return Cause(reason, f"use named volumes in {mounts}, and give them a standby")
    if volume.target and not options.standby_ms:
        reason = f"its data in {volume.target} is in an anonymous volume on {home}"
        return Cause(reason, f"mount a named volume there in {mounts}, and give it a standby")
    if not options.standby_ms and _is_compose(job) and volume.name.startswith(f"{job.name}."):
        # A project's path has no entry under `volumes` that could ask for a standby.
        fix = f"use a named volume in {mounts}, and give it a standby"
        if any(volume.name in copied_volumes(one) for one in job.spec.groups.values()):
            fix = f"add :ro wherever those files are mounted, or {fix}"
        return Cause(f"volume {volume.name} is only on {home}", fix)
    if not options.standby_ms:
        fix = _set_options(job, volume.name, standby="1m", max_loss="5m")
        if postgres_hint(state, volume.node_id, volume.name):
            fix = _set_options(job, volume.name, standby="postgres")
        return Cause(f"volume {volume.name} is only on {home}", fix)
    return _of_standby(after, job, name, volume, volume_set)


def _of_standby(after: HostLoss, job: Job, name: str, volume: Volume, found: VolumeSet) -> Cause:
    state, subject = after.state, f"volume {volume.name}"
    reference = volume_reference(state, volume.node_id, volume.name)
    silent_ms = after.now_ms - after.died_at_ms
    copy, standby = usable_copy(state, found), state.storage.standby_of(found.node_id, volume.name)
    match failover_outlook(state, found, after.now_ms, silent_ms).blocker:
        case Blocker.NO_MAX_LOSS:
            fix = _set_options(job, volume.name, max_loss="5m")
            return Cause(f"{subject} fails over only with cube volume failover {reference}", fix)
        case Blocker.NO_COPY if standby is None:
            return _of_no_standby(after, job, name, subject, found)
        case Blocker.NO_COPY | Blocker.NOT_IN_SYNC if standby and standby.stream:
            why, fix = stream_cause(after.real, after.real.storage.standby(standby.id) or standby)
            return Cause(f"the standby of {subject} is not in sync: {why}", fix or "cube volume ls")
        case Blocker.NO_COPY:
            return Cause(f"the standby of {subject} has no copy yet", "see cube volume ls")
        case Blocker.TOO_OLD | Blocker.SHUT_DOWN:
            reason = f"the standby of {subject} is more than max_loss behind"
            key = "x-cube.max_loss" if _is_compose(job) else "max_loss"
            return Cause(reason, f"see cube volume ls, or raise {key}")
        case Blocker.UNACKNOWLEDGED:
            reason = f"an earlier failover of {subject} has not been acknowledged"
            return Cause(reason, f"cube volume ack {reference}")
        case Blocker.NO_LEASE:
            reason = f"a task that uses {subject} was started without a lease"
            return Cause(reason, f"cube restart {job.name}")
        case Blocker.TARGET_UNFIT if copy is not None:
            target = state.nodes[copy.node_id]
            code = move_obstacles(state, found, target, after.now_ms)[0].code
            lead = f"{subject} cannot fail over to {target.name}"
            return _of_obstacle(after, job, name, lead, code, target.name)
        case Blocker.IMAGE_DIFFERS if standby is not None:
            return Cause(*describe_other_image(state, standby))
        case _:
            return Cause(f"{subject} does not fail over", f"cube volume history {reference}")


def _of_no_standby(after: HostLoss, job: Job, name: str, subject: str, found: VolumeSet) -> Cause:
    state, lead = after.state, f"{subject} has no standby"
    if limit := standby_limit(state, found):
        key = "x-cube.standby" if _is_compose(job) else "standby"
        return Cause(f"{lead}: {limit}, which is the limit", f'set {key} to "off" for some volumes')
    home = state.nodes[found.node_id].facts.advertise
    obstacles = {
        node.name: move_obstacles(state, found, node, after.now_ms)
        for node in state.nodes.values()
        if node.facts.advertise != home
    }
    if not obstacles:
        return Cause(f"{lead}: there is no other host", "add a node on another host")
    best = min(sorted(obstacles), key=lambda node: len(obstacles[node]))
    if not obstacles[best]:
        return Cause(f"{lead} yet", "if this persists, see cube volume ls")
    return _of_obstacle(after, job, name, lead, obstacles[best][0].code, best)


def _of_obstacle(after: HostLoss, job: Job, name: str, lead: str, code: str, node: str) -> Cause:
    why = filters.describe_obstacle(Obstacle(code), node)
    return Cause(f"{lead}: {why}", _fix_for(after, job, name, code, node))
