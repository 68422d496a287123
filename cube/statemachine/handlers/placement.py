"""Check a single placement against the current state, because the plan may be stale.

The rejection codes come from cube.model.diagnostics.explain.Reason. Modelled on evaluateNodePlan in
nomad/plan_apply.go.
"""

from __future__ import annotations

from cube.model.cluster import Node, in_mesh, port_key
from cube.model.job import GroupSpec
from cube.model.resources import Resources
from cube.model.task import TaskPort
from cube.statemachine.draft import Draft


def node_refusal(node: Node, used: Resources, need: Resources) -> str | None:
    """Return why the node cannot take a task that needs these resources, or None if it can."""
    if not node.accepts_tasks:
        return "not_ready"
    # Resources.fits_in is inlined to avoid creating an object, because this runs for every task.
    capacity = node.facts.capacity
    if (
        (need.cpu_milli and used.cpu_milli + need.cpu_milli > capacity.cpu_milli)
        or (need.memory_bytes and used.memory_bytes + need.memory_bytes > capacity.memory_bytes)
        or (need.disk_bytes and used.disk_bytes + need.disk_bytes > capacity.disk_bytes)
    ):
        return "capacity"
    return None


def ports_for(
    draft: Draft, node: Node, group: GroupSpec, hosts: tuple[int, ...]
) -> tuple[TaskPort, ...] | None:
    """Return the task's ports for the given host ports, or None if any is unavailable.

    `hosts` is ordered by port name. A host port is unavailable if it is taken, differs from the
    requested static port, is outside the node's range or is published by a job. On a node outside
    the mesh, the task may take its group's published port itself.
    """
    if len(hosts) != len(group.ports):
        return None
    if not hosts:
        return ()
    publishes = not in_mesh(draft.settings, node)
    ports: list[TaskPort] = []
    used: set[int] = set()
    for name, host in zip(sorted(group.ports), hosts, strict=True):
        port_spec = group.ports[name]
        if port_spec.host != 0 and host != port_spec.host:
            return None
        is_published = publishes and host == port_spec.publish
        is_in_range = node.facts.port_first <= host <= node.facts.port_last
        if port_spec.host == 0 and not (is_published or is_in_range):
            return None
        key = port_key(host, port_spec.protocol)
        if port_spec.host == 0 and not is_published and draft.publisher(key) is not None:
            return None
        if key in used or draft.port_holder(node.facts.advertise, key) is not None:
            return None
        used.add(key)
        ports.append(
            TaskPort(name, host, port_spec.target or host, port_spec.protocol, port_spec.address)
        )
    return tuple(ports)
