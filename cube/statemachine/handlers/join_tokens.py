"""Handlers that create, use and remove join tokens.

A token's use is counted before the joining node receives its certificate.
"""

import msgspec

from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.join_tokens import (
    JOIN_TOKENS_MAX,
    JOIN_USES_MAX,
    Enrolled,
    JoinTokenRecord,
    join_token_id,
)
from cube.model.security.trust import DESCRIPTION_CHARS_MAX, HASH_BYTES
from cube.statemachine.actors import change_trust
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.trust import LIFETIME_MS_MAX


def change(draft: Draft, body: c.CreateJoinToken | c.UseJoinToken | c.RemoveJoinToken) -> Outcome:
    """Dispatch a join token command to its handler."""
    match body:
        case c.CreateJoinToken():
            return create(draft, body)
        case c.UseJoinToken():
            return use(draft, body)
        case c.RemoveJoinToken():
            return remove(draft, body)


def create(draft: Draft, body: c.CreateJoinToken) -> Outcome:
    """Add a join token, which admits nodes until it expires, is used up or is removed."""
    error = _validation_error(body)
    if error:
        return Rejected(RejectReason.INVALID, error)
    others = () if body.ends_others else _pruned(draft.trust.join_tokens, draft.now_ms)
    if len(others) >= JOIN_TOKENS_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"the cluster has reached the limit of {JOIN_TOKENS_MAX} join tokens",
        )
    id_ = join_token_id(body.hash)
    if any(token.id == id_ for token in draft.trust.join_tokens):
        return Rejected(RejectReason.REFUSED, f"join token {id_} already exists")
    token = JoinTokenRecord(
        hash=body.hash,
        created_at_ms=draft.now_ms,
        expires_at_ms=None if body.lifetime_ms is None else draft.now_ms + body.lifetime_ms,
        uses=body.uses,
        made_by=draft.actor,
        description=body.description,
    )
    kind = "join_token_rotated" if body.ends_others else "join_token_created"
    change_trust(draft, kind, id_, join_tokens=(*others, token))
    return Done()


def use(draft: Draft, body: c.UseJoinToken) -> Outcome:
    """Record that a node used the join token and is therefore entitled to a certificate."""
    trust = draft.trust
    token = next(
        (candidate for candidate in trust.join_tokens if candidate.hash == body.hash), None
    )
    if token is None:
        return Rejected(RejectReason.NOT_FOUND, "this join token was removed")
    refusal = token.refusal(body.node_id, draft.now_ms)
    if refusal:
        return Rejected(RejectReason.REFUSED, refusal)
    if body.node_id in token.used_by:
        return Done(changed=False)
    used_by = (*token.used_by, body.node_id)[-JOIN_USES_MAX:]
    awaited = (*token.awaited, Enrolled(body.node_id, draft.now_ms))[:JOIN_USES_MAX]
    used = msgspec.structs.replace(token, used_by=used_by, awaited=awaited)
    tokens = tuple(
        used if candidate.hash == body.hash else candidate for candidate in trust.join_tokens
    )
    message = f"admitted node {body.node_id}"
    change_trust(draft, "join_token_used", token.id, message, join_tokens=tokens)
    return Done()


def note_arrival(draft: Draft, node_id: NodeId) -> None:
    """Stop waiting for an enrolled node, because it has registered."""
    tokens = tuple(
        msgspec.structs.replace(
            token, awaited=tuple(one for one in token.awaited if one.node_id != node_id)
        )
        for token in draft.trust.join_tokens
    )
    if tokens != draft.trust.join_tokens:
        draft.trust = msgspec.structs.replace(draft.trust, join_tokens=tokens)


def remove(draft: Draft, body: c.RemoveJoinToken) -> Outcome:
    """Remove a join token. Nodes that already joined with it stay in the cluster."""
    trust = draft.trust
    if all(token.id != body.id for token in trust.join_tokens):
        return Rejected(RejectReason.NOT_FOUND, "there is no such join token")
    remaining = tuple(token for token in trust.join_tokens if token.id != body.id)
    change_trust(draft, "join_token_removed", body.id, join_tokens=remaining)
    return Done()


def _pruned(tokens: tuple[JoinTokenRecord, ...], now_ms: int) -> tuple[JoinTokenRecord, ...]:
    """Return the tokens that are unexpired, or that record an enrolment without a node.

    If their number has reached the limit, also drop the oldest token that admits no new node.
    """
    remaining = tuple(token for token in tokens if token.awaited or not token.is_expired(now_ms))
    if len(remaining) < JOIN_TOKENS_MAX:
        return remaining
    oldest = next(
        (token for token in remaining if token.is_used_up or token.is_expired(now_ms)), None
    )
    return tuple(token for token in remaining if token is not oldest)


def _validation_error(body: c.CreateJoinToken) -> str:
    if len(body.hash) != HASH_BYTES:
        return f"a hash must have {HASH_BYTES} bytes"
    if body.lifetime_ms is not None and not 0 < body.lifetime_ms <= LIFETIME_MS_MAX:
        return "a join token's lifetime must be positive and at most ten years"
    if body.uses is not None and not 0 < body.uses <= JOIN_USES_MAX:
        return f"a join token must allow 1 to {JOIN_USES_MAX} uses, or unlimited uses"
    if len(body.description) > DESCRIPTION_CHARS_MAX or not body.description.isprintable():
        return f"a description can have at most {DESCRIPTION_CHARS_MAX} printable characters"
    return ""
