"""Handlers for /v1/nodes, which list, drain, cordon, label and remove nodes."""

import contextlib
import re

import msgspec

from cube.api import query, render
from cube.api.bodies import (
    Duration,
    check_media_type,
    decode_json,
    read_body,
    read_empty_body,
    read_json,
)
from cube.api.call import JSON, Call, Reply
from cube.api.errors import Problem, invalid
from cube.api.handlers.cluster import theft
from cube.api.handlers.cluster.keys import ca_view_after_theft
from cube.api.handlers.services import TargetGroup
from cube.api.lookup import find_node, shown
from cube.data.protection.leases import removal_blocker
from cube.model import commands
from cube.model.cluster import ClusterState, Node
from cube.model.commands import Body
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done
from cube.model.units import parse_duration_ms
from cube.model.views.answers import Page
from cube.model.views.nodes import NodeChanged, NodeRemoved, NodeView

# maximum number of labels per node; keeps labels manageable and limits the size of the state
LABELS_MAX = 64
LABEL_CHARS_MAX = 253  # maximum length of a label key or value; long enough for a DNS name
_LABEL_KEY = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._/-]{0,251}[A-Za-z0-9])?")


class DrainBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    deadline: Duration = "1h"


class EligibilityBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    eligible: bool


async def list_nodes(call: Call) -> Reply[Page[NodeView]] | Reply[list[TargetGroup]]:
    """List nodes. With `format=prometheus`, return Prometheus scrape targets."""
    state = call.state
    formats = query.words(call.query, "format", query.LIST_FORMATS) or frozenset({"json"})
    if "prometheus" in formats:
        return call.json([_http_sd(call, node) for node in _scrape_nodes(state)])
    nodes = call.api.nodes_in_order.of(state.nodes)
    page, following = query.page_by_name(nodes, lambda node: node.name, call.query)
    status = call.api.cluster.log_status()
    shown = {node.id for node in page}
    members = {
        member.node_id: member for member in call.api.cluster.members() if member.node_id in shown
    }
    now_ms = call.api.now_ms()
    views = tuple(
        render.node_view(state, node, status, members.get(node.id), now_ms) for node in page
    )
    return call.json(Page(views, following, state.index))


def _scrape_nodes(state: ClusterState) -> list[Node]:
    """Return the nodes that have not left the cluster.

    Nodes that are down are included, because a failed scrape is useful information.
    """
    nodes = (node for node in state.nodes.values() if node.status is not NodeStatus.LEFT)
    return sorted(nodes, key=lambda node: node.name)


def _http_sd(call: Call, node: Node) -> TargetGroup:
    """Return the Prometheus scrape target for a node's own metrics."""
    return TargetGroup(
        (node.facts.http_address,),
        {
            "__scheme__": call.api.scheme,
            "__meta_cube_cluster": call.state.cluster_name,
            "__meta_cube_node": node.name,
        },
    )


async def show_node(call: Call) -> Reply[NodeView]:
    """Show a node."""
    node = find_node(call.state, call.path("node"))
    member = next((m for m in call.api.cluster.members() if m.node_id == node.id), None)
    status = call.api.cluster.log_status()
    return call.json(render.node_view(call.state, node, status, member, call.api.now_ms()))


async def remove_node(call: Call) -> Reply[NodeRemoved]:
    """Remove a node from the cluster. The node must be down unless `compromised` is set."""
    data = await read_empty_body(call)
    keep_tokens = query.flag(call.query, "keep_tokens")
    if query.flag(call.query, "compromised"):
        return call.json(await _remove_stolen(call, keep_tokens=keep_tokens))
    if keep_tokens:
        raise Problem("bad_parameter", "keep_tokens requires compromised")
    node_id, name, node = await _find_for_removal(call)
    if node is not None:
        _check_removable(call, node)
        # Demote the voter first, so that a former member never counts towards the quorum. `apply`
        # rejects nodes that cannot be removed.
        voters = {voter.address for voter in call.api.cluster.log_status().voters}
        if node.may_be_removed and node.facts.member in voters:
            await call.api.cluster.remove_vote(node.id)
    proposed = await call.propose(commands.RemoveNode(node_id), data)
    return call.json(NodeRemoved(node_id, name, True, proposed.index))


async def _find_for_removal(call: Call) -> tuple[NodeId, str, Node | None]:
    """Return the id, name and record of the node to remove. May raise Problem."""
    node_ref = call.path("node")
    try:
        node = await call.find(find_node, node_ref)
    except Problem as problem:
        if problem.code != "not_found" or not call.is_repeatable:
            raise
        # An earlier attempt of this request may already have removed the node. The outcome of that
        # attempt is stored under the idempotency key.
        return NodeId(node_ref), node_ref, None
    return node.id, node.name, node


