"""Sum up in one line whether a project's data survives the loss of a host, and what to change.

A project counts as protected only if its volumes have failed over in the forecast's simulations.
The texts name no other job, because an application's token may read them.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from cube.data.deploys.replica_volumes import with_sharing
from cube.data.explain.standbys import describe_long_freezes, describe_pauses, watched_members
from cube.data.protection.failovers import is_gone, usable_copy
from cube.data.protection.set_plans import has_spare_node, is_single_host, protection_of
from cube.data.recovery.repository_place import is_repository_inside
from cube.data.recovery.standby_backups import backup_interval_ms
from cube.data.specs.memory_stores import (
    cache_groups,
    describe_cache,
    describe_unsaved,
    unsaved_groups,
)
from cube.data.specs.plan import parts_of
from cube.data.volumes.claims import NAMES_SHOWN_MAX
from cube.data.volumes.data_names import data_names
from cube.data.volumes.sets import VolumeSet, data_sets, standbys_of
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.manager import backup_costs
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.diagnostics.forecast import Surroundings
from cube.model.errors import BadConfig
from cube.model.ids import JobId, NodeId
from cube.model.job import FailoverMode, JobSpec, JobType
from cube.model.own_proxies import naming_edit, unnamed_proxy
from cube.model.storage.volumes import volumes_of
from cube.model.units import exact_duration, listed
from cube.model.views.forecast import STAYS_DOWN, JobForecastView, ProjectView
from cube.scheduler import gathering, project_plans
from cube.scheduler.weakenings import lasting_gap

ADVISED_LOSS_MS = 60_000


class Advice(msgspec.Struct, frozen=True):
    """Advice on how to protect a project, and the groups that would then be protected.

    `fix` is empty if the file needs no edit.
    """

    fix: str = ""
    groups: frozenset[str] = frozenset()


class Adviser:
    """A cache of each job's advice, which all simulations of one forecast share."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._known: dict[JobId, Advice] = {}

    def of(self, job: Job) -> Advice:
        if job.id not in self._known:
            self._known[job.id] = _advice(self._state, job)
        return self._known[job.id]


def _advice(state: ClusterState, job: Job) -> Advice:
    if job.spec.type is not JobType.SERVICE:
        return Advice()
    newest = job.versions[-1]
    spelling = job.spelling
    spec = with_sharing(state, _advised(job.spec), newest.format, newest.checkout)
    groups = frozenset(name for name, part in parts_of(spec).items() if not part.exemption)
    steps = []
    if not job.spec.max_loss_ms:
        if obstacle := _obstacle(state, job, spec):
            return Advice(obstacle, groups)
        loss = exact_duration(ADVISED_LOSS_MS)
        line = f"x-cube: {{max_loss: {loss}}}" if spelling.is_compose else f'max_loss = "{loss}"'
        steps.append(f"add {line} at the top of {spelling.file}")
    covered = {volume for name in groups for volume in volumes_of(spec.groups[name])}
    if own := [one for one in covered if job.spec.volumes.get(one) != spec.volumes.get(one)]:
        names = data_names(state, job, own)
        steps.append(f"remove max_loss from {names}")
    if job.spec.failover is FailoverMode.MANUAL:
        steps.append(f"remove {spelling.path('failover')}")
    if not has_spare_node(state.nodes):
        steps.append("add a third host with `cube host add`")
    return Advice(", and ".join(steps), groups)


@once_per_object
def _advised(spec: JobSpec) -> JobSpec:
    """Return the spec with `max_loss`, and without the volumes' values, which would override it."""
    volumes = {
        name: replace(options, max_loss_ms=None) if options.max_loss_ms else options
        for name, options in spec.volumes.items()
    }
    return replace(spec, max_loss_ms=spec.max_loss_ms or ADVISED_LOSS_MS, volumes=volumes)


def _obstacle(state: ClusterState, job: Job, spec: JobSpec) -> str:
    """Return why a deploy of `spec` would be refused and what to do about it, or ""."""
    spelling = job.spelling
    key = spelling.path("max_loss")
    try:
        parse_tree(render(spec), spelling)
    except BadConfig as bad:
        for error in bad.errors:
            if error.path == "max_loss":
                return f"{key} {error.problem}; {error.hint}"
    refusal = project_plans.obstacle(state, spec, spelling)
    return "; ".join(refusal) if refusal else ""


