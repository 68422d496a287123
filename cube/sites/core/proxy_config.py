"""Sites: from the cluster's state to the document that the proxy of one node gets. Pure.

The document is Caddy's own configuration, whole: it is checked and swapped at once, or refused. A site
leads to the address of its service, where there is one, so that no rollout changes the document.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import immutables
import msgspec

from cube.model.cluster import ClusterState, Job, Node, in_mesh
from cube.model.derived import Derived, are_same
from cube.model.ids import JobId, NodeId
from cube.model.job import GroupSpec
from cube.model.lifecycle import Desired
from cube.model.network.addressing import gateway, service_address, task_address
from cube.model.network.ingress import (
    ADMIN_DIRECTORY,
    CHALLENGES,
    DIRECTORY,
    HTTP_PORT,
    HTTPS_PORT,
    SOCKET,
    SiteName,
    site_port,
    sites_of,
)
from cube.model.parsing.addresses import join_address
from cube.model.task import Task
from cube.network.core.job_plan import replaced_spec

ADMIN_HOST = "cube"  # the Host of requests to the proxy's admin socket
CHALLENGES_PATH = "/.well-known/acme-challenge/"
# So long a request waits while none of the site's tasks can be connected to, as between two of them.
TRY_FOR, TRY_EVERY, DIAL_TIMEOUT = "5s", "100ms", "3s"


class Site(msgspec.Struct, frozen=True):
    """`upstreams`: host:port, each of them good; none: nothing serves it now."""

    host: str
    path: str
    job: str
    group: str
    upstreams: tuple[str, ...]


class Certificate(msgspec.Struct, frozen=True):
    """PEM: the chain, its own certificate first, and the key."""

    chain: str
    key: str

    def __repr__(self) -> str:
        return "Certificate()"


def challenges_of(state: ClusterState) -> Mapping[str, str]:
    """Open http-01 challenges, token → key authorization: every node answers them, on port 80."""
    return {one.token: one.answer for one in state.acme_challenges.values()}


class SitePlanner:
    """Finds one node's sites again and again: the very same value while nothing of them has changed."""

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._owners = Derived(owners)
        self._seen: tuple[object, ...] = ()
        self._last: tuple[Site, ...] = ()

    def plan(self, state: ClusterState) -> tuple[Site, ...]:
        """By host; of one host, longer paths first."""
        wanted = self._owners.of(state.jobs)
        ids = {job.id: None for job, _ in wanted.values()}
        tasks = [state.tasks_by_job.get(job_id) for job_id in ids]
        seen = (state.jobs, state.nodes, state.settings, *tasks)
        if not are_same(seen, self._seen):
            self._seen = seen
            found = tuple(_sites(state, state.nodes.get(self._node_id), wanted))
            self._last = self._last if found == self._last else found
        return self._last


def owners(jobs: immutables.Map[JobId, Job]) -> dict[SiteName, tuple[Job, str]]:
    """The job and group that has each site, in the order in which a request is compared with them. Two
    jobs have one only after a rollback: the first by id counts."""
    having = [
        job
        for job in jobs.values()
        if job.listed and any([group.ingress for group in job.spec.groups.values()])
    ]
    found: dict[SiteName, tuple[Job, str]] = {}
    for job in sorted(having, key=lambda job: job.id):
        for site, group in sites_of(job.spec).items():
            found.setdefault(site, (job, group))
    return dict(sorted(found.items(), key=lambda one: (one[0].host, -len(one[0].path), one[0])))


def _sites(
    state: ClusterState, node: Node | None, wanted: dict[SiteName, tuple[Job, str]]
) -> Iterator[Site]:
    for site, (job, group) in wanted.items():
        found = upstreams(state, node, job, group, job.spec.groups[group])
        replaced = replaced_spec(job)
        old = "" if replaced is job.spec else sites_of(replaced).get(site, "")
        if old and old not in job.spec.groups and _serving(state, job, old):
            # Until the new group's tasks are healthy, the old ones serve; then both, until those stop.
            found = found if _serving(state, job, group) else ()
            found += upstreams(state, node, job, old, replaced.groups[old])
        yield Site(site.host, site.path, job.name, group, found)


def _serving(state: ClusterState, job: Job, name: str) -> list[Task]:
    tasks = [state.tasks[task_id] for task_id in state.ids_of_job(job.id)]
    return [t for t in tasks if t.group == name and t.serving and t.desired is Desired.RUN]


