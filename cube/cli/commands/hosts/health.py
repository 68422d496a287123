"""Wait until a cluster is healthy again, or as healthy as it was before a change."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from cube.cli.exits import TIMED_OUT, CommandError, clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.findings import FindingCode, Topic
from cube.model.network.addressing import MeshKind
from cube.model.units import format_duration
from cube.model.views.cluster import RaftView
from cube.model.views.jobs import JobView
from cube.model.views.nodes import NodeView
from cube.model.views.notifications import FindingView

TIMEOUT_S = 600.0
POLL_S = 1.0
# A node that has just returned may still show its old state, so one good answer is not enough.
STEADY_S = 5.0
REPORT_AFTER_S = 10.0


class Health(NamedTuple):
    raft: RaftView
    nodes: list[NodeView]
    jobs: list[JobView]
    findings: tuple[FindingView, ...]


def read(client: Client) -> Health:
    nodes = [node for node in client.nodes() if node.status != "left"]
    return Health(client.raft(), nodes, client.jobs(), client.attention().items)


def unready(now: Health, node_ids: Collection[str]) -> Iterator[str]:
    """Yield what keeps the given nodes from running containers."""
    if not now.raft.quorum:
        yield "the cluster has no quorum"
    nodes = {node.id: node for node in now.nodes}
    for node_id in node_ids:
        node = nodes.get(node_id)
        if node is None:
            yield f"the cluster does not list node {node_id}"
        elif node.status != "ready":
            yield f"{node.name} is {node.status}"
        elif (docker := node.drivers.get("docker")) is not None and not docker.healthy:
            yield f"{node.name} cannot use Docker: {docker.reason}"
        elif node.mesh is not None and node.mesh.kind == MeshKind.NONE:
            yield f"{node.name} is not on the network between tasks: {node.mesh.reason}"


def regressions(now: Health, before: Health) -> Iterator[str]:
    """Yield the ways in which the cluster is worse off than before."""
    if not now.raft.quorum:
        yield "the cluster has no quorum"
    for member in now.raft.voters:
        if member.caught_up is False:
            yield f"{member.name} has not caught up with the log"
    earlier = {node.id: node for node in before.nodes}
    for node in now.nodes:
        if node.status != "ready":
            yield f"{node.name} is {node.status}"
        elif node.id in earlier:
            for lost in sorted(_abilities(earlier[node.id]) - _abilities(node)):
                yield f"{node.name} cannot use {lost}"
    served = {
        (job.name, name): group.healthy for job in before.jobs for name, group in job.groups.items()
    }
    for job in now.jobs:
        is_meant_to_run = job.type in ("service", "system") and not job.status.startswith("stop")
        for name, group in job.groups.items() if is_meant_to_run else ():
            wanted = min(served.get((job.name, name), 0), group.count - group.completed)
            if group.healthy < wanted:
                yield f"{job.name}/{name} has {group.healthy} of {wanted} healthy tasks"
    known = {finding.key for finding in before.findings}
    for finding in now.findings:
        is_network = (finding.code, finding.subject) == (FindingCode.WARNING, Topic.NETWORK)
        if finding.key not in known and (is_network or finding.code == FindingCode.STANDBY_BEHIND):
            yield finding.summary


def _abilities(node: NodeView) -> set[str]:
    found = {f"its {name} driver" for name, driver in node.drivers.items() if driver.healthy}
    if node.mesh is not None and node.mesh.kind != MeshKind.NONE:
        found.add("the network between tasks")
    return found


def wait(
    client: Client, faults: Callable[[Health], Iterator[str]], timeout_s: float | None
) -> Health:
    """Wait until there have been no faults for a while. Raise CommandError if they persist."""
    timeout_s = timeout_s or TIMEOUT_S
    started_at = faulty_at = time.monotonic()
    reported: set[str] = set()
    while True:
        try:
            now = read(client)
            found = list(faults(now))
            if not found and time.monotonic() - faulty_at >= STEADY_S:
                return now
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.status in (401, 403):
                raise
            found = [f"the cluster does not respond: {error}"]
        if found:
            faulty_at = time.monotonic()
            if faulty_at - started_at > timeout_s:
                waited = format_duration(round(timeout_s * 1000))
                what = f"the cluster is not healthy after {waited}"
                raise CommandError(TIMED_OUT, what, "\n".join(found), "cube status")
            if faulty_at - started_at > REPORT_AFTER_S and found[0] not in reported:
                reported.add(found[0])
                note(f"  waiting: {clean(found[0])}")
        time.sleep(POLL_S)
