"""Decide whether the proxy can reach a task at its site's port. See cube.model.closed_ports."""

from collections.abc import Sequence

from cube.model.closed_ports import ClosedPort
from cube.model.cluster import ClusterState, in_mesh
from cube.model.diagnostics.checks import target_of
from cube.model.job import GroupSpec, JobType
from cube.model.network.addressing import task_address
from cube.model.network.ingress import site_port, uses_image_port
from cube.model.own_proxies import WEB_PORTS, web_openings
from cube.model.parsing.addresses import is_loopback
from cube.model.task import Task
from cube.ports.traffic import Listener
from cube.worker.core.local_task import LocalTask


def site_address(state: ClusterState, task: Task, group: GroupSpec, job_type: JobType) -> str:
    """Return the address at which the proxy reaches the task, or "" if it serves no site."""
    is_service = job_type in (JobType.SERVICE, JobType.SYSTEM) and not group.one_shot
    if not (group.site_names and is_service) or task.one_off:
        return ""
    node = state.nodes.get(task.node_id)
    if node is None:
        return ""
    if task.number and in_mesh(state.settings, node):
        return task_address(state.settings.network.range, node.number, task.number)
    if group.own_sites:
        return ""  # its ports may be bound to another address
    # The proxy's connections to the gateway are redirected to the host's address. If that is a
    # loopback address, as in a development cluster, there is nothing reliable to check.
    return "" if is_loopback(node.facts.local_host) else node.facts.local_host


def site_ports(local: LocalTask, task: Task) -> tuple[int, int]:
    """Return the port on which the task must listen, and the one to which the proxy connects."""
    if local.group.own_sites:
        target = min(_own_ports(local.group).values(), default=0)
        return target, target
    if uses_image_port(local.group):
        return local.view.image_port, local.view.image_port
    for port in task.ports:
        if port.name == site_port(local.group):
            target = target_of(port, task.driver)
            return target, target if task.number else port.host
    return 0, 0


def visited_ports(local: LocalTask, task: Task) -> dict[int, int]:
    """Map the ports that visitors use to those at which their requests reach the task."""
    if local.group.own_sites:
        return _own_ports(local.group)
    return dict.fromkeys(WEB_PORTS, site_ports(local, task)[1])


def _own_ports(group: GroupSpec) -> dict[int, int]:
    """Map those of the ports 80 and 443 that the group opens to the container's ports."""
    return {
        number: (opening.port.target or opening.number) + number - opening.number
        for number, opening in web_openings(group).items()
    }


def unopened(local: LocalTask) -> ClosedPort | None:
    """Return the state of the site's port in an attempt that has just started."""
    if local.task is None or not local.site_address:
        return None
    return ClosedPort(site_ports(local, local.task)[0])


def is_covered(address: str, port: int, listeners: Sequence[Listener]) -> bool:
    """Return True if one of the listeners accepts connections to this address and port."""
    is_ipv6 = ":" in address
    return any(
        listener.address == address
        or (listener.address == "0.0.0.0" and not is_ipv6)
        or (listener.address == "::" and (is_ipv6 or not listener.is_ipv6_only))
        for listener in listeners
        if listener.port == port
    )


def diagnose(port: int, listeners: Sequence[Listener], *, was_open: bool) -> ClosedPort:
    """Return a closed port, with the places where the task listens instead."""
    address = min((listener.address for listener in listeners if listener.port == port), default="")
    others = () if address else tuple(sorted({listener.port for listener in listeners}))
    return ClosedPort(port, address, others, was_open).bounded()
