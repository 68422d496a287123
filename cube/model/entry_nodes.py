"""Find the entry nodes, which are the nodes that visitors of sites should be sent to."""

import enum

from cube.model.broken_paths import isolated_nodes
from cube.model.cluster import ClusterState, Job, Node, in_mesh, port_key
from cube.model.exposure import Way
from cube.model.ids import NodeId
from cube.model.job import Protocol
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import task_address
from cube.model.network.ingress import HTTP_PORT, HTTPS_PORT, INGRESS_JOB
from cube.model.own_proxies import web_openings
from cube.model.parsing.addresses import canonical_ip

_PROXY_PORTS = frozenset(port_key(port, Protocol.TCP) for port in (HTTP_PORT, HTTPS_PORT))


class Obstacle(enum.StrEnum):
    """The reason why a node is not an entry node. The first that applies counts."""

    DOWN = "down"  # also while its host shuts down
    DRAINED = "drained"
    PORT_TAKEN = "port_taken"  # another program has port 80 or 443
    ISOLATED = "isolated"  # its proxy cannot reach the tasks on most other nodes
    NO_PROXY = "no_proxy"
    SUSPECT = "suspect"  # also while its agent restarts; the node probably still serves


def entry_nodes(state: ClusterState) -> tuple[Node, ...]:
    """Return the nodes that are ready, are not drained and have a healthy proxy, sorted by name."""
    excluded = obstacles(state)
    found = (node for node in state.nodes.values() if node.id not in excluded)
    return tuple(sorted(found, key=lambda node: node.name))


def obstacles(state: ClusterState) -> dict[NodeId, Obstacle]:
    """Return the obstacle of each node that is not an entry node."""
    with_proxy = _nodes_with_proxy(state)
    isolated = isolated_nodes(state)
    return {
        node.id: obstacle
        for node in state.nodes.values()
        if (obstacle := _obstacle(node, node.id in with_proxy, node.id in isolated))
    }


def _nodes_with_proxy(state: ClusterState) -> set[NodeId]:
    """Return the nodes at which a proxy answers: Cube's if that exists, or else the team's own."""
    if (job := state.job_named(INGRESS_JOB)) is not None:
        return {task.node_id for task in state.tasks_of_job(job.id) if task.live and task.serving}
    own = [
        _nodes_leading_to(state, job, name)
        for job in state.jobs.values()
        if job.listed and not job.stopped
        for name, group in job.spec.groups.items()
        if group.own_sites
    ]
    return set.intersection(*own) if own else set()


def _nodes_leading_to(state: ClusterState, job: Job, name: str) -> set[NodeId]:
    tasks = (task for task in state.tasks_of_job(job.id) if task.group == name)
    nodes = {task.node_id for task in tasks if task.live and task.serving}
    if all(opening.way is Way.PUBLISH for opening in web_openings(job.spec.groups[name]).values()):
        # The tasks' health does not count, so that DNS need not wait for them after a host's death.
        nodes |= {node.id for node in state.nodes.values() if in_mesh(state.settings, node)}
    return nodes


def _obstacle(node: Node, has_proxy: bool, is_isolated: bool) -> Obstacle | None:
    if node.may_be_removed or node.shutdown is not None:
        return Obstacle.DOWN
    if node.drain_deadline_ms is not None:
        return Obstacle.DRAINED
    if not _PROXY_PORTS.isdisjoint(node.facts.mesh.ports_taken):
        return Obstacle.PORT_TAKEN
    if is_isolated:
        return Obstacle.ISOLATED
    if not has_proxy:
        return Obstacle.NO_PROXY
    return None if node.status is NodeStatus.READY else Obstacle.SUSPECT


def public_addresses(node: Node) -> tuple[str, ...]:
    """Return the IP addresses at which visitors reach the node, in their canonical form.

    A node has one, which is that of `--public` or else the advertised one. The result is empty if
    that is a host name (`node.facts.public_host`).
    """
    address = canonical_ip(node.facts.public_host)
    return (address,) if address else ()


def proxy_addresses(state: ClusterState, node_id: NodeId) -> list[str]:
    """Return the addresses that the node's proxies have in the network between tasks, sorted."""
    job = state.job_named(INGRESS_JOB)
    node = state.nodes.get(node_id)
    if job is None or node is None or not node.number:
        return []
    return sorted(
        task_address(state.settings.network.range, node.number, task.number)
        for task in state.tasks_of_job(job.id)
        if task.node_id == node_id and task.number and not task.released
    )
