"""Decide whether a cluster has recovered from work on one of its hosts.

The findings alone cannot tell, because they leave out planned work: a node that is restarting, a
voter that is catching up, or a task that is starting. The next host must wait for those too.
"""

from collections.abc import Collection, Iterator, Sequence

import msgspec

from cube.model.cluster_warnings import Topic
from cube.model.finding_records import FindingCode
from cube.model.network.addressing import MeshKind
from cube.model.views.cluster import RaftView
from cube.model.views.jobs import JobView
from cube.model.views.nodes import NodeView
from cube.model.views.notifications import FindingView


class HealthBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A health check. `baseline` comes from an earlier response, whose faults are then tolerated.

    If `node_ids` is set, the check is only that those nodes can run containers.
    """

    baseline: dict[str, int] = {}
    node_ids: tuple[str, ...] = ()


class HealthView(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's health. It has recovered if `waiting_for` is empty.

    `problems` lists the findings and the groups that lack tasks, whether or not they are new.
    """

    waiting_for: tuple[str, ...]
    problems: tuple[str, ...]
    baseline: dict[str, int]


class _Fault(msgspec.Struct, frozen=True):
    """A reason to wait. One with a `key` is tolerated up to the size that the baseline records."""

    summary: str
    key: str | None = None
    size: int = 1


def check_health(
    request: HealthBody,
    raft: RaftView,
    nodes: Sequence[NodeView],
    jobs: Sequence[JobView],
    findings: Sequence[FindingView],
) -> HealthView:
    """Compare the cluster's faults with the request's baseline."""
    faults = [] if raft.quorum else [_Fault("the cluster has no quorum")]
    if request.node_ids:
        faults += _of_chosen_nodes(nodes, request.node_ids)
    else:
        lagging = (voter.name for voter in raft.voters if voter.caught_up is False)
        faults += (_Fault(f"{name} has not caught up with the log") for name in lagging)
        for node in nodes:
            if node.status != "left":
                faults += _of_node(node, node.drivers)
        for job in jobs:
            faults += shortfalls_of(job)
        faults += _of_findings(findings, request.baseline)
    unexpected = [finding for finding in findings if not finding.expected]
    reported = {finding.subject for finding in unexpected}
    problems = [finding.summary for finding in unexpected]
    problems += (
        gap.summary for job in jobs if job.name not in reported for gap in shortfalls_of(job)
    )
    return HealthView(
        waiting_for=tuple(
            fault.summary
            for fault in faults
            if fault.key is None or fault.size > request.baseline.get(fault.key, 0)
        ),
        problems=tuple(problems),
        baseline={fault.key: fault.size for fault in faults if fault.key is not None},
    )


def _of_chosen_nodes(nodes: Sequence[NodeView], node_ids: Sequence[str]) -> Iterator[_Fault]:
    by_id = {node.id: node for node in nodes}
    for node_id in dict.fromkeys(node_ids):
        if node_id in by_id:
            yield from _of_node(by_id[node_id], ["docker"])
        else:
            yield _Fault(f"no node has the id {node_id}")


def _of_node(node: NodeView, drivers: Collection[str]) -> Iterator[_Fault]:
    if node.status != "ready":
        yield _Fault(f"{node.name} is {node.status}")
    for name, driver in node.drivers.items():
        if name in drivers and not driver.healthy:
            summary = f"{node.name} cannot use its {name} driver: {driver.reason}"
            yield _Fault(summary, f"driver/{node.id}/{name}")
    if node.mesh is not None and node.mesh.kind == MeshKind.NONE:
        summary = f"{node.name} is not connected to the network between tasks: {node.mesh.reason}"
        yield _Fault(summary, f"mesh/{node.id}")


def shortfalls_of(job: JobView) -> Iterator[_Fault]:
    """Yield the job's groups that lack healthy tasks. Nothing waits for a preview."""
    if (
        job.preview
        or job.type not in ("service", "system")
        or job.status in ("stopping", "stopped")
    ):
        return
    for name, group in job.groups.items():
        wanted = group.count - group.completed
        if group.healthy < wanted:
            summary = f"{job.name}/{name} has {group.healthy} of {wanted} healthy tasks"
            yield _Fault(summary, f"group/{job.name}/{name}", wanted - group.healthy)


def _of_findings(findings: Sequence[FindingView], known: Collection[str]) -> Iterator[_Fault]:
    """Yield the findings that make it unsafe to take another host offline."""
    for finding in findings:
        if finding.code == FindingCode.STANDBY_BEHIND:
            # A standby that is being seeded is worth waiting for, unlike one that had a problem.
            is_seeding = finding.expected and finding.key not in known
            yield _Fault(finding.summary, None if is_seeding else finding.key)
        elif finding.code == FindingCode.WARNING and finding.subject == Topic.NETWORK:
            yield _Fault(finding.summary, finding.key)
