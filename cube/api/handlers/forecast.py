"""Handlers for /v1/forecast, which says what happens if any one host dies.

This module gathers the facts that are not in the state, and cube.manager.forecast does the rest.
A forecast always covers the whole cluster, because applications compete for room. An application's
token sees only its own jobs in the result.
"""

import asyncio
import contextlib
from collections.abc import Hashable, Iterable, Iterator, Sequence

import msgspec

from cube.api import forwarding, query
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.forwarding import read_from
from cube.api.lookup import find_job, find_node
from cube.api.render_volumes import standby_view
from cube.data.explain.standbys import WatchedSet
from cube.images.core.blob_placement import sole_copies
from cube.model.cluster import ClusterState, Job, Node
from cube.model.commands import SubmitJob
from cube.model.diagnostics.forecast import (
    Forecast,
    Surroundings,
    external_image,
    host_paths,
    image_of,
    is_pulled_from_cluster,
    registry_wait_s,
)
from cube.model.errors import DriverFailed
from cube.model.ids import NodeId
from cube.model.images.references import digest_in
from cube.model.job import GroupSpec, JobSpec, JobType
from cube.model.lifecycle import NodeStatus
from cube.model.previews import is_preview
from cube.model.units import format_duration, listed, plural
from cube.model.views.forecast import (
    STAYS_DOWN,
    AbsentView,
    ForecastView,
    HostForecastView,
    JobRisksView,
)
from cube.model.views.volumes import StandbyView
from cube.ports.cluster import Cluster, silent_voters
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.weakenings import lasting_gap

ASK_TIMEOUT_S = 2.0  # for all nodes together; one that does not answer is assumed to lack nothing
ASKS_MAX = 16  # the number of nodes that are asked at once
BRIEF_WAIT_S = 3.0
KEEP_MS = 10_000  # the age of a standby's copy and a node's images change without a log entry
# With more hosts times tasks, a forecast takes a noticeable time. It is then kept even if the state
# changes, for a millisecond per host and task, and a command that only mentions it hardly waits.
LARGE = 2_000
LARGE_KEEP_MS_MAX = 120_000
LARGE_WAIT_S = 0.3
# A deploy does not wait for the forecast of a cluster or a job with more tasks than this.
DEPLOY_TASKS_MAX = 2_000
DEPLOY_COUNT_MAX = 50
NAMES_SHOWN_MAX = 3


async def show_forecast(call: Call) -> Reply[ForecastView]:
    """Show which jobs would stay up, recover or stay down if any one host failed."""
    is_brief = query.flag(call.query, "brief")
    age_ms = 0
    if not is_brief:
        facts = await surroundings(call, call.api.cluster.state(), is_fresh=True)
        async with call.api.plan_queue.turn(call.actor):
            found = call.api.forecasts.put(_key(call.api.cluster), await _compute(call, facts))
    elif recent := await recent_forecast(call):
        found = recent
    elif last := call.api.forecasts.last():
        found, age_ms = last
    else:
        verdict = "not known yet"
        index = call.state.index
        return call.json(ForecastView(survives=False, verdict=verdict, hosts=(), index=index))
    state = call.state
    is_app = bool(call.identity.app)

    def reply() -> Reply[ForecastView]:
        view = _view(state, found, is_app, is_brief)
        verdict = f"{format_duration(age_ms)} ago: {view.verdict}" if age_ms else view.verdict
        return call.json(msgspec.structs.replace(view, verdict=verdict))

    return await call.in_thread(reply)


def _view(state: ClusterState, found: Forecast, is_app: bool, is_brief: bool) -> ForecastView:
    hosts = [_own_part(state, host) for host in found.hosts] if is_app else found.hosts
    return ForecastView(
        survives=all(job.survives for host in hosts for job in host.jobs) and not found.unchecked,
        verdict=_verdict(hosts, found.unchecked, has_jobs=bool(state.job_names)),
        hosts=() if is_brief else tuple(hosts),
        unchecked=found.unchecked,
        projects=tuple(one for one in found.projects if one.job in state.job_names),
        index=state.index,
    )


