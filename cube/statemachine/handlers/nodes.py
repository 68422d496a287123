"""Handlers for node registration, status changes, operator settings and node removal."""

import msgspec

from cube.data.protection.leases import removal_blocker
from cube.data.protection.project_leases import may_hold_leases
from cube.model import commands as c
from cube.model.cluster import Node, NodeFacts
from cube.model.ids import NodeId
from cube.model.job import DriverName, JobType
from cube.model.launch import STATE_FACT
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.outcome import Done, NodeRegistered, Outcome, Rejected, RejectReason, stale_term
from cube.model.reasons import NodeReason
from cube.model.restarts import (
    AWAY_MS_MAX,
    AnnounceRestart,
    AnnounceShutdown,
    Shutdown,
    ShutdownStep,
)
from cube.model.task import Task
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import dns, levels, rotation
from cube.statemachine.handlers.join_tokens import note_arrival
from cube.statemachine.handlers.network import node_number
from cube.statemachine.handlers.node_address import change_address, rebind_tasks
from cube.statemachine.handlers.tasks import end_lease, lose
from cube.statemachine.handlers.trust import ban
from cube.statemachine.handlers.volume_operations import (
    cancel_drain_moves,
    fail_failovers_from,
    fail_operations_of,
)
from cube.statemachine.handlers.volumes import mark_volumes_lost, prune_copies

NODES_MAX = 10_000  # maximum number of nodes per cluster; the scheduler is benchmarked at this size


def register(draft: Draft, body: c.RegisterNode) -> Outcome:
    """Register the node under a unique name, or update the facts of a known node."""
    facts = body.facts
    if draft.trust.is_removed(facts.id):
        return Rejected(
            RejectReason.REFUSED,
            "this node was removed from the cluster; to join again, it needs an empty data "
            "directory",
        )
    node = draft.node(facts.id)
    refusal = levels.refuses_node(draft, facts) or rotation.refuses_node(draft, node, facts)
    if refusal:
        return Rejected(RejectReason.REFUSED, refusal)
    if (node is None or node.facts.member != facts.member) and _has_duplicate_member_name(
        draft, facts
    ):
        return Rejected(
            RejectReason.REFUSED,
            f"another node has already joined at {facts.member}; to join again, this node needs "
            "an empty data directory",
        )
    if node is None:
        if draft.node_count() >= NODES_MAX:
            return Rejected(
                RejectReason.LIMIT, f"the cluster has reached the limit of {NODES_MAX} nodes"
            )
        node = Node(
            id=facts.id,
            name=_free_name(draft, facts.name, facts.id),
            facts=facts,
            number=node_number(draft),
            status_at_ms=draft.now_ms,
            joined_at_ms=draft.now_ms,
        )
        draft.put_node(node, "registered")
        note_arrival(draft, node.id)
        if draft.settings.rebalance:
            draft.rebalance_since_ms = draft.now_ms
        return NodeRegistered(node.id, node.name)
    if node.restarting_until_ms:
        node = msgspec.structs.replace(node, restarting_until_ms=0)
        draft.put_node(node, "restarted")
    if facts != node.facts:
        renamed = facts.name != node.facts.name
        name = _free_name(draft, facts.name, facts.id) if renamed else node.name
        known = msgspec.structs.replace(
            node, facts=facts, name=name, engine_down_at_ms=_engine_down_at_ms(draft, node, facts)
        )
        draft.put_node(known, "facts")
        copy = facts.attributes.get(STATE_FACT, "")
        if copy and copy != node.facts.attributes.get(STATE_FACT):
            word, _, index = copy.partition(" ")
            message = f"cluster state {word} at log entry {index}"
            draft.announce_node(known, "state_copy", message)
        if facts.advertise != node.facts.advertise:
            change_address(draft, node, facts.advertise)
        elif node.facts.local and facts.local_host != node.facts.local:
            rebind_tasks(draft, node)
        return NodeRegistered(node.id, name)
    return NodeRegistered(node.id, node.name)


def _engine_down_at_ms(draft: Draft, node: Node, facts: NodeFacts) -> int:
    before, now = (one.drivers.get(DriverName.DOCKER) for one in (node.facts, facts))
    if before is None or now is None or now.responds:
        return 0
    return draft.now_ms if before.responds else node.engine_down_at_ms


def _has_duplicate_member_name(draft: Draft, facts: NodeFacts) -> bool:
    """Return True if another node has the same Raft member name. The two nodes would share a vote.

    Only nodes that have changed address are checked, because duplicates cannot arise otherwise.
    """
    return any(
        (node.facts.raft_name or facts.raft_name)
        and node.id != facts.id
        and node.facts.member == facts.member
        for node in draft.unordered_nodes()
    )


def _free_name(draft: Draft, wanted: str, node_id: NodeId) -> str:
    """Return the name `wanted`, adding the lowest free suffix (-2, -3, ...) if it is taken."""
    name = wanted
    number = 1
    # The loop ends because the number of nodes is finite.
    while draft.node_named(name) not in (None, node_id):
        number += 1
        name = f"{wanted}-{number}"
    return name


