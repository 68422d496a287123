"""Wait until a cluster is healthy again, or as healthy as it was before a change."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from cube.cli.exits import TIMED_OUT, CommandError, clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.cluster_warnings import Topic
from cube.model.finding_records import FindingCode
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
            yield f"{node.name} is not connected to the network between tasks: {node.mesh.reason}"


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
    for job, name, healthy, wanted in _short_groups(now):
        if healthy < (wanted := min(wanted, served.get((job, name), 0))):
            yield f"{job}/{name} has {healthy} of {wanted} healthy tasks"
    # A standby that was still being seeded is worth waiting for, unlike one that had a problem.
    known = {
        one.key
        for one in before.findings
        if not (one.expected and one.code == FindingCode.STANDBY_BEHIND)
    }
    for finding in now.findings:
        is_network = (finding.code, finding.subject) == (FindingCode.WARNING, Topic.NETWORK)
        if finding.key not in known and (is_network or finding.code == FindingCode.STANDBY_BEHIND):
            yield finding.summary


def problems(now: Health) -> list[str]:
    """Return what is wrong with the cluster, including tasks that are merely slow to start."""
    found = [one for one in now.findings if not one.expected]
    return [one.summary for one in found] + [
        f"{job}/{name} has {healthy} of {wanted} healthy tasks"
        for job, name, healthy, wanted in _short_groups(now)
        if all(one.subject != job for one in found)
    ]


def _short_groups(now: Health) -> Iterator[tuple[str, str, int, int]]:
    """Yield the job, the name, and the healthy and wanted tasks of each group that lacks some."""
    for job in now.jobs:
        if job.type in ("service", "system") and job.status not in ("stopping", "stopped"):
            for name, group in job.groups.items():
                if group.healthy < (wanted := group.count - group.completed):
                    yield job.name, name, group.healthy, wanted


def _abilities(node: NodeView) -> set[str]:
    found = {f"its {name} driver" for name, driver in node.drivers.items() if driver.healthy}
    if node.mesh is not None and node.mesh.kind != MeshKind.NONE:
        found.add("the network between tasks")
    return found


def wait(
    client: Client,
    faults: Callable[[Health], Iterator[str]],
    timeout_s: float | None,
    steady_s: float = STEADY_S,
) -> Health:
    """Wait until there have been no faults for `steady_s`. Raise CommandError if they persist."""
    timeout_s = timeout_s or TIMEOUT_S
    started_at = faulty_at = time.monotonic()
    reported: set[str] = set()
    while True:
        try:
            now = read(client)
            found = list(faults(now))
            if not found and time.monotonic() - faulty_at >= steady_s:
                return now
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.status in (401, 403):
                raise
            found = [f"the cluster is not responding: {error}"]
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