def describe_risks(state: ClusterState, found: Forecast) -> tuple[str, ...]:
    """Return the verdicts on a few unprotected projects, and one on the other jobs at risk.

    A project is left out if the list of problems already says that it is not protected.
    """
    exposed = [
        item for item in found.projects if item.job in state.job_names and not item.is_protected
    ]
    named = {item.job: item.verdict_with_fix for item in exposed[:NAMES_SHOWN_MAX]}
    others = set(state.job_names) - named.keys()
    hosts = [
        msgspec.structs.replace(host, jobs=tuple(job for job in host.jobs if job.job in others))
        for host in found.hosts
    ]
    verdict = _verdict(hosts, found.unchecked, has_jobs=True)
    fates = (job for host in hosts for job in host.jobs)
    is_safe = len(hosts) > 1 and not found.unchecked and all(host.keeps_quorum for host in hosts)
    is_safe &= all(job.survives and not job.sites for job in fates)
    rest = [] if is_safe else [f"{verdict}; see cube plan lose"]
    jobs = filter(None, map(state.job_named, named))
    reported = {job.name for job in jobs if job.spec.max_loss_ms and lasting_gap(state, job)}
    return (*(text for name, text in named.items() if name not in reported), *rest)


def _own_part(state: ClusterState, host: HostForecastView) -> HostForecastView:
    jobs = tuple(one for one in host.jobs if one.job in state.job_names)
    return msgspec.structs.replace(host, jobs=jobs)


def _down(host: HostForecastView) -> list[str]:
    return [one.job for one in host.jobs if one.outcome == STAYS_DOWN]


def _outvoted(host: HostForecastView) -> list[str]:
    return [one.job for one in host.jobs if one.loses_majority]


def _jobs_down(host: HostForecastView, *, is_already: bool) -> list[str]:
    return [
        job.job
        for job in host.jobs
        if job.outcome == STAYS_DOWN
        if any(
            one.outcome == STAYS_DOWN and one.is_down_already == is_already for one in job.groups
        )
    ]


def _verdict(hosts: Sequence[HostForecastView], unchecked: Sequence[str], *, has_jobs: bool) -> str:
    if len(hosts) == 1 and not unchecked:
        return f"nothing survives the loss of {hosts[0].node}, the only host that is up"
    parts = []
    if hosts and (jobs := _jobs_down(hosts[0], is_already=True)):
        verb = "is" if len(jobs) == 1 else "are"
        parts.append(f"{listed(jobs, NAMES_SHOWN_MAX)} {verb} already down")
    if down := {
        host.node: names for host in hosts if (names := _jobs_down(host, is_already=False))
    }:
        jobs = sorted({name for names in down.values() for name in names})
        parts.append(f"{listed(jobs, NAMES_SHOWN_MAX)} would stay down without {_any_of(down)}")
    if crowded := {host.node: names for host in hosts if (names := _outvoted(host))}:
        outvoted = listed(sorted(set[str]().union(*crowded.values())), NAMES_SHOWN_MAX)
        parts.append(f"the peers of {outvoted} would have no majority without {_any_of(crowded)}")
    if lost := _sites(hosts, is_down=True):
        parts.append(f"{lost[0]} would be unreachable without {lost[1]}")
    if needed := [host.node for host in hosts if not host.keeps_quorum]:
        parts.append(f"there is no quorum without {_any_of(needed)}")
    if unchecked:
        parts.append(
            f"{len(unchecked)} of {plural(len(hosts) + len(unchecked), 'host')} not checked"
        )
    if not parts and not has_jobs:
        return "there are no jobs to check"
    lost = _sites(hosts, is_down=False)
    sites = (site for host in hosts for job in host.jobs for site in job.sites)
    unknown = sorted({site.name for site in sites if site.is_unknown})
    survivors = "every service" if lost or unknown else "everything"
    parts = parts or [f"{survivors} survives the loss of any one host"]
    if unknown:
        parts.append(
            f"Cube cannot tell whether {listed(unknown, NAMES_SHOWN_MAX)} would be reachable"
        )
    if lost:
        parts.append(f"{lost[0]} would fail for some visitors without {lost[1]}")
    return "; ".join(parts)