def set_status(draft: Draft, body: c.SetNodeStatus) -> Outcome:
    """Set the node's status. If the node is down, mark its unfinished tasks as lost."""
    if body.term != draft.term:
        return stale_term(body.term, draft.term)
    node = draft.node(body.node_id)
    if node is None:
        return _missing(body.node_id)
    is_down = body.status in (NodeStatus.DOWN, NodeStatus.LEFT)
    if draft.now_ms < node.restarting_until_ms and not is_down:
        # The leader chose this status before it learned that the node was restarting.
        return Rejected(RejectReason.REFUSED, f"node {node.name} is restarting")
    if node.status is body.status:
        if node.status_reason == body.reason:
            return Done(changed=False)
        node = msgspec.structs.replace(node, status_reason=body.reason, restarting_until_ms=0)
        # The node may have held leases until now, so restart its status timer.
        if node.is_braked:
            node = msgspec.structs.replace(node, status_at_ms=draft.now_ms)
        draft.put_node(node, "status")
        return Done()
    draft.put_node(
        msgspec.structs.replace(
            node,
            status=body.status,
            status_reason=body.reason,
            status_at_ms=draft.now_ms,
            restarting_until_ms=0,
            has_waived_leases=node.has_waived_leases and body.status is not NodeStatus.READY,
        ),
        "status",
    )
    if is_down:
        fail_operations_of(draft, node)
        for task in draft.tasks_of_node(node.id):
            if not task.ended:
                lose(draft, task, f"node_{body.status}")
    else:
        fail_failovers_from(draft, node)
    return Done()


def announce_shutdown(draft: Draft, body: AnnounceShutdown) -> Outcome:
    """Record how far the node has come in shutting down, or that it is back."""
    node = draft.node(body.node_id)
    if node is None:
        return _missing(body.node_id)
    shutdown = None
    if body.step is ShutdownStep.STOPPING:
        shutdown = Shutdown(body.tasks)
    elif body.step is ShutdownStep.STOPPED and node.shutdown is not None:
        shutdown = Shutdown(node.shutdown.tasks, node.shutdown.stopped_by_ms or draft.now_ms)
    if shutdown == node.shutdown:
        return Done(changed=False)
    kind = "restarted" if shutdown is None else "shutdown"
    draft.put_node(msgspec.structs.replace(node, shutdown=shutdown), kind)
    return Done()


def announce_restart(draft: Draft, body: AnnounceRestart) -> Outcome:
    """Mark the node as restarting, so that no tasks are placed on it or moved off it.

    The mark stays until the node registers again or the announced restart period expires. The
    project leases end, because nothing would renew them.
    """
    node = draft.node(body.node_id)
    if node is None:
        return _missing(body.node_id)
    if not 0 < body.within_ms <= AWAY_MS_MAX:
        return Rejected(RejectReason.INVALID, f"invalid restart timeout: {body.within_ms} ms")
    if node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
        return Done(changed=False)  # the node's tasks are already marked as lost
    draft.put_node(
        msgspec.structs.replace(
            node,
            status=NodeStatus.SUSPECT,
            status_reason=NodeReason.RESTARTING,
            status_at_ms=draft.now_ms,
            restarting_until_ms=draft.now_ms + body.within_ms,
            has_waived_leases=may_hold_leases(draft.base, node.id),
        ),
        "restarting",
    )
    for task in draft.tasks_of_node(node.id):
        end_lease(draft, task)
    return Done()


def _missing(node_id: str) -> Rejected:
    return Rejected(RejectReason.NOT_FOUND, f"there is no node {node_id}")


def configure_node(draft: Draft, body: c.SetEligibility | c.SetDrain | c.SetLabels) -> Outcome:
    """Apply an operator's change to a node's eligibility, drain or labels.

    A drain lasts until it is cancelled. Cancelling it does not change the node's eligibility.
    """
    node = draft.node(body.node_id)
    if node is None:
        return _missing(body.node_id)
    match body:
        case c.SetEligibility():
            kind = "eligibility"
            is_unchanged = node.eligible == body.eligible
            node = msgspec.structs.replace(node, eligible=body.eligible)
        case c.SetDrain():
            if body.deadline_ms is not None and body.deadline_ms < 0:
                return Rejected(RejectReason.INVALID, "a deadline cannot be negative")
            deadline_ms = None if body.deadline_ms is None else draft.now_ms + body.deadline_ms
            kind = "drain"
            is_unchanged = deadline_ms is None and node.drain_deadline_ms is None
            is_extended = deadline_ms is not None and node.drain_deadline_ms is not None
            node = msgspec.structs.replace(node, drain_deadline_ms=deadline_ms)
            node = node if is_extended else dns.with_drain(draft, node)
            if deadline_ms is None:
                cancel_drain_moves(draft, node)
        case _:
            kind = "labels"
            is_unchanged = node.labels == body.labels
            node = msgspec.structs.replace(node, labels=body.labels)
    if not is_unchanged:
        draft.put_node(node, kind)
    return Done(changed=not is_unchanged)


def _is_completed_work(draft: Draft, task: Task) -> bool:
    """Return True if the task has completed and would be run again if its record were removed."""
    job = draft.job(task.job_id)
    if task.state is not TaskState.COMPLETED or job is None or job.deleted:
        return False
    group = job.group_of(task)
    return job.spec.type is JobType.BATCH or (group is not None and group.one_shot)


def remove(draft: Draft, body: c.RemoveNode) -> Outcome:
    """Remove the node and its task records, except for completed tasks that must not run again.

    The node's volumes are lost.
    """
    node = draft.node(body.node_id)
    if node is None:
        return _missing(body.node_id)
    if not node.may_be_removed and not body.compromised:
        return Rejected(
            RejectReason.REFUSED,
            f"node {node.name} is {node.display_status}; only a node that is down can be removed",
        )
    tasks = draft.tasks_of_node(node.id)
    why = "" if body.compromised else removal_blocker(node, tasks, draft.job, draft.now_ms)
    if why:
        return Rejected(RejectReason.REFUSED, why)
    for task in tasks:
        if _is_completed_work(draft, task):
            draft.put_task(msgspec.structs.replace(task, released=True), "released")
        else:
            draft.drop_task(task)
    fail_operations_of(draft, node)
    mark_volumes_lost(draft, node)
    draft.drop_node(node)
    prune_copies(draft)
    ban(draft, node.id)
    if body.compromised:
        rotation.record_theft(draft)
    return Done()
