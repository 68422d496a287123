"""Handlers for /v1/services, which list the addresses of each service's healthy tasks."""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from cube.api import query
from cube.api.call import Call, Reply
from cube.api.errors import Problem, did_you_mean
from cube.api.lookup import shown
from cube.api.render import rfc3339
from cube.api.render_tasks import task_ip
from cube.model.cluster import ClusterState, Job, in_mesh
from cube.model.exposure import public_ports_of
from cube.model.ids import NodeId
from cube.model.job import GroupSpec
from cube.model.network.addressing import service_address
from cube.model.network.ingress import HTTPS_PORT, site_name, site_port, uses_image_port
from cube.model.own_proxies import web_openings
from cube.model.parsing.addresses import join_address
from cube.model.task import Task, TaskPort
from cube.model.views.answers import Page
from cube.model.views.services import AnswerView, EndpointView, ServiceView, SiteView
from cube.network.core.external import ExternalAddress, external_addresses
from cube.network.core.job_plan import names_of, networks_of
from cube.sites.core.certificate_status import site_view
from cube.sites.core.certified_names import reported_groups

NO_NODE = NodeId("")


class TargetGroup(msgspec.Struct, frozen=True):
    """A group of scrape targets in the format of Prometheus's http_sd_configs."""

    targets: tuple[str, ...]
    labels: dict[str, str]


def services_of(
    state: ClusterState, now_ms: int, job_name: str | None = None, asked: NodeId = NO_NODE
) -> list[ServiceView]:
    """Return the services sorted by name, including those that have no endpoints.

    If a port is reachable on every node, prefer the address of the node whose id is `asked`.
    """
    has_network = any(in_mesh(state.settings, node) for node in state.nodes.values())
    found: list[ServiceView] = []
    for job in state.jobs.values():
        if job.listed and (job_name is None or job.name == job_name):
            found += _Services(state, job, has_network, asked).views(now_ms)
    return sorted(found, key=lambda service: service.name)


class _Services:
    """A builder for the service views of one job."""

    def __init__(self, state: ClusterState, job: Job, has_network: bool, asked: NodeId) -> None:
        self._state = state
        self._job = job
        self._has_network = has_network
        self._live: dict[str, list[Task]] = {}
        for task in state.tasks_under(job):
            if task.live:
                self._live.setdefault(task.group, []).append(task)
        self._answers: dict[tuple[str, str], list[ExternalAddress]] = {}
        for external in external_addresses(state, job, asked):
            self._answers.setdefault((external.group, external.port), []).append(external)

    def views(self, now_ms: int) -> Iterator[ServiceView]:
        job = self._job
        range_ = self._state.settings.network.range
        groups = {**reported_groups(self._state, job), **self._dropped_groups()}
        names = names_of(job, groups)
        for group, spec in groups.items():
            live = self._live.get(group, [])
            serving = [task for task in live if task.serving]
            number = job.addresses.get(group, 0)
            base_view = ServiceView(
                name=f"{job.name}.{group}",
                job=job.name,
                group=group,
                port="",
                protocol="",
                endpoints=(),
                vip=service_address(range_, number) if number and self._has_network else "",
                healthy=len({task.slot for task in serving}),
                count=len(live) if job.spec.is_everywhere(spec) else spec.count,
                names=names[group],
                networks=networks_of(job, spec),
                names_tasks=job.spec.names_tasks(spec),
            )
            # A group without ports is still reachable by name, on any port.
            if (number and not spec.ports) or uses_image_port(spec):
                sites = site_views(self._state, spec, now_ms)
                yield replace(base_view, endpoints=self._by_address(serving), sites=sites)
            for port, port_spec in spec.ports.items():
                yield replace(
                    base_view,
                    name=f"{job.name}.{group}.{port}",
                    port=port,
                    protocol=port_spec.protocol.value,
                    endpoints=self._at_port(serving, port),
                    target=port_spec.service_number,
                    published=0 if port_spec.address else port_spec.publish,
                    sites=_sites_at(self._state, spec, port, now_ms),
                    answers=tuple(
                        AnswerView(
                            external.url,
                            external.node,
                            external.is_everywhere,
                            external.missing,
                            external.is_local,
                        )
                        for external in self._answers.get((group, port), ())
                    ),
                )

    def _dropped_groups(self) -> dict[str, GroupSpec]:
        """Return the groups that were removed in the job's newest version.

        These groups keep serving until the new version is healthy.
        """
        dropped = {}
        for name, tasks in self._live.items():
            spec = self._state.group_of(tasks[-1])
            if name not in self._job.spec.groups and spec is not None:
                dropped[name] = spec
        return dropped

    def _by_address(self, tasks: list[Task]) -> tuple[EndpointView, ...]:
        nodes = self._state.nodes
        range_ = self._state.settings.network.range
        return tuple(
            EndpointView(task.id, task.name, self._state.name_of_node(task.node_id), address)
            for task in tasks
            if (address := task_ip(task, nodes.get(task.node_id), range_))
        )

    def _at_port(self, tasks: list[Task], name: str) -> tuple[EndpointView, ...]:
        def address(task: Task, port: TaskPort) -> str:
            node = self._state.nodes.get(task.node_id)
            range_ = self._state.settings.network.range
            is_private = not port.address and name not in public_ports_of(self._state, task)
            if is_private and (own := task_ip(task, node, range_)):
                return join_address(own, port.target)
            return join_address(port.address or task.address, port.host)

        return tuple(
            EndpointView(
                task.id,
                task.name,
                self._state.name_of_node(task.node_id),
                address(task, port),
            )
            for task in tasks
            for port in task.ports
            if port.name == name
        )