def upstreams(
    state: ClusterState, node: Node | None, job: Job, name: str, group: GroupSpec
) -> tuple[str, ...]:
    """Where the proxy of this node finds the group: at its service's address; where it has none, or each
    task its own port, at those of its healthy tasks."""
    port_name = site_port(group)
    port = group.ports.get(port_name)
    if port is None:
        return ()
    network, number = state.settings.network, job.addresses.get(name, 0)
    is_in_mesh = node is not None and in_mesh(state.settings, node)
    if is_in_mesh and number and port.service_number:
        return (f"{service_address(network.range, number)}:{port.service_number}",)
    serving = _serving(state, job, name)
    found = {_at(state, task, port_name, is_in_mesh) for task in serving}
    return tuple(sorted(found - {""}))


def _at(state: ClusterState, task: Task, port_name: str, is_in_mesh: bool) -> str:
    """Empty: it has no such port for others."""
    port = next((one for one in task.ports if one.name == port_name and not one.address), None)
    its_node = state.nodes.get(task.node_id)
    if port is None or its_node is None:
        return ""
    if not is_in_mesh or not in_mesh(state.settings, its_node):
        return join_address(task.address, port.host)
    range_ = state.settings.network.range
    if task.number:
        return f"{task_address(range_, its_node.number, task.number)}:{port.target}"
    return f"{gateway(range_, its_node.number)}:{port.host}"


# The document


def document(sites: Sequence[Site], certificates: Mapping[str, Certificate]) -> dict[str, object]:
    """`certificates`: by host."""
    hosts = list(dict.fromkeys(site.host for site in sites))
    servers: dict[str, object] = {
        "http": _server(HTTP_PORT, [_answers(), *_redirect(hosts), _NOTHING]),
        "https": _server(HTTPS_PORT, [*map(_route, sites), _NOTHING])
        | {"tls_connection_policies": [_policy(host) for host in hosts if host in certificates]},
    }
    if not certificates:
        del servers["https"]
    return {
        "admin": {
            "listen": f"unix/{ADMIN_DIRECTORY}/{SOCKET}",
            "origins": [ADMIN_HOST],
            "config": {"persist": False},  # the agent keeps it
        },
        "apps": {
            "http": {"servers": servers},
            "tls": {
                "certificates": {"load_pem": _loaded(certificates)},
                "disable_ocsp_stapling": True,  # no authority that browsers ask for it is left
            },
        },
    }


_NOTHING: dict[str, object] = {
    "handle": [{"handler": "static_response", "status_code": 404, "body": "no such site\n"}]
}


def _server(port: int, routes: list[dict[str, object]]) -> dict[str, object]:
    return {
        "listen": [f":{port}"],
        "automatic_https": {"disable": True},  # certificates are the cluster's
        "protocols": ["h1", "h2"],  # no UDP port is published
        "routes": routes,
    }


def _answers() -> dict[str, object]:
    """Of open challenges, from files: a document that changes ends WebSockets."""
    root, name = f"{DIRECTORY}/{CHALLENGES}", "{http.request.uri.path.file}"
    return {
        "match": [{"path": [f"{CHALLENGES_PATH}*"], "file": {"root": root, "try_files": [name]}}],
        "handle": [
            {"handler": "rewrite", "uri": f"/{name}"},
            {"handler": "file_server", "root": root},
        ],
        "terminal": True,
    }


def _redirect(hosts: list[str]) -> list[dict[str, object]]:
    if not hosts:
        return []
    there = "https://{http.request.host}{http.request.uri}"
    answer = {"handler": "static_response", "status_code": 308, "headers": {"Location": [there]}}
    return [{"match": [{"host": hosts}], "handle": [answer], "terminal": True}]


def _route(site: Site) -> dict[str, object]:
    match: dict[str, object] = {"host": [site.host]}
    if site.path:
        match["path"] = [site.path, f"{site.path}/*"]
    proxy = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": address} for address in site.upstreams],
        "load_balancing": {"try_duration": TRY_FOR, "try_interval": TRY_EVERY},
        # A connection that is kept stays with its task, also with one that is about to end.
        "transport": {
            "protocol": "http",
            "dial_timeout": DIAL_TIMEOUT,
            "keep_alive": {"enabled": False},
        },
    }
    return {"match": [match], "handle": [proxy], "terminal": True}


def _policy(host: str) -> dict[str, object]:
    return {"match": {"sni": [host]}, "certificate_selection": {"any_tag": [host]}}


def _loaded(certificates: Mapping[str, Certificate]) -> list[dict[str, object]]:
    """Each once, with the hosts that it is for: Caddy forgets the tags of a second copy."""
    hosts: dict[Certificate, list[str]] = {}
    for host, certificate in sorted(certificates.items()):
        hosts.setdefault(certificate, []).append(host)
    return [{"certificate": one.chain, "key": one.key, "tags": tags} for one, tags in hosts.items()]
