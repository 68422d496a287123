"""Pure functions that manage the proxy job and explain why a site is not served."""

from collections.abc import Iterator

import msgspec

from cube.model.cluster import ClusterState, Job, in_mesh, port_key
from cube.model.commands import DeleteJob, SubmitJob
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.findings import Finding, SiteFailing
from cube.model.ids import JobId
from cube.model.images.platforms import mismatch
from cube.model.images.references import canonical
from cube.model.job import JobSpec, Protocol
from cube.model.levels import LEVEL_0_8, NAMES_SHOWN_MAX
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.network.certificates import OFF
from cube.model.network.ingress import (
    HTTP_PORT,
    HTTPS_PORT,
    INGRESS_GROUP,
    INGRESS_JOB,
    UNSET_IMAGE,
    ingress_job,
    is_wildcard,
    sites_of,
    uses_image_port,
)
from cube.model.own_proxies import web_port_user
from cube.model.parsing.addresses import is_loopback
from cube.model.proxy_trust import is_unmodified
from cube.model.spelling import Spelling
from cube.model.units import listed
from cube.sites.core.certificates import users_secret
from cube.sites.core.certified_names import reported_groups
from cube.sites.core.dns_challenges import wildcard_problem
from cube.sites.core.proxy_config import owners

# How long to keep the proxies after the last site is removed, in case its job is resubmitted.
IDLE_MS = 60_000
RETRY_IMAGE_MS = 6 * 3_600_000  # after an update of the proxies was rolled back


def next_step(state: ClusterState, idle_ms: int, new_id: JobId) -> SubmitJob | DeleteJob | None:
    """Return the command that the leader should propose for the proxy job, if any.

    `idle_ms` is the time since the last site was removed. Changes that an operator made to the job
    are kept, even when the last site is removed. An unmodified job uses the image in the cluster
    settings and is deleted after the last site is removed.
    """
    job = state.job_named(INGRESS_JOB)
    image = state.settings.ingress.source
    if not owners(state.jobs) and not state.settings.ingress.dashboard_site:
        is_over = job is not None and is_unmodified(job) and idle_ms >= IDLE_MS
        return DeleteJob(INGRESS_JOB) if is_over else None
    if job is None and _is_unreachable(state):
        return None
    if job is None:
        return SubmitJob(ingress_job(image), new_id, 0)
    if job.stopped or not is_unmodified(job):
        return None
    group = job.spec.groups[INGRESS_GROUP]
    if _keeps_image(state, job, image):
        image = group.image
    checks = ingress_job(image).groups[INGRESS_GROUP].checks  # these change in place
    if (image, checks) == (group.image, group.checks):
        return None
    group = msgspec.structs.replace(group, image=image, checks=checks)
    spec = msgspec.structs.replace(job.spec, groups={INGRESS_GROUP: group})
    return SubmitJob(spec, new_id, job.version)


def _keeps_image(state: ClusterState, job: Job, wanted: str) -> bool:
    """Return True if the proxies are not to be replaced now, although they should run `wanted`."""
    running = canonical(job.spec.groups[INGRESS_GROUP].image)
    if running == canonical(wanted):
        return True
    if state.level < LEVEL_0_8 and state.settings.ingress.image == UNSET_IMAGE:
        return running == canonical(UNSET_IMAGE)  # an older leader would change it back
    rollback = job.deployment
    if rollback is None or (failed := job.spec_of(rollback.rolls_back)) is None:
        return False
    has_failed = any(group.image == wanted for group in failed.groups.values())
    return has_failed and state.now_ms < rollback.created_at_ms + RETRY_IMAGE_MS


def explain_sites(state: ClusterState, job_name: str) -> list[Explanation]:
    """Explain, for each group, why the job's sites are not served.

    Return an empty list if no problem is known.
    """
    job = state.job_named(job_name)
    if job is None or job.stopped:
        return []
    groups = sorted({group for owner, group in owners(state.jobs).values() if owner.id == job.id})
    specs = reported_groups(state, job)
    groups += [name for name in specs if specs[name] is not job.spec.groups[name]]
    if not groups:
        return []
    problems = [(_UNREACHABLE, (), ())] if _is_unreachable(state) else _problems(state)
    return [
        Explanation(
            job=job.name,
            group=group,
            slots=(),
            kind=ExplanationKind.WAITING,
            summary=f"{', '.join(specs[group].ingress)}: {summary}",
            cause=summary,
            reasons=reasons,
            nodes=(),
            suggestions=hints,
        )
        for group in groups
        for summary, reasons, hints in (*_port_problems(state, job, group), *problems)
    ]


def _port_problems(state: ClusterState, job: Job, name: str) -> list[_Problem]:
    """Explain why the sites of a group cannot use the port of its image."""
    if not uses_image_port(job.spec.groups[name]):
        return []
    hints = (
        "specify the port: `expose: [PORT]` in a compose file, or ports.http.target in a job file",
    )
    if outside := _outside_network(state):
        return [(outside, (), hints)]
    tasks = [t for t in state.tasks_of_job(job.id) if t.group == name and t.version == job.version]
    if any(task.state is TaskState.RUNNING and not task.image_port for task in tasks):
        return [(f"not served: image {job.spec.groups[name].image} exposes no TCP port", (), hints)]
    return []


def _outside_network(state: ClusterState) -> str:
    """Return a message if some nodes can reach tasks only through host ports, or else ""."""
    names = sorted(
        node.name
        for node in state.nodes.values()
        if node.status is not NodeStatus.LEFT and not in_mesh(state.settings, node)
    )
    if not names:
        return ""
    return (
        f"not served on {listed(names, NAMES_SHOWN_MAX)}: without the network between tasks, a site "
        "must specify its port number"
    )


