"""Forecast what happens to every job if any one host dies.

`cube plan lose`, `cube status`, `cube volume ls` and `cube run` all use `forecast`. It decides
nothing itself: it watches a simulation (host_loss) of the real scheduler and state machine. This
module is pure.
"""

import itertools
from collections.abc import Collection, Mapping, Sequence

import msgspec

from cube.data.protection.failovers import is_gone
from cube.data.specs.memory_stores import save_periods_ms
from cube.manager import forecast_causes as causes
from cube.manager.dry_run import NEW_JOB, effects
from cube.manager.host_loss import HostLoss
from cube.manager.project_verdicts import verdict
from cube.model.cluster import ClusterState, Job, Node
from cube.model.commands import SubmitJob
from cube.model.diagnostics.forecast import Forecast, Surroundings, host_paths
from cube.model.diagnostics.site_names import (
    SiteReach,
    reaches,
    site_forecasts,
    unknown_forecasts,
    unnamed_forecast,
)
from cube.model.ids import JobId, NodeId
from cube.model.job import GroupSpec, JobType
from cube.model.lifecycle import Health, TaskState
from cube.model.network.ingress import site_name
from cube.model.previews import is_preview
from cube.model.published_records import removal_ms
from cube.model.storage.standbys import Failover
from cube.model.task import Task
from cube.model.units import format_duration
from cube.model.views.forecast import (
    COMES_BACK,
    OUTCOMES,
    STAYS_DOWN,
    STAYS_UP,
    GroupForecastView,
    HostForecastView,
    JobForecastView,
    ProjectView,
)
from cube.scheduler import filters
from cube.scheduler.failures import FAILED_STATES
from cube.scheduler.liveness import NODE_GRACE_MS
from cube.scheduler.locality import local_volumes
from cube.scheduler.restart import has_finished
from cube.scheduler.why.shared_hosts import shared_hosts

# The limit on the work for all hosts together. A unit takes about a microsecond.
WORK_MAX = 10_000_000
JOB_WORK = 30  # for listing a job under a host; this also limits the size of the result
CHANGED_JOB_WORK = 1_000
CHANGED_TASK_WORK = 50  # for each task of such a job
JOB_HOSTS_MAX = 5
PROJECTS_MAX = 500  # each verdict takes a few milliseconds
START_MS = 2_000  # the assumed time to start a task, unless the present task's is known
START_MS_MAX = 120_000  # a longer time since its creation is probably not that of a start


def forecast(
    state: ClusterState, now_ms: int, surroundings: Surroundings, only: NodeId | None = None
) -> Forecast:
    """Return the effects of losing each host that is up, or `only` that one."""
    before = HostLoss(state, now_ms, surroundings)
    before.settle()
    jobs = [
        job for job in state.jobs.values() if job.listed and not is_preview(state.apps, job.name)
    ]
    jobs.sort(key=lambda job: job.name)
    usual = {job.id: view for job in jobs if (view := _job_before(state, before, job))}
    sites = reaches(state)
    if only is not None:
        after = before.without(only)
        host = _host(before, after, state.nodes[only], usual, sites)
        return Forecast(
            hosts=() if after.cut else (host,),
            unchecked=(host.node,) if after.cut else (),
            effects=effects(before.state, after, after.serving),
        )
    hosts = []
    unchecked = []
    work = 0
    failovers: set[tuple[NodeId, str]] = set()
    for node in sorted(state.nodes.values(), key=lambda node: node.name):
        if is_gone(state, node.id):
            continue
        if work > WORK_MAX or (after := before.without(node.id)).cut:
            unchecked.append(node.name)
            work = WORK_MAX + 1
            continue
        hosts.append(_host(before, after, node, usual, sites))
        failovers |= _failed_over(before, after)
        work += len(state.tasks) + len(state.nodes) + JOB_WORK * len(state.jobs)
        work += sum(
            CHANGED_JOB_WORK + CHANGED_TASK_WORK * len(state.ids_of_job(id_))
            for id_ in after.serving
        )
    projects = _projects(before, hosts, failovers)
    return Forecast(tuple(hosts), tuple(unchecked), frozenset(failovers), projects=projects)