def _sites_at(
    state: ClusterState, group: GroupSpec, port: str, now_ms: int
) -> tuple[SiteView, ...]:
    """Return the HTTPS sites that lead to the group's port of this name."""
    opening = web_openings(group).get(HTTPS_PORT) if group.own_sites else None
    if opening is not None and opening.port == group.ports[port]:
        return tuple(SiteView(name, "own", "kept by the service") for name in group.own_sites)
    return site_views(state, group, now_ms) if port == site_port(group) else ()


def site_views(state: ClusterState, group: GroupSpec, now_ms: int) -> tuple[SiteView, ...]:
    return tuple(_site_view(state, site, now_ms) for site in group.ingress)


def _site_view(state: ClusterState, site: str, now_ms: int) -> SiteView:
    host = site_name(site).host
    view = site_view(state, host, now_ms)
    known = state.certificates.get(host)
    until = rfc3339(known.until_ms) if known is not None and view.state == "valid" else None
    return replace(view, name=site, until=until)


async def list_services(call: Call) -> Reply[Page[ServiceView]] | Reply[list[TargetGroup]]:
    """List services and the addresses of their healthy tasks.

    With `format=prometheus`, return Prometheus scrape targets.
    """
    formats = query.words(call.query, "format", query.LIST_FORMATS) or frozenset({"json"})
    state = call.state
    job = call.query.get("job")
    asked = call.api.cluster.node_id()
    now_ms = call.api.now_ms()
    services = await call.in_thread(lambda: services_of(state, now_ms, job, asked))
    if "prometheus" in formats:
        name = state.cluster_name
        return call.json([target for s in services if s.port for target in _http_sd(s, name)])
    page, following = query.page_by_name(services, lambda service: service.name, call.query)
    return call.json(Page(tuple(page), following, call.state.index))


def _http_sd(service: ServiceView, cluster: str) -> list[TargetGroup]:
    """Return a service's Prometheus targets. Each task gets its own target group and labels."""
    return [
        TargetGroup(
            (endpoint.address,),
            {
                "__meta_cube_cluster": cluster,
                "__meta_cube_service": service.name,
                "__meta_cube_job": service.job,
                "__meta_cube_group": service.group,
                "__meta_cube_port": service.port,
                "__meta_cube_task": endpoint.task,
                "__meta_cube_node": endpoint.node,
            },
        )
        for endpoint in service.endpoints
    ]


async def show_service(call: Call) -> Reply[ServiceView]:
    """Show a service and the addresses of its healthy tasks."""
    name = call.path("service")
    state = call.state
    asked = call.api.cluster.node_id()
    now_ms = call.api.now_ms()
    job = name.partition(".")[0]
    found = await call.in_thread(lambda: services_of(state, now_ms, job, asked))
    services = {service.name: service for service in found}
    if name not in services:
        hint = did_you_mean(name, services) or "cube service ls"
        raise Problem("not_found", f"there is no service {shown(name)}", hint=hint)
    return call.json(services[name])