def _sites(hosts: Sequence[HostForecastView], *, is_down: bool) -> tuple[str, str] | None:
    """Return the sites that would be down, or partly down, and the hosts that they depend on."""
    pairs = [
        (site.name, host.node)
        for host in hosts
        for job in host.jobs
        for site in job.sites
        if site.is_down == is_down and not site.is_unknown
    ]
    if not pairs:
        return None
    names = listed(sorted({name for name, _ in pairs}), NAMES_SHOWN_MAX)
    return names, _any_of(dict.fromkeys(node for _, node in pairs))


def _any_of(nodes: Iterable[str]) -> str:
    *others, last = nodes
    if len(others) >= NAMES_SHOWN_MAX:
        return f"any one of {len(others) + 1} hosts"
    return f"{', '.join(others)} or {last}" if others else last


async def recent_forecast(call: Call) -> Forecast | None:
    """Return a forecast for a command that must not wait long, or None if it is not ready in time."""
    cluster = call.api.cluster
    size = _size(cluster.state())
    is_large = size > LARGE
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LARGE_WAIT_S if is_large else BRIEF_WAIT_S):
            keep_ms = min(size, LARGE_KEEP_MS_MAX) if is_large else KEEP_MS
            return await call.api.forecasts.get(_key(cluster), keep_ms, lambda: _compute(call))
    return None


async def standby_views(
    call: Call, watched: Sequence[WatchedSet], now_ms: int
) -> list[StandbyView]:
    """Return the view of each set's standby, with the forecast's word on its failover."""
    state = call.state
    voters = voters_of(call.api.cluster)

    def keeps_quorum(one: WatchedSet) -> bool:
        primary = state.nodes.get(one.volume_set.node_id)
        return primary is None or voters.keeps_quorum(primary.facts.member)

    # The forecast begins with the same two checks. They are all there is for a host that it lacks.
    possible = {
        one.volume_set
        for one in watched
        if failover_outlook(state, one.volume_set, now_ms).blocker in (None, Blocker.NODE_UP)
        and keeps_quorum(one)
    }
    found = (await recent_forecast(call) if possible else None) or Forecast(())
    checked = {host.node for host in found.hosts}

    def is_automatic(one: WatchedSet) -> bool:
        key = one.volume_set.key
        return one.volume_set in possible and (one.primary not in checked or key in found.failovers)

    return [
        standby_view(
            state,
            one,
            now_ms,
            is_automatic=is_automatic(one),
            keeps_quorum=keeps_quorum(one),
            has_quorum=call.api.cluster.log_status().quorum,
        )
        for one in watched
    ]


async def show_job_forecast(call: Call) -> Reply[JobRisksView]:
    """List the hosts whose loss would leave a job down after its rollout has finished."""
    job = find_job(call.state, call.path("job"))
    return call.json(await risks_of(call, call.api.cluster.state(), job.spec))


async def risks_of(
    call: Call, state: ClusterState, spec: JobSpec, submit: SubmitJob | None = None
) -> JobRisksView:
    """Return the hosts whose loss would leave the job down, unless that is obvious or slow to tell."""
    count = sum(group.count for group in spec.groups.values())
    if (
        len(state.tasks) > DEPLOY_TASKS_MAX
        or count > DEPLOY_COUNT_MAX
        or spec.type is JobType.BATCH
    ):
        return JobRisksView(())
    if len(state.nodes) == 1 and not spec.has_max_loss:
        return JobRisksView(())
    facts = await surroundings(call, state)
    async with call.api.plan_queue.turn(call.actor):
        found = await call.api.cluster.forecast_job(state, facts, spec.name, submit)
    hosts = (host for host in found.hosts if _down(host) or any(one.peers for one in host.jobs))
    return JobRisksView(tuple(hosts), found.projects)


def _size(state: ClusterState) -> int:
    return len(state.nodes) * len(state.tasks)


def _key(cluster: Cluster) -> Hashable:
    state = cluster.state()
    voters = voters_of(cluster)
    return None if _size(state) > LARGE else state.index, voters.voters, voters.silent


async def _compute(call: Call, facts: Surroundings | None = None) -> Forecast:
    state = call.api.local_view.of(call.api.cluster.state(), call.api.now_ms())
    return await call.api.cluster.forecast(state, facts or await surroundings(call, state))


