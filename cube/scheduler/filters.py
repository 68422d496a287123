"""Filters that decide whether a node can take one more task of a group.

A filter returns None to accept the node, or a Reason to reject it. The scan over all nodes
(mirror.py) calls `STATIC_FILTERS` once for each distinct set of group requirements. The scan
has its own vectorised versions of the other filters (NodeTable.checks, candidates.py).
tests/property/test_scheduler_walks.py checks that both versions agree.

The design follows moby/swarmkit manager/scheduler/filter.go.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import assert_never

import msgspec

from cube.model.attributes import attribute, format_condition, satisfies
from cube.model.cluster import ClusterState, Job, Node, port_key
from cube.model.diagnostics.explain import NodeExplanation, Obstacle, Reason
from cube.model.exposure import Restriction, restriction_of, unenforced
from cube.model.ids import NodeId
from cube.model.images.platforms import mismatch
from cube.model.job import Constraint, DriverName, GroupSpec, Protocol
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import StopReason
from cube.model.resources import Resources
from cube.model.restarts import restarting
from cube.model.security.privileges import (
    ALLOW,
    denial_message,
    missing_privileges,
    required_privileges,
    required_process_privileges,
)
from cube.model.task import Task
from cube.model.units import format_cores, format_duration, format_size, listed
from cube.scheduler.ports import awaited_port
from cube.scheduler.work import PlacementRequest

NAMED_MAX = 3  # maximum number of nodes that a message names for each obstacle


class Context(msgspec.Struct, frozen=True):
    """The inputs to a placement filter, other than the node.

    `on_node` maps each node to the number of the group's unfinished tasks on it. `avoid_until_ms`
    lists the nodes that recently rejected this task. `platforms` comes from state.platforms_of().
    A task `is_in_place` if its slot already belongs on the node, so that it is not new work there.
    """

    state: ClusterState
    group: GroupSpec
    now_ms: int
    on_node: Mapping[NodeId, int] = {}
    avoid_until_ms: Mapping[NodeId, int] = {}
    platforms: tuple[str, ...] = ()
    is_in_place: bool = False


def context_of(state: ClusterState, request: PlacementRequest, now_ms: int) -> Context:
    platforms = state.platforms_of(request.job, request.spec, request.version)
    return Context(
        state, request.spec, now_ms, request.on_node, request.avoid, platforms, request.is_in_place
    )


class NodeSelector(msgspec.Struct, frozen=True):
    """The requirements that a node must meet to run a group's tasks.

    `STATIC_FILTERS` depend only on these requirements, so groups with equal requirements can
    share filter results.
    """

    driver: str
    permissions: tuple[str, ...]  # values that the driver's ALLOW attribute must contain
    constraints: tuple[Constraint, ...]
    platforms: tuple[str, ...] = ()  # those of the image, if they are known
    wanted_platform: str = ""
    is_in_place: bool = False
    restriction: Restriction | None = None


def selector_of(
    group: GroupSpec, platforms: tuple[str, ...] = (), is_in_place: bool = False
) -> NodeSelector:
    permissions: tuple[str, ...] = ()
    if group.driver is DriverName.PROCESS:
        permissions = required_process_privileges(group.user)
    elif group.driver is DriverName.DOCKER:
        permissions = required_privileges(group.docker, group.mounts)
    return NodeSelector(
        group.driver.value,
        permissions,
        group.placement.constraints,
        platforms,
        group.docker.platform,
        is_in_place,
        restriction_of(group),
    )


Filter = Callable[[Context, Node], Reason | None]
StaticFilter = Callable[[NodeSelector, Node], Reason | None]


def status(context: Context, node: Node) -> Reason | None:
    """Reject a node that is not ready."""
    if node.status is NodeStatus.READY:
        return None
    if node.restarting_until_ms:
        description = restarting(node.restarting_until_ms, context.now_ms)
        return Reason(Obstacle.NOT_READY, f"node is {description}", "ready", "restarting")
    why = f" ({node.display_reason})" if node.status_reason else ""
    return Reason(
        Obstacle.NOT_READY, f"node is {node.status.value}{why}", "ready", node.status.value
    )


def eligibility(context: Context, node: Node) -> Reason | None:
    if node.eligible:
        return None
    return Reason(Obstacle.INELIGIBLE, "node is cordoned", "eligible", "cordoned")


def draining(context: Context, node: Node) -> Reason | None:
    if node.drain_deadline_ms is None:
        return None
    return Reason(Obstacle.DRAINING, "node is being drained", "not draining", "draining")


def driver(selector: NodeSelector, node: Node) -> Reason | None:
    """Reject a node on which the group's driver is missing, unhealthy or low on disk space."""
    name = selector.driver
    info = node.facts.drivers.get(name)
    if info is None:
        hint = f'to enable it, set [drivers.{name}] enabled = "on" on the node'
        return Reason(Obstacle.DRIVER, f"no {name} driver: {hint}", name, "none")
    if info.is_low_on_disk and not selector.is_in_place:
        return Reason(Obstacle.LOW_DISK, f"disk is nearly full: {info.reason}")
    if info.works:
        return None
    return Reason(
        Obstacle.DRIVER, f"driver {name} is not healthy: {info.reason}", name, "unhealthy"
    )