def forecast_job(
    state: ClusterState,
    now_ms: int,
    surroundings: Surroundings,
    name: str,
    submit: SubmitJob | None,
) -> Forecast:
    """Forecast how one job would fare after the loss of a host, for `cube run`.

    The simulation first applies `submit`, rolls the job out and fills its standbys. It considers
    only a few hosts: first hosts that the quorum depends on, then hosts with the job's data, and
    then hosts that run its tasks.
    """
    if is_preview(state.apps, name):
        return Forecast(())
    before = HostLoss(state, now_ms, surroundings)
    if submit is not None:
        before.do(msgspec.structs.replace(submit, new_id=NEW_JOB))
    if (job := before.state.job_named(name)) is None:
        return Forecast(())
    before.roll_out(job.id)
    job = before.state.jobs[job.id]
    view = _job_before(before.state, before, job)
    if before.cut or view is None or view.outcome == STAYS_DOWN:
        return Forecast(())  # a job that cannot start has a more urgent problem
    own = {task.node_id for task in before.state.tasks_under(job) if task.live}
    homes = {volume.node_id for volume in before.state.volumes.get(job.id, {}).values()}
    ranked = sorted(
        (keeps, node.id not in homes, node.name, node)
        for node in state.nodes.values()
        if not is_gone(state, node.id)
        if not (keeps := surroundings.keeps_quorum(node.facts.member)) or node.id in own | homes
    )
    hosts = []
    failovers: set[tuple[NodeId, str]] = set()
    for *_, node in ranked[:JOB_HOSTS_MAX]:
        if not (after := before.without(node.id)).cut:
            hosts.append(_host(before, after, node, {job.id: view}, None))
            failovers |= _failed_over(before, after)
    return Forecast(tuple(hosts), projects=_projects(before, hosts, failovers))


def _projects(
    before: HostLoss, hosts: Sequence[HostForecastView], failovers: set[tuple[NodeId, str]]
) -> tuple[ProjectView, ...]:
    state = before.state
    fates: dict[str, dict[str, JobForecastView]] = {}
    for host in hosts:
        for view in host.jobs:
            fates.setdefault(view.job, {})[host.node] = view
    verdicts = (
        verdict(before.real, state, job, before.adviser, by_host, failovers, before.surroundings)
        for name, by_host in fates.items()
        if (job := state.job_named(name)) is not None
    )
    return tuple(itertools.islice(filter(None, verdicts), PROJECTS_MAX))


def _failed_over(before: HostLoss, after: HostLoss) -> set[tuple[NodeId, str]]:
    return {(one.source, name) for one in _failovers(before, after) for name in one.names}


def _job_before(real: ClusterState, before: HostLoss, job: Job) -> JobForecastView | None:
    """Return the job's fate if the lost host does not affect it, or None if it is not meant to run."""
    if job.stopped:
        return None
    tasks = real.tasks_of_job(job.id)
    serving = {task.group for task in before.serving_tasks(job.id)}
    # Simulated tasks always start, so the real state must tell which groups keep failing.
    # Without a quorum, the simulated replacements would not even be made.
    is_stuck = not before.surroundings.keeps_quorum("")
    failing = {
        task.group
        for task in {(task.group, task.slot): task for task in tasks}.values()
        if is_stuck or _is_failing(task)
    } - {task.group for task in tasks if task.live and task.serving}
    groups = []
    for name, group in sorted(job.spec.groups.items()):
        if job.spec.type is JobType.BATCH and name not in serving:
            continue
        if group.one_shot or not (group.count or job.spec.is_everywhere(group)):
            continue
        if name not in serving - failing and has_finished(real, job, name):
            continue
        if job.cron is not None or name in serving - failing:
            groups.append(GroupForecastView(group=name, outcome=STAYS_UP))
        else:
            groups.append(causes.already_down(job, name))
    return _job_view(job, groups) if groups else None


