"""Lock out a thief who has the cluster's keys, on behalf of one request."""

import asyncio
import contextlib

import msgspec

from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.render import rfc3339
from cube.api.security.auth import IDEMPOTENCY_KEY, successor_of
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId, NodeId
from cube.model.network.ingress import DASHBOARD_HEADER
from cube.model.security.trust import ApiToken, NodeToken, TokenRole, format_api_token, secret_hash
from cube.model.stolen_credentials import exposed
from cube.model.views.access import TokenMade
from cube.model.views.theft import RecentNodeView, TheftView

RECENT_MS = 30 * 86_400_000
# The caller's new token is derived from the old one, which the thief may know, and from the
# idempotency key. The key must therefore be too long to guess.
IDEMPOTENCY_KEY_CHARS_MIN = 16


def is_done(call: Call) -> bool:
    """Return True if the request repeats one that has already replaced the caller's token."""
    successor = successor_of(call.request) if call.identity.token_id else None
    return successor is not None and successor.id == call.identity.token_id


def check_request(call: Call) -> None:
    """Raise Problem if the thief could learn the token in the response."""
    if DASHBOARD_HEADER in call.request.headers:
        raise Problem(
            "refused",
            "this request came through the dashboard's site, whose certificate may be stolen too",
            hint="use a node's own address",
        )
    key = call.request.headers.get(IDEMPOTENCY_KEY)
    if call.api.access.tokens and key is not None and len(key) < IDEMPOTENCY_KEY_CHARS_MIN:
        raise Problem(
            "bad_request",
            f"{IDEMPOTENCY_KEY} must have at least {IDEMPOTENCY_KEY_CHARS_MIN} random characters, "
            "because your new token is derived from it",
        )


async def lock_out(
    call: Call, reason: str, node_id: NodeId | None = None, *, keep_tokens: bool = False
) -> TheftView:
    """Remove the node, revoke the tokens and begin a CA rotation, unless `is_done`.

    May raise Problem, Unavailable or OutcomeUnknown.
    """
    before = call.state
    removal = None if node_id is None else c.RemoveNode(node_id, compromised=True)
    token = None
    if is_done(call):
        token = successor_of(call.request)
    elif call.api.access.tokens:
        tokens = before.trust.tokens.values() if keep_tokens else ()
        # The state does not record which node holds a NodeToken, so all of them count as stolen.
        keep = sorted(record.id for record in tokens if record.description not in tuple(NodeToken))
        if call.identity.token_id not in keep:
            token = successor_of(call.request) or call.api.tokens.api_token(None)
        command = c.LockOut(
            removal=removal,
            rotation=msgspec.structs.replace(call.api.tokens.new_ca(reason), compromised=True),
            keep=tuple(keep),
            caller=call.identity.token_id,
            successor=None if token is None else _creation(call, token),
        )
        await _propose(call, command, keep_tokens=keep_tokens)
    elif removal is not None:  # a cluster that runs with --insecure has no keys or tokens
        await call.propose(removal)
    return TheftView(
        token=None if token is None else _token_view(call.state, token),
        # Not Call.in_thread, which may refuse: only this response has the caller's new token.
        exposed=await asyncio.to_thread(exposed, before, node_id or ""),
        recent_nodes=_recent_nodes(call),
    )


def _creation(call: Call, token: ApiToken) -> c.CreateToken:
    own = call.state.trust.tokens.get(call.identity.token_id)
    return c.CreateToken(
        token.id,
        secret_hash(token.secret),
        TokenRole.OPERATOR,
        description="" if own is None else own.description,
        key=call.api.tokens.token_key(token.secret),
    )


async def _propose(call: Call, command: c.LockOut, *, keep_tokens: bool) -> None:
    await call.propose(command, msgspec.json.encode(keep_tokens))
    # A thief who is connected to the leader can append entries until the leader has applied the
    # command. Revoke any tokens among them.
    actor = call.actor if command.successor is None else f"token:{command.successor.id}"
    command_id = call.command_id and CommandId(f"{call.command_id}-0")
    with contextlib.suppress(Unavailable, OutcomeUnknown):
        await call.api.cluster.propose(command.steps()[-1], actor=actor, command_id=command_id)
    call.state = call.api.cluster.state()


def _token_view(state: ClusterState, token: ApiToken) -> TokenMade:
    record = state.trust.tokens.get(token.id)
    return TokenMade(
        id=token.id,
        token=format_api_token(token),
        role=TokenRole.OPERATOR.value,
        description="" if record is None else record.description,
        expires_at=None,
        index=state.index,
    )


def _recent_nodes(call: Call) -> tuple[RecentNodeView, ...]:
    since_ms = call.api.now_ms() - RECENT_MS
    return tuple(
        RecentNodeView(node.name, node.facts.http_address, rfc3339(node.joined_at_ms))
        for node in call.api.nodes_in_order.of(call.state.nodes)
        if node.joined_at_ms > since_ms
    )