def allowed(selector: NodeSelector, node: Node) -> Reason | None:
    """Reject a node whose operator does not grant the host permissions that the group needs."""
    info = node.facts.drivers.get(selector.driver)
    missing = missing_privileges(
        selector.permissions, None if info is None else info.attributes.get(ALLOW)
    )
    if not missing:
        return None
    return Reason(Obstacle.NOT_ALLOWED, f"node {denial_message(missing, selector.driver)}")


def isolation(selector: NodeSelector, node: Node) -> Reason | None:
    """Reject a node outside the task network if the group depends on that network's firewall."""
    what = unenforced(selector.restriction, node)
    if what is None or node.facts.mesh.has_addresses:
        return None
    why = f" ({node.facts.mesh.reason})" if node.facts.mesh.reason else ""
    message = f"node cannot enforce {what}, because it is outside the task network{why}"
    return Reason(Obstacle.NO_NETWORK, message)


def platform(selector: NodeSelector, node: Node) -> Reason | None:
    """Reject a node whose processor cannot run the group's image."""
    return _foreign(selector.platforms, selector.wanted_platform, node)


def _foreign(platforms: tuple[str, ...], wanted: str, node: Node) -> Reason | None:
    message = mismatch(platforms, wanted, node.processor) if platforms or wanted else ""
    return Reason(Obstacle.PLATFORM, message) if message else None


def constraints(selector: NodeSelector, node: Node) -> Reason | None:
    """Reject a node that violates one of the group's constraints, naming the first violation."""
    return _unmet(node, selector.constraints)


def _unmet(node: Node, conditions: Iterable[Constraint]) -> Reason | None:
    for constraint in conditions:
        if not satisfies(node, constraint):
            have = attribute(node, constraint.attribute)
            return Reason(
                Obstacle.CONSTRAINT,
                f"constraint {format_condition(constraint)} is not met",
                format_condition(constraint),
                "not set" if have is None else have,
            )
    return None


def rejected_here(context: Context, node: Node) -> Reason | None:
    until_ms = context.avoid_until_ms.get(node.id, 0)
    if until_ms <= context.now_ms:
        return None
    left = format_duration(until_ms - context.now_ms)
    return Reason(
        Obstacle.REJECTED_HERE, f"node rejected this task; next attempt in {left}", "", left
    )


def unsuited(group: GroupSpec, node: Node) -> Reason | None:
    """Return the reason why the group's existing tasks cannot stay on the node, or None.

    Temporary conditions, such as an unhealthy driver or a node that is not accepting tasks, do not
    count. Neither does the image's platform, which matters only for starting a task.
    """
    selector = selector_of(group)
    if selector.driver not in node.facts.drivers:
        return driver(selector, node)
    return allowed(selector, node) or _unmet(
        node,
        [
            constraint
            for constraint in selector.constraints
            if _is_known(node, constraint.attribute)
        ],
    )


def can_run_image(group: GroupSpec, node: Node, platforms: tuple[str, ...]) -> bool:
    return _foreign(platforms, group.docker.platform, node) is None


def is_suitable_for(group: GroupSpec, node: Node, platforms: tuple[str, ...]) -> bool:
    """Return True if only temporary conditions could keep a new task of the group off the node."""
    obstacle = unsuited(group, node) or isolation(selector_of(group), node)
    return obstacle is None and can_run_image(group, node, platforms)