def _is_failing(task: Task) -> bool:
    """Return True if the task or its predecessor has failed, or something holds up its start."""
    is_held_up = task.state in (TaskState.PREPARING, TaskState.STARTING) and bool(task.reason)
    has_failed = task.state in FAILED_STATES or task.attempt > 1 or task.reschedules > 0
    return is_held_up or has_failed or task.shown_health is Health.UNHEALTHY


def _job_view(job: Job, groups: Collection[GroupForecastView]) -> JobForecastView:
    outcome = max((group.outcome for group in groups), key=OUTCOMES.index)
    return JobForecastView(
        job=job.name, outcome=outcome, groups=tuple(groups), services=job.spelling.services
    )


def _host(
    before: HostLoss,
    after: HostLoss,
    node: Node,
    usual: dict[JobId, JobForecastView],
    sites: Mapping[JobId, Sequence[SiteReach]] | None,
) -> HostForecastView:
    """Return the effects of losing the node. Without `sites`, the names are left out."""
    keeps_quorum = after.surroundings.keeps_quorum(node.facts.member)
    views = dict(usual)
    for job_id, view in usual.items():
        job = before.state.jobs[job_id]
        if job_id in after.serving or job.cron is not None or not keeps_quorum:
            groups = [
                _group(before, after, job, one.group, keeps_quorum)
                if one.outcome == STAYS_UP
                else one
                for one in view.groups
            ]
            shared = shared_hosts(before.state, job, before.now_ms, node.id)
            peers = tuple(one for _, one in shared)
            views[job_id] = msgspec.structs.replace(_job_view(job, groups), peers=peers)
        named = (sites or {}).get(job_id, ())
        lost = (
            *site_forecasts(named, node, keeps_quorum=keeps_quorum),
            *(() if sites is None else unknown_forecasts(before.state, job, named)),
            *unnamed_forecast(before.state, job, node),
        )
        if lost:
            views[job_id] = msgspec.structs.replace(views[job_id], sites=lost)
        if named and keeps_quorum:
            views[job_id] = _with_cached_records(before.state, job, node, views[job_id], named)
    down = {
        f"{view.job}/{one.group}"
        for view in views.values()
        if view.outcome == STAYS_DOWN
        for one in view.groups
        if one.outcome == STAYS_DOWN
    }
    return HostForecastView(
        node=node.name,
        keeps_quorum=keeps_quorum,
        quorum_fix="" if keeps_quorum else causes.quorum_fix(after),
        jobs=tuple(
            _with_dependencies(before.state.jobs[job_id], view, down) if down else view
            for job_id, view in views.items()
        ),
    )


def _with_cached_records(
    state: ClusterState, job: Job, lost: Node, view: JobForecastView, sites: Sequence[SiteReach]
) -> JobForecastView:
    """Add the time for which resolvers keep a record that Cube removes to the groups with sites."""
    ttls_s = {site.host: site.ttl_s for site in sites if site.spares - {lost.id}}
    hosts = {site.host for site in sites if any(one.node == lost for one in site.arrivals)}
    groups = []
    for one in view.groups:
        names = (site_name(site).host for site in job.spec.groups[one.group].site_names)
        own = hosts.intersection(names, ttls_s)
        if own and one.outcome != STAYS_DOWN:
            wait_ms = NODE_GRACE_MS + 1000 * max(ttls_s[host] for host in own) + removal_ms(state)
            note = f"DNS sends some visitors to {lost.name} for about {format_duration(wait_ms)}"
            one = msgspec.structs.replace(
                one,
                back_after_ms=one.back_after_ms and max(one.back_after_ms, wait_ms),
                reason="; ".join(filter(None, (one.reason, note))),
            )
        groups.append(one)
    return msgspec.structs.replace(view, groups=tuple(groups))