def voters_of(cluster: Cluster) -> Surroundings:
    """Return the part of the surroundings that decides whether there is a quorum."""
    status = cluster.log_status()
    own = cluster.state().nodes.get(cluster.node_id())
    silent = silent_voters(status, cluster.members(), "" if own is None else own.facts.member)
    voters = frozenset(voter.address for voter in status.voters)
    # A firewall may block gossip alone, so a leader's word that a voter is ready counts for more.
    nodes = cluster.state().nodes.values() if silent and status.leader else ()
    ready = {node.facts.member for node in nodes if node.status is NodeStatus.READY}
    return Surroundings(voters=voters, silent=frozenset(silent) - ready)


async def surroundings(call: Call, state: ClusterState, *, is_fresh: bool = False) -> Surroundings:
    """Gather the facts for a forecast. Nodes are asked only if a job needs what they may lack.

    With `is_fresh`, they ask the images' registries again, which takes longer.
    """
    cluster = call.api.cluster
    sole = await asyncio.to_thread(sole_copies, state)
    absent: dict[NodeId, frozenset[str]] = {}
    turns = asyncio.Semaphore(ASKS_MAX)

    async def ask(node: Node) -> None:
        with contextlib.suppress(Problem, DriverFailed):
            async with turns:
                if node.id == cluster.node_id():
                    found = await _absent_here(call, state, is_fresh)
                else:
                    found = await _absent_there(call, node, is_fresh)
            absent[node.id] = frozenset(found.items)

    if len(state.nodes) > 1 and any(_local_needs(state, {digest for digest, _ in sole})):
        alive = {one.node_id for one in cluster.members() if one.state == "alive"}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ASK_TIMEOUT_S + registry_wait_s(is_fresh)):
                await asyncio.gather(*(ask(one) for one in state.nodes.values() if one.id in alive))
    is_mounted = await call.is_repository_mounted()
    return msgspec.structs.replace(
        voters_of(cluster), absent=absent, sole_copies=sole, is_repository_mounted=is_mounted
    )


def _groups(state: ClusterState) -> Iterator[tuple[Job, GroupSpec]]:
    jobs = (job for job in state.jobs.values() if job.listed and not job.stopped)
    jobs = (job for job in jobs if not is_preview(state.apps, job.name))
    return ((job, group) for job in jobs for group in job.spec.groups.values())


def _local_needs(state: ClusterState, rare_digests: set[str]) -> Iterator[str]:
    """Yield the host paths that jobs use, and the images that a node may be unable to pull."""
    for job, group in _groups(state):
        yield from host_paths(group)
        is_rare = digest_in(image_of(job, group)) in rare_digests
        if group.image and (is_rare or not is_pulled_from_cluster(state, job, group)):
            yield image_of(job, group)


async def show_absent(call: Call) -> Reply[AbsentView]:
    """List the host paths and images that jobs need, but that a node lacks and may not get."""
    node = find_node(call.state, call.path("node"))
    is_fresh = query.flag(call.query, "fresh")
    if not forwarding.is_here(call, node):
        return call.json(await _absent_there(call, node, is_fresh))
    return call.json(await _absent_here(call, call.state, is_fresh))


async def _absent_there(call: Call, node: Node, is_fresh: bool) -> AbsentView:
    path = f"/v1/nodes/{node.id}/absent"
    limit_s = ASK_TIMEOUT_S + registry_wait_s(is_fresh)
    parameters = {"fresh": "1"} if is_fresh else None
    return await read_from(call, node, path, AbsentView, limit_s, parameters)


async def _absent_here(call: Call, state: ClusterState, is_fresh: bool) -> AbsentView:
    def needs() -> set[str]:
        return set(_local_needs(state, {digest for digest, _ in sole_copies(state)}))

    wanted = await asyncio.to_thread(needs)
    tasks = call.api.cluster.local_tasks
    absent = set(await call.run_in_slot(call.api.tools.listings, lambda: tasks.absent(wanted)))
    sources = {
        (image_of(job, group), external_image(state, job, group))
        for job, group in _groups(state)
        if image_of(job, group) in absent
    }
    external = {image for _, image in sources if image is not None}
    absent -= {image.reference for image in external}
    absent |= {reference for reference, image in sources if image is None}
    absent |= await tasks.unavailable(external, is_fresh=is_fresh)
    return AbsentView(tuple(sorted(absent)))