def nodes_of_everywhere(
    state: ClusterState, job: Job, group: GroupSpec, tasks: Iterable[Task]
) -> list[Node]:
    """Return the nodes on which a group that runs on every node should have a task.

    A node that has one of the group's `tasks` counts even if it cannot run the newest image. An
    update to such an image then fails and is rolled back, instead of stopping the tasks for good.
    Only a change of the job's `platform` to that of other nodes takes the tasks away.
    """
    platforms = state.platforms_of(job, group)
    nodes = [node for node in state.nodes.values() if unsuited(group, node) is None]
    able = {node.id for node in nodes if can_run_image(group, node, platforms)}
    if len(able) == len(nodes):
        return nodes
    used = {
        task.node_id
        for task in tasks
        if (task.live or task.stop_reason is StopReason.UPDATE)
        and not (able and (job.group_of(task) or group).docker.platform != group.docker.platform)
    }
    return [node for node in nodes if node.id in able or node.id in used]


def _is_known(node: Node, name: str) -> bool:
    """Return True if the attribute's value is currently known.

    A driver reports its attributes only while it is healthy. During an engine restart, the
    attributes therefore count as unknown rather than absent.
    """
    if not name.startswith("driver."):
        return True
    info = node.facts.drivers.get(name.split(".")[1])
    return info is None or info.works


def may_ever_take(group: GroupSpec, node: Node, platforms: tuple[str, ...], since_ms: int) -> bool:
    """Return True if the node could run a task of the group, assuming that it had no other tasks.

    The node must either accept tasks now or have become unavailable after `since_ms`.
    """
    has_capacity = group.resources.fits_in(node.facts.capacity)
    is_away = node.status in (NodeStatus.SUSPECT, NodeStatus.DOWN) and node.status_at_ms > since_ms
    is_available = node.accepts_tasks or is_away
    return is_available and has_capacity and is_suitable_for(group, node, platforms)


def max_per_node(context: Context, node: Node) -> Reason | None:
    limit = context.group.placement.max_per_node
    have = context.on_node.get(node.id, 0)
    if limit == 0 or have < limit:
        return None
    return Reason(
        Obstacle.MAX_PER_NODE,
        f"already runs {have} of its replicas",
        f"at most {limit}",
        str(have),
    )


def _has_enough(
    code: Obstacle, amount: Callable[[Resources], int], format_amount: Callable[[int], str]
) -> Filter:
    """Return a filter that checks whether a node has enough of one kind of resource."""

    def check(context: Context, node: Node) -> Reason | None:
        need, have = amount(context.group.resources), amount(context.state.free(node))
        if need == 0 or need <= have:
            return None
        return Reason(
            code, f"not enough {code}", format_amount(need), f"{format_amount(max(have, 0))} free"
        )

    return check


cpu = _has_enough(Obstacle.CPU, lambda resources: resources.cpu_milli, format_cores)
memory = _has_enough(Obstacle.MEMORY, lambda resources: resources.memory_bytes, format_size)
disk = _has_enough(Obstacle.DISK, lambda resources: resources.disk_bytes, format_size)


def static_ports(context: Context, node: Node) -> Reason | None:
    used = context.state.ports.get(node.facts.advertise)
    if not used:
        return None
    for name in sorted(context.group.ports):
        port = context.group.ports[name]
        holder = used.get(port_key(port.host, port.protocol)) if port.host else None
        if holder is not None:
            task = context.state.tasks.get(holder)
            holder_name = task.name if task is not None else holder
            wanted = f"{port.host}/{port.protocol.value}"
            return Reason(
                Obstacle.PORT, f"port {wanted} is in use by {holder_name}", wanted, holder_name
            )
    found = awaited_port(context.state, node, context.group)
    if found is None:
        return None
    port, task = found
    wanted = f"{port.publish}/{port.protocol.value}"
    return Reason(Obstacle.PORT, f"port {wanted} is still in use by {task.name}", wanted, task.name)


def dynamic_ports(context: Context, node: Node) -> Reason | None:
    facts = node.facts
    used = context.state.ports.get(node.facts.advertise)
    published = context.state.published
    span = range(facts.port_first, facts.port_last + 1)
    for protocol in Protocol:
        ports = [port for port in context.group.ports.values() if port.protocol is protocol]
        wanted = sum(port.host == 0 for port in ports)
        # the group's own static ports that fall inside the dynamic range
        own = {port.host for port in ports if port.host in span}
        taken = len(own) + len(used or ()) + len(published)
        if wanted == 0 or len(span) - taken >= wanted:
            continue
        free = sum(
            port not in own
            and port_key(port, protocol) not in published
            and (used is None or port_key(port, protocol) not in used)
            for port in span
        )
        if free < wanted:
            where = f"{facts.port_first}-{facts.port_last}"
            return Reason(
                Obstacle.PORT_RANGE, f"not enough free ports in {where}", str(wanted), str(free)
            )
    return None