def _group(
    before: HostLoss, after: HostLoss, job: Job, name: str, keeps_quorum: bool
) -> GroupForecastView:
    """Return the fate of a group that is up until the host dies."""
    group = job.spec.groups[name]
    key = (job.id, name)
    if not keeps_quorum:
        cause = causes.without_quorum(after, job, name, is_interrupted=key in after.interrupted)
        return cause.view(name) if cause else GroupForecastView(group=name, outcome=STAYS_UP)
    failovers = _failovers_of(before, after, job, name)
    lossy = [one for one in failovers if not one.is_lossless]
    loses_ms = max((after.died_at_ms - one.good_until_ms for one in lossy), default=None)
    if loses_ms is not None:
        loses_ms += save_periods_ms(before.state, job.spec).get(name, 0)
    if job.cron is not None:
        if cause := causes.of_volumes(after, job, name) or _no_next_run(after, job, name, group):
            return cause.view(name)
        back_at_ms = max((one.at_ms for one in failovers), default=None)
    elif key in after.interrupted and key not in after.back_at_ms:
        return causes.of_outage(after, job, name).view(name)
    else:
        back_at_ms = after.back_at_ms.get(key)
    notes = ["a volume fails over to its standby"] if failovers else []
    if failovers and not lossy:
        notes = ["its database fails over to its standby without losing commits"]
    if back_at_ms is None:
        if cause := causes.of_volumes(after, job, name):
            notes.append(f"a task stays down, because {cause.reason}")
        return GroupForecastView(
            group=name,
            outcome=STAYS_UP,
            loses_ms=loses_ms,
            reason="; ".join(notes),
            fix=cause.fix if cause else "",
        )
    if job.spec.type is JobType.BATCH:
        notes.append("its work restarts from the beginning")
    notes += [f"it will use {path} on a different host" for path in host_paths(group)[:1]]
    return GroupForecastView(
        group=name,
        outcome=COMES_BACK,
        back_after_ms=back_at_ms - after.died_at_ms + _start_ms(before.state, job, name),
        loses_ms=loses_ms,
        reason="; ".join(notes),
        fix="" if failovers else causes.replica_fix(job, name),
    )


def _no_next_run(after: HostLoss, job: Job, name: str, group: GroupSpec) -> causes.Cause | None:
    """Return why no other node can run a cron job's group, or None if one can."""
    lack = None
    platforms = after.state.platforms_of(job, group)
    for node in after.state.nodes.values():
        is_fit = node.id != after.lost and filters.may_ever_take(
            group, node, platforms, after.now_ms
        )
        if is_fit and not (lack := after.lacks(node.id, job, name, group)):
            return None
    return causes.of_lack(job, name, lack) if lack else causes.no_other_node(job, name)


def _failovers(before: HostLoss, after: HostLoss) -> list[Failover]:
    new = (one for one in after.state.storage.failovers if one.at_ms > before.now_ms)
    return [one for one in new if one.source == after.lost]


def _failovers_of(before: HostLoss, after: HostLoss, job: Job, name: str) -> list[Failover]:
    if not (failovers := _failovers(before, after)):
        return []
    group = job.spec.groups[name]
    names = {
        volume.name
        for slot in range(group.count)
        for volume in local_volumes(before.state, job, name, group, slot)
        if volume.node_id == after.lost
    }
    return [one for one in failovers if names.intersection(one.names)]


def _start_ms(state: ClusterState, job: Job, name: str) -> int:
    """Estimate how long a new task of the group needs until it serves."""
    took_ms = (
        task.serving_since_ms - task.created_at_ms
        for task in state.tasks_of_job(job.id)
        if task.group == name and task.serving and task.attempt == 1
    )
    return min((ms for ms in took_ms if 0 < ms <= START_MS_MAX), default=START_MS)


def _with_dependencies(job: Job, view: JobForecastView, down: Collection[str]) -> JobForecastView:
    """Point out the groups that run, but depend on one of the groups in `down` (JOB/GROUP)."""
    groups = []
    for one in view.groups:
        # Other jobs are left out, because they may belong to another application.
        own = (name.removeprefix(f"{job.name}/") for name in job.spec.groups[one.group].depends_on)
        needed = next((name for name in own if f"{job.name}/{name}" in down), "")
        if needed and one.outcome != STAYS_DOWN:
            notes = filter(None, (one.reason, f"it depends on {needed}, which stays down"))
            one = msgspec.structs.replace(one, reason="; ".join(notes))
        groups.append(one)
    return msgspec.structs.replace(view, groups=tuple(groups))