def warnings(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return a `path: message` warning for each group whose sites this cluster cannot serve."""
    if not _is_unreachable(state):
        names = sorted(name for name, group in spec.groups.items() if uses_image_port(group))
        why = _outside_network(state) if names else ""
        return [f"{spelling.group(name, 'ingress')}: {why}" for name in names if why] + [
            f"{spelling.group(name, 'ingress')}: {problem}"
            for site, name in sites_of(spec).items()
            if is_wildcard(site.host)
            and state.settings.certificates.acme != OFF
            and users_secret(state, site.host) is None
            and (problem := wildcard_problem(state.settings.ingress.dns, site.host))
        ]
    return [
        f"{spelling.group(name, 'ingress')}: {_UNREACHABLE}"
        for name, group in sorted(spec.groups.items())
        if group.ingress
    ]


_UNREACHABLE = (
    "not served: the nodes have loopback addresses and no network between tasks, so the proxy "
    "cannot reach the group"
)


def _is_unreachable(state: ClusterState) -> bool:
    nodes = state.nodes.values()
    return bool(nodes) and all(
        is_loopback(node.facts.advertise) and not in_mesh(state.settings, node) for node in nodes
    )


_Problem = tuple[str, tuple[Reason, ...], tuple[str, ...]]


def _problems(state: ClusterState) -> list[_Problem]:
    """Return the problems that affect all sites, each as (summary, reasons, hints)."""
    proxies = state.job_named(INGRESS_JOB)
    if proxies is None:
        return [_why_missing(state)]
    if proxies.stopped:
        return [(f"job {INGRESS_JOB} is stopped", (), (f"cube start {INGRESS_JOB}",))]
    tasks = state.tasks_of_job(proxies.id)
    if not any(task.live and task.serving for task in tasks):
        last = max(tasks, key=lambda task: task.state_at_ms, default=None)
        why = "" if last is None else last.message or last.reason
        reasons = (Reason("proxy", why),) if why else ()
        return [
            (f"no task of {INGRESS_JOB} is serving requests", reasons, (f"cube why {INGRESS_JOB}",))
        ]
    return [*_foreign_nodes(state, proxies), *_ports_taken(state)]


def _foreign_nodes(state: ClusterState, proxies: Job) -> list[_Problem]:
    """Report the nodes that have no proxy because its image is for another architecture."""
    reasons = tuple(
        Reason("proxy", f"{node.name}: {why}")
        for group in proxies.spec.groups.values()
        if (platforms := state.platforms_of(proxies, group))
        for node in sorted(state.nodes.values(), key=lambda node: node.name)
        if node.status is not NodeStatus.LEFT
        and (why := mismatch(platforms, group.docker.platform, node.processor))
    )
    hint = "cube cluster settings ingress_image=IMAGE    with an image for all architectures"
    summary = f"not served by {len(reasons)} of {len(state.nodes)} nodes"
    return [(summary, reasons, (hint,))] if reasons else []


def _port_conflict(state: ClusterState) -> _Problem | None:
    """Name a job that has one of the proxy's ports."""
    for job in sorted(state.jobs.values(), key=lambda job: job.id):
        if job.listed and job.name != INGRESS_JOB and (found := web_port_user(job.spec)):
            _, port = found
            if port_key(port, Protocol.TCP) in state.published:
                hint = f"remove port {port} from {job.name}, or remove ingress from this file"
                return (f"port {port} is published on every node by job {job.name}", (), (hint,))
            hint = f"remove port {port} from {job.name}"
            return (f"host port {port} is used by job {job.name}", (), (hint,))
    return None


def unserved_site_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each job with sites, if something else has their ports on every node."""
    if state.job_named(INGRESS_JOB) is None:
        conflict = _port_conflict(state)
        why = conflict[0] if conflict else ""
    else:
        key = port_key(HTTPS_PORT, Protocol.TCP)
        is_taken = all(key in node.facts.mesh.ports_taken for node in state.nodes.values())
        why = f"another program is using port {HTTPS_PORT} on every node" if is_taken else ""
    by_job: dict[str, list[str]] = {}
    for site, (job, _) in owners(state.jobs).items() if why else ():
        if not job.stopped:
            by_job.setdefault(job.name, []).append(str(site))
    for name, sites in by_job.items():
        yield SiteFailing(name, listed(sites, NAMES_SHOWN_MAX), False, detail=why, is_outage=True)


def _why_missing(state: ClusterState) -> _Problem:
    """Explain why the proxy job does not exist. The leader keeps trying to create it."""
    if conflict := _port_conflict(state):
        return conflict
    return (f"job {INGRESS_JOB}, which serves sites, does not exist yet", (), ())


def _ports_taken(state: ClusterState) -> list[_Problem]:
    """Report the hosts on which another program uses the HTTP or HTTPS port."""
    taken = []
    for node in sorted(state.nodes.values(), key=lambda node: node.name):
        taken_here = node.facts.mesh.ports_taken
        ports = [p for p in (HTTP_PORT, HTTPS_PORT) if port_key(p, Protocol.TCP) in taken_here]
        is_up = node.status not in (NodeStatus.DOWN, NodeStatus.LEFT)
        if ports and is_up and in_mesh(state.settings, node):
            users = (node.facts.mesh.user_of(port_key(p, Protocol.TCP)) for p in ports)
            named = " and ".join(map(str, ports)) + "".join(dict.fromkeys(users))
            taken.append(Reason("port", f"on {node.name}, another program is using port {named}"))
    if not taken:
        return []
    hint = "stop that program, or point the site's DNS records only to other nodes"
    return [(f"not served by {len(taken)} of {len(state.nodes)} nodes", tuple(taken), (hint,))]