# Filters that check whether the node accepts tasks at all.
ACCEPTING: tuple[Filter, ...] = (status, eligibility, draining)
# Filters for node properties that change only when the node is reconfigured.
STATIC_FILTERS: tuple[StaticFilter, ...] = (driver, allowed, isolation, constraints, platform)
# Filters for the node's remaining capacity.
CAPACITY_FILTERS: tuple[Filter, ...] = (
    rejected_here,
    max_per_node,
    cpu,
    memory,
    disk,
    static_ports,
    dynamic_ports,
)


def reasons(
    context: Context,
    node: Node,
    accepting: tuple[Filter, ...] = ACCEPTING,
    capacity_filters: tuple[Filter, ...] = CAPACITY_FILTERS,
) -> Iterator[Reason]:
    """Yield every reason why the node cannot take one more task, in filter order."""
    selector = selector_of(context.group, context.platforms, context.is_in_place)
    results = itertools.chain(
        (check(context, node) for check in accepting),
        (check(selector, node) for check in STATIC_FILTERS),
        (check(context, node) for check in capacity_filters),
    )
    return (reason for reason in results if reason is not None)


def fits(context: Context, node: Node) -> bool:
    return next(reasons(context, node), None) is None


def summary(code: Obstacle, count: int, total: int) -> str:
    """Summarise a placement problem across nodes, such as `not enough memory on 2 of 3 nodes`."""
    return describe_obstacle(code, f"{count} of {total} nodes", count)


def describe_nodes(nodes: Iterable[NodeExplanation]) -> str:
    """Describe the nodes' obstacles by name, such as `not enough memory on n1, n2; n3 is cordoned`."""
    names: dict[str, list[str]] = {}
    remedies: list[str] = []
    for entry in nodes:
        for code in dict.fromkeys(reason.code for reason in entry.reasons):
            names.setdefault(code, []).append(entry.node)
        remedies += [one.message for one in entry.reasons if one.code == Obstacle.VOLUME_ELSEWHERE]
    problems = [
        describe_obstacle(Obstacle(code), listed(found, NAMED_MAX), len(found))
        for code, found in names.items()
    ]
    return "; ".join(problems + remedies)


def describe_obstacle(code: Obstacle, nodes: str, count: int = 1) -> str:
    """Describe a placement problem on `count` nodes, to which the text refers as `nodes`."""
    are = "is" if count == 1 else "are"
    match code:
        case Obstacle.CPU:
            return f"not enough CPU on {nodes}"
        case Obstacle.MEMORY:
            return f"not enough memory on {nodes}"
        case Obstacle.DISK:
            return f"not enough disk space on {nodes}"
        case Obstacle.LOW_DISK:
            return f"disk nearly full on {nodes}"
        case Obstacle.PORT:
            return f"port in use on {nodes}"
        case Obstacle.PORT_RANGE:
            return f"not enough free ports on {nodes}"
        case Obstacle.CONSTRAINT:
            return f"constraint not met on {nodes}"
        case Obstacle.PLATFORM:
            return f"wrong architecture on {nodes}"
        case Obstacle.NO_NETWORK:
            return f"no task network to enforce `internal` or a login on {nodes}"
        case Obstacle.DRIVER:
            return f"no working driver on {nodes}"
        case Obstacle.NOT_ALLOWED:
            return f"not allowed on {nodes}"
        case Obstacle.MAX_PER_NODE:
            return f"per-node task limit reached on {nodes}"
        case Obstacle.REJECTED_HERE:
            return f"{nodes} rejected it recently"
        case Obstacle.NOT_READY:
            return f"{nodes} {are} not ready"
        case Obstacle.INELIGIBLE:
            return f"{nodes} {are} cordoned"
        case Obstacle.DRAINING:
            return f"{nodes} {are} draining"
        case Obstacle.IN_USE:
            return f"volume or directory in use on {nodes}"
        case Obstacle.SECOND_SERVER:
            return f"another database server uses its directory on {nodes}"
        case Obstacle.VOLUME_ELSEWHERE:
            return f"only some of its volumes are on {nodes}"
        case Obstacle.HELD:
            return f"{nodes} {are} reserved for another job"
        case Obstacle.KEPT:
            return f"capacity is reserved for a failover on {nodes}"
        case _:
            assert_never(code)
