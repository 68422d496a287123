"""Add the cluster network's settings to a task's launch spec."""

from collections.abc import Callable

import msgspec

from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState, Job, in_mesh
from cube.model.diagnostics.refusals import PORT_TAKEN
from cube.model.errors import DriverFailed
from cube.model.exposure import restriction_of, unenforced
from cube.model.ids import NodeId
from cube.model.job import DockerOptions, DriverName
from cube.model.launch import Launch
from cube.model.network.addressing import MeshKind, gateway, task_address
from cube.model.network.drills import OPEN_COMMAND, way_out
from cube.model.network.service_names import NoAddress
from cube.model.parsing.addresses import is_host_ipv4, join_address
from cube.model.task import Task
from cube.network.core.job_plan import networks_of
from cube.network.core.service_address import address_of, client_of, variables
from cube.network.egress_loop import EgressLoop, is_on_bridge
from cube.network.network_loop import NetworkLoop
from cube.sites.site_loop import SiteLoop


class LaunchNetworks:
    """A helper that fills in the network settings of launch specs from the cluster state."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        states: States,
        loop: NetworkLoop | None,
        parent_of: Callable[[int], str],
        sites: SiteLoop | None = None,
        search_domains: Callable[[], tuple[str, ...]] = tuple,
        is_local: Callable[[str], bool] = lambda _: True,
        egress: EgressLoop | None = None,
    ) -> None:
        """Create the helper.

        `loop` is None if the task network is not set up in this host's kernel. `parent_of` maps a
        node's subnet number to the interface that containers attach to. `sites` adds the settings
        that proxies need. `search_domains` returns the host's DNS search domains.
        `is_local` tells whether this host has an IPv4 address. `egress` is None if this agent
        cannot filter the traffic of containers.
        """
        self._is_local = is_local
        self.egress = egress
        self._sites = sites
        self._search_domains = search_domains
        self._node_id = node_id
        self._states = states
        self._loop = loop
        self._parent_of = parent_of

    def complete(self, launch: Launch) -> Launch:
        """Return the launch spec with the task's network address filled in.

        If the task has no address, return the spec without network settings.
        """
        state = self._states.state
        node = state.nodes.get(self._node_id)
        task = state.tasks.get(launch.task_id)
        settings = state.settings.network
        if node is None or task is None:
            return launch
        mesh = node.facts.mesh
        if launch.partner and in_mesh(state.settings, node):
            resolver = gateway(settings.range, node.number)
            options = _partner_options(state, task)
            return msgspec.structs.replace(
                launch, resolver=resolver, dns_search=options.dns_search, dns_opt=options.dns_opt
            )
        if launch.network is None:
            return launch
        if task.number and node.number and mesh.has_addresses and settings.enabled:
            network = msgspec.structs.replace(
                launch.network,
                address=task_address(settings.range, node.number, task.number),
                gateway=gateway(settings.range, node.number),
                parent=self._parent_of(node.number),
            )
            return msgspec.structs.replace(launch, network=network)
        if settings.enabled and mesh.kind is MeshKind.ENGINE:
            names = dict.fromkeys((*launch.network.names, *_engine_names(state, task)))
            network = msgspec.structs.replace(launch.network, names=tuple(names))
            return msgspec.structs.replace(launch, network=network)
        return msgspec.structs.replace(launch, network=None)

    async def ready(self, launch: Launch) -> Launch:
        """Wait until the task may start, then return its completed launch spec.

        The spec includes the task's network settings and service addresses. May raise DriverFailed.
        """
        self._check_addresses(launch)
        wants_network = launch.network is not None
        launch = self.complete(self._with_services(launch))
        if not launch.dns_search:
            launch = msgspec.structs.replace(launch, dns_search=self._search_domains())
        self._check_has_no_way_out(launch)
        if wants_network and not (launch.network and launch.network.address):
            self._check_needs_no_firewall(launch)
        if wants_network and launch.network is None:
            self._check_may_use_bridge(launch)
        if launch.network is not None and launch.network.address and self._loop is not None:
            await self._loop.wait_until_connected(launch.task_id)
        elif self.egress is not None and self._is_on_bridge(launch):
            mac_address = await self.egress.admit(launch.task_id)
            launch = msgspec.structs.replace(launch, mac_address=mac_address)
        return launch if self._sites is None else self._sites.ready(launch)

    def _is_on_bridge(self, launch: Launch) -> bool:
        state = self._states.state
        return (task := state.tasks.get(launch.task_id)) is not None and is_on_bridge(state, task)

    def _check_addresses(self, launch: Launch) -> None:
        """Raise DriverFailed if a port is limited to an address that this host does not have."""
        task = self._states.state.tasks.get(launch.task_id)
        for port in () if task is None else task.ports:
            if is_host_ipv4(port.address) and not self._is_local(port.address):
                message = (
                    f"this node does not have the address {port.address} for port {port.host}; add a "
                    "placement constraint for the node that has it"
                )
                raise DriverFailed(PORT_TAKEN, message, transient=False)

    def _check_has_no_way_out(self, launch: Launch) -> None:
        """Raise DriverFailed if this is a drill, and the task could reach the outside."""
        state = self._states.state
        if not state.settings.network.is_closed:
            return
        task = state.tasks.get(launch.task_id)
        group = None if task is None else state.group_of(task)
        has_address = launch.network is not None and bool(launch.network.address)
        why = "it has been removed" if group is None else way_out(group, has_address=has_address)
        if why:
            message = (
                f"a drill does not start a task that could reach the outside, and {why}; "
                f"to allow that for all tasks, run {OPEN_COMMAND}, and cube restart {launch.job}"
            )
            raise DriverFailed("not_allowed", message, transient=False)

    def _check_needs_no_firewall(self, launch: Launch) -> None:
        """Raise DriverFailed if the task asks for something that only the task network enforces."""
        state = self._states.state
        node = state.nodes.get(self._node_id)
        task = state.tasks.get(launch.task_id)
        group = None if task is None else state.group_of(task)
        if node and group and (what := unenforced(restriction_of(group), node)):
            message = (
                f"this task has no address in the network between tasks, which enforces {what}"
            )
            raise DriverFailed("not_allowed", message, transient=False)

    def _check_may_use_bridge(self, launch: Launch) -> None:
        """Raise DriverFailed unless a container without an address may use the default bridge.

        Every container on the node can reach that bridge. Without this check, an application could
        use up the node's addresses in order to force other jobs' new containers onto the bridge,
        where they would be exposed.
        """
        state = self._states.state
        node = state.nodes.get(self._node_id)
        if state.apps and node is not None and in_mesh(state.settings, node):
            message = (
                "this task was not assigned an address in the network between tasks; if this "
                f"happens again, run fewer containers on node {node.name}"
            )
            raise DriverFailed("not_allowed", message, transient=False)

    def _with_services(self, launch: Launch) -> Launch:
        """Return the launch spec with environment variables added for stable service addresses."""
        state = self._states.state
        node = state.nodes.get(self._node_id)
        task = state.tasks.get(launch.task_id)
        job = None if task is None else _whole_job(state, task)
        if node is None or task is None or job is None:
            return launch
        env = variables(state, node, job) if task.driver == DriverName.PROCESS else {}
        group = state.group_of(task)
        if group is None:
            return launch
        client = client_of(group, job.name, job.spec.groups)
        for name, text in launch.env_services.items():
            found = state.service_named(text, job.name)
            if isinstance(found, NoAddress):
                raise DriverFailed("service_missing", f"env {name}: {found.text}", transient=True)
            address = address_of(state, node, client, found)
            if isinstance(address, NoAddress):
                message = f"env {name}: {text} has no stable address on this node: {address.text}"
                raise DriverFailed("network_missing", message, transient=False)
            env[name] = join_address(*address)
        return msgspec.structs.replace(launch, env=env | launch.env, env_services={})


def _whole_job(state: ClusterState, task: Task) -> Job | None:
    """Return the task's job, or its parent for a one-off, whose own job has only one group."""
    job = state.jobs.get(task.job_id)
    return state.jobs.get(job.parent, job) if job is not None and task.one_off else job


def _engine_names(state: ClusterState, task: Task) -> list[str]:
    """Return the aliases that stand in for links and SERVICE.NETWORK on the engine's networks."""
    job = state.jobs.get(task.job_id)
    group = state.group_of(task)
    if job is None or group is None or task.one_off:
        return []
    links = [link.partition(":") for other in job.spec.groups.values() for link in other.links]
    own = (task.group, *group.aliases)
    domains = [
        f"{name}_default" if state.job_named(name) else name for name in networks_of(job, group)
    ]
    return [
        *(alias for target, _, alias in links if target in own),
        *(f"{name}.{domain}" for name in own for domain in domains),
    ]


def _partner_options(state: ClusterState, task: Task) -> DockerOptions:
    """Return the Docker options of the group whose network the task shares."""
    job = _whole_job(state, task)
    group = state.group_of(task)
    partner = None if job is None or group is None else job.spec.groups.get(group.partner)
    return DockerOptions() if partner is None else partner.docker