async def _remove_stolen(call: Call, *, keep_tokens: bool) -> NodeRemoved:
    theft.check_request(call)
    node_id, name, node = await _find_for_removal(call)
    if node is not None:
        await _prepare_expulsion(call, node)
    with contextlib.suppress(Unavailable):  # this only keeps recent changes from being overlooked
        await call.catch_up()
    reason = f"node {shown(name)} was compromised"
    result = await theft.lock_out(call, reason, node_id, keep_tokens=keep_tokens)
    ca = ca_view_after_theft(call) if call.api.access.tokens else None
    return NodeRemoved(node_id, name, True, call.state.index, result, ca)


async def _prepare_expulsion(call: Call, node: Node) -> None:
    """Check that the cluster can continue without a compromised node, and move leadership off that node.

    The node remains a voter until it has been removed, so the other voters must form a
    majority on their own.
    """
    cluster = call.api.cluster
    if node.id == cluster.node_id():
        raise Problem(
            "refused",
            f"this request was sent to {node.name}, which must not see the new keys and tokens",
            hint="the same command with --addr set to another node",
        )
    status = cluster.log_status()
    voters = {voter.address for voter in status.voters}
    if node.facts.member not in voters:
        return
    others = [other for other in call.state.nodes.values() if other.id != node.id]
    ready = {other.facts.member for other in others if other.status is NodeStatus.READY}
    if len(voters & ready) <= len(voters) // 2:
        raise Problem(
            "refused",
            f"without {node.name} there would be no quorum",
            hint=f"start or add nodes, or disconnect {node.name} and run cube cluster recover",
        )
    if status.leader == node.facts.member:
        # Transferring leadership merely avoids an election. If the transfer fails, the other voters
        # elect a new leader once they start rejecting this node.
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await cluster.transfer_leadership(None)


def _check_removable(call: Call, node: Node) -> None:
    """Raise Problem if the node's tasks block its removal. Call this before demoting the node.

    The local state may be stale, so `apply` makes the final decision.
    """
    state = call.state
    if node.may_be_removed:
        why = removal_blocker(node, state.tasks_of_node(node.id), state.jobs.get, call.api.now_ms())
        if why:
            raise Problem("refused", why, hint="wait until the task has stopped, and try again")


async def drain_node(call: Call) -> Reply[NodeChanged]:
    """Move a node's tasks to other nodes and stop placing new ones on it.

    A body of `null` cancels the drain. `{"deadline": null}` is rejected as ambiguous.
    """
    node = await call.find(find_node, call.path("node"))
    check_media_type(call, JSON)
    data = await read_body(call)
    deadline_ms: int | None = None
    if data.strip() != b"null":
        try:
            deadline_ms = parse_duration_ms(decode_json(data, DrainBody).deadline)
        except ValueError as error:
            raise invalid("deadline", str(error)) from None
    return await _change(call, node.id, node.name, commands.SetDrain(node.id, deadline_ms), data)


async def set_eligibility(call: Call) -> Reply[NodeChanged]:
    """Cordon a node so that it accepts no new tasks, or uncordon it."""
    node = await call.find(find_node, call.path("node"))
    body, data = await read_json(call, EligibilityBody)
    return await _change(
        call, node.id, node.name, commands.SetEligibility(node.id, body.eligible), data
    )


async def set_labels(call: Call) -> Reply[NodeChanged]:
    """Replace the node labels that were set through the API.

    Labels from the node's configuration are not affected.
    """
    node = await call.find(find_node, call.path("node"))
    labels, data = await read_json(call, dict[str, str])
    if len(labels) > LABELS_MAX:
        raise Problem("invalid", f"{len(labels)} labels; a node can have at most {LABELS_MAX}")
    for key, value in labels.items():
        if not _LABEL_KEY.fullmatch(key):
            raise invalid(
                key[:64], "is not a valid label name; use letters, digits, '.', '_', '/' and '-'"
            )
        if len(value) > LABEL_CHARS_MAX or not value.isprintable():
            raise invalid(key, f"must be at most {LABEL_CHARS_MAX} printable characters")
    return await _change(call, node.id, node.name, commands.SetLabels(node.id, labels), data)


async def _change(call: Call, id_: str, name: str, body: Body, data: bytes) -> Reply[NodeChanged]:
    proposed = await call.propose(body, data)
    outcome = proposed.outcome
    assert isinstance(outcome, Done), outcome
    return call.json(NodeChanged(id_, name, outcome.changed, proposed.index))