def verdict(
    real: ClusterState,
    state: ClusterState,
    job: Job,
    adviser: Adviser,
    fates: Mapping[str, JobForecastView],
    failovers: Collection[tuple[NodeId, str]],
    surroundings: Surroundings,
) -> ProjectView | None:
    """Return the verdict on a project, or None if it has no data or its hosts were not checked.

    `state` is the simulated state, which may be ahead of `real`. `fates` maps the name of each lost
    host to the job's forecast. `failovers` holds the volumes that failed over.
    """

    def unprotected(text: str, fix: str) -> ProjectView:
        return ProjectView(job.name, False, f"{job.name} is not protected{text}", fix)

    if unsaved := unsaved_groups(state, job.spec):
        why, fix = describe_unsaved(state, job.spec, unsaved[0], job.spelling)
        return unprotected(f": {why}", fix)
    if not (sets := data_sets(state, job)):
        return None
    lack = _lack_in_backups(state, job, sets, surroundings)
    if is_single_host(state) and job.spec.has_max_loss:
        cost = _loss_of_only_host(state, job, sets, lack) + _first_backup(state, job, sets)
        text = f"{job.name} has no failover, because the cluster has one host: {cost}"
        fix = "add two hosts with `cube host add`"
        if lack and is_repository_inside(state, is_mounted=surroundings.is_repository_mounted):
            fix = "keep the backups elsewhere, with cube cluster settings volume_repository=ADDRESS"
        return ProjectView(job.name, False, text, fix)
    if len(state.nodes) < 2:
        return None
    advice = adviser.of(job)
    automatic = [one for one in sets if protection_of(state, one).is_automatic]
    others = [one for one in sets if one not in automatic]
    if exposed := [one for one in others if advice.groups & _groups(job, one)]:
        fix = (
            advice.fix
            or "set max_loss in every job that uses these volumes, with automatic failover"
        )
        return unprotected(f": it stays down without {_places(state, job, exposed)}", fix)
    if not automatic:
        return None  # its data is not of the kind that max_loss covers
    if away := [one for one in automatic if is_gone(state, one.node_id)]:
        text = f" now: it is waiting for {_places(state, job, away)}"
        return unprotected(text, f"cube why {job.name}")
    for one in automatic:
        for watched in watched_members(state, one, state.now_ms):
            if watched.forced_age_ms:
                return unprotected(f" all the time: {describe_long_freezes(watched)}", "")
    if any(state.name_of_node(one.node_id) not in fates for one in automatic):
        return None
    left_out = {name for one in others for name in _groups(job, one)}
    for node, fate in fates.items():
        for group in fate.groups:
            is_lost = group.outcome == STAYS_DOWN and not group.is_down_already
            if is_lost and group.group not in left_out:
                service = job.spelling.service(group.group)
                text = f" now: if {node} dies, {service} stays down: {group.reason}"
                return unprotected(text, group.fix)
    if stuck := [one for one in automatic if one.key not in failovers]:
        text = f" now: {_names(state, job, stuck)} would not fail over"
        return unprotected(text, f"cube status {job.name}")
    if job.spec.max_loss_ms and (why := lasting_gap(state, job)):  # cube status warns of this
        return unprotected(f": {why}", "")
    is_ready = all(_has_copy(real, state, one) for one in automatic)
    status = "is protected" if is_ready else "will be protected once its standbys are ready"
    if others:
        status += f", except for {_names(state, job, others)}"
    losses, fix = _losses(state, job, advice, automatic)
    losses += "".join(f"; {describe_cache(name)}" for name in cache_groups(state, job.spec))
    losses += f"; {lack or _loss_of_all_hosts(state, job, sets)}{_first_backup(state, job, sets)}"
    pauses = (describe_pauses(standbys_of(state, one).copier) for one in automatic)
    caveats = "".join(f"; {pause}" for pause in pauses if pause) + _visitors(state, job)
    text = f"{job.name} {status}: {losses}{caveats}"
    if fix or others:
        return ProjectView(job.name, False, text, fix)
    lack = lack if state.settings.volumes.makes_backups else "has no backups"
    but = f", but {lack}" if lack else ""
    return ProjectView(job.name, True, text, brief=f"{job.name} {status}{but}{caveats}")


def _visitors(state: ClusterState, job: Job) -> str:
    """Return a clause that warns if the job's visitors would stay with a dead host, or ""."""
    if not (group := unnamed_proxy(state, job)):
        return ""
    edit = naming_edit(job.spelling, group)
    return f"; DNS may keep sending its visitors to a dead host, so {edit}"


def _losses(
    state: ClusterState, job: Job, advice: Advice, sets: Sequence[VolumeSet]
) -> tuple[str, str]:
    """Return a description of the data lost with a host, and a fix for any inconsistency."""
    databases = []
    copied = []
    max_loss_ms = 0
    for volume_set in sets:
        protection = protection_of(state, volume_set)
        if protection.streamed:
            databases.append(replace(volume_set, names=protection.streamed))
        files = replace(volume_set, names=protection.copied)
        if _names(state, job, [files]):
            copied.append(files)
            max_loss_ms = max(max_loss_ms, protection.max_loss_ms)
    losses = [f"no commit in {_names(state, job, databases)}"] if databases else []
    if copied:
        losses.append(f"at most {exact_duration(max_loss_ms)} of {_names(state, job, copied)}")
    text = f"a dead host loses {', and '.join(losses)}"
    joinable = [one for one in copied if advice.groups & _groups(job, one)]
    if len(joinable) > 1:
        is_apart = len({one.node_id for one in joinable}) > 1
        why = "is on several hosts" if is_apart else "is not copied at one instant"
        text += f"; this data {why}, so rows may outlive their files"
        return text, gathering.gathering_fix(state, job.spec) or advice.fix
    if databases and copied:
        text += (
            f"; rows may outlive their files, unless cube volume salvage {job.name} finds them "
            "when that host returns"
        )
    return text, ""


def _loss_of_only_host(state: ClusterState, job: Job, sets: Sequence[VolumeSet], lack: str) -> str:
    if not state.settings.volumes.makes_backups:
        return "losing it would cost all data, of which there are no backups"
    if lack:
        return f"Cube cannot tell what losing it would cost, because {lack}"
    by_loss: dict[int, list[VolumeSet]] = {}
    for found in sets:
        by_loss.setdefault(backup_costs.loss_ms(state, found), []).append(found)
    losses = [
        f"about {exact_duration(loss_ms)} of {names}" if loss_ms else f"all of {names}"
        for loss_ms, found in sorted(by_loss.items())
        if (names := _names(state, job, found))
    ]
    return f"losing it would cost {', '.join(losses) or 'no data'}, and the time for a rebuild"


def _lack_in_backups(
    state: ClusterState, job: Job, sets: Sequence[VolumeSet], surroundings: Surroundings
) -> str:
    """Return why the job cannot count on the backups that Cube makes, or ""."""
    if not state.settings.volumes.makes_backups:
        return ""
    if is_repository_inside(state, is_mounted=surroundings.is_repository_mounted):
        hosts = "the same host" if is_single_host(state) else "the cluster's own hosts"
        return f"its backups are on {hosts}, and may be lost too"
    names = _names(state, job, backup_costs.troubled(state, sets))
    return f"the backups of {names} are failing or late" if names else ""


def _loss_of_all_hosts(state: ClusterState, job: Job, sets: Sequence[VolumeSet]) -> str:
    if not state.settings.volumes.makes_backups:
        return "it has no backups"
    if without := [found for found in sets if not backup_interval_ms(state, found)]:
        return f"there are no backups of {_names(state, job, without)}"
    loss_ms = max(backup_costs.loss_ms(state, found) for found in sets)
    return f"losing all hosts would cost about {exact_duration(loss_ms)}"


def _first_backup(state: ClusterState, job: Job, sets: Sequence[VolumeSet]) -> str:
    """Return a clause that names the volumes that are waiting for their first backup, or ""."""
    if not state.settings.volumes.makes_backups:
        return ""
    waiting = (
        found
        for found in sets
        if backup_interval_ms(state, found) and not state.storage.data_of(*found.key).backup
    )
    names = _names(state, job, waiting)
    return f"; there is no backup of {names} yet" if names else ""


def _has_copy(real: ClusterState, state: ClusterState, volume_set: VolumeSet) -> bool:
    streamed = protection_of(state, volume_set).streamed
    is_in_sync = real.storage.in_sync(volume_set.node_id, streamed) == streamed
    return is_in_sync and usable_copy(real, volume_set) is not None


def _groups(job: Job, volume_set: VolumeSet) -> set[str]:
    return {group for job_id, group, _ in volume_set.slots if job_id == job.id}


def _names(state: ClusterState, job: Job, sets: Iterable[VolumeSet]) -> str:
    own = (
        record
        for one in sets
        for record in one.records
        if record.job_id == job.id and record.name in one.names
    )
    changed = (one for one in own if not state.storage.data_of(one.node_id, one.name).is_unchanged)
    return data_names(state, job, (record.name for record in changed))


def _places(state: ClusterState, job: Job, sets: Sequence[VolumeSet]) -> str:
    """List the sets by host, as in `n1 (images, ./data) or n2 (tables)`."""
    by_host: dict[str, list[VolumeSet]] = {}
    for one in sets:
        host = one.records[0].lost_with or state.name_of_node(one.node_id)
        by_host.setdefault(host, []).append(one)
    *others, last = (f"{host} ({_names(state, job, by_host[host])})" for host in sorted(by_host))
    return f"{listed(others, NAMES_SHOWN_MAX)} or {last}" if others else last
