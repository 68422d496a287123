"""Handlers for the cluster's keys, API tokens and banned nodes.

Secrets arrive already hashed or sealed.
"""

import msgspec

from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.join_tokens import JOIN_LIFETIME_MS, JoinTokenRecord
from cube.model.security.trust import (
    BACKDATE_MS,
    DESCRIPTION_CHARS_MAX,
    GOSSIP_KEYS_MAX,
    HASH_BYTES,
    NODE_CERTIFICATE_MS,
    PEM_CHARS_MAX,
    REMOVED_NODES_MAX,
    SEALED_BYTES_MAX,
    TOKEN_ID_CHARS,
    TOKEN_KEY_BYTES,
    TOKENS_MAX,
    GossipKey,
    RevokeTokens,
    TokenRecord,
)
from cube.statemachine.actors import announce, change_trust
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, one_offs, rotation

# maximum lifetime of an expiring token; a token that must last longer should use "never"
LIFETIME_MS_MAX = 10 * 365 * 86_400_000
# An expired token is neither listed nor counted, but the last ones keep their records. Removing such
# a token can then still say what it could read, and a clock that jumps ahead deletes nothing.
EXPIRED_KEPT = 100


def init(draft: Draft, body: c.InitTrust) -> Outcome:
    """Set up the cluster's CA and gossip key, and the operator's token if one is given."""
    if draft.trust.ca_certificate_pem:
        return Rejected(RejectReason.REFUSED, "this cluster already has a CA")
    if not 0 < len(body.ca_certificate_pem) <= PEM_CHARS_MAX:
        return _invalid("missing or invalid certificate")
    if not 0 < len(body.ca_key_sealed) <= SEALED_BYTES_MAX:
        return _invalid("missing or invalid sealed key")
    error = _hash_error(body.join_token_hash) or _gossip_key_error(body.gossip_key)
    if error:
        return _invalid(error)
    known = [key.id for key in draft.trust.gossip_keys]
    # Compare key ids, because encrypting the same key twice produces different ciphertexts.
    if known and body.gossip_key.id not in known:
        return Rejected(RejectReason.REFUSED, "this cluster already has another gossip key")
    tokens = dict(draft.trust.tokens)
    if body.operator is not None:
        error = _token_error(body.operator)
        if error:
            return _invalid(error)
        operator = msgspec.structs.replace(body.operator, created_at_ms=draft.now_ms)
        tokens[operator.id] = operator
    change_trust(
        draft,
        "trust_created",
        ca_certificate_pem=body.ca_certificate_pem,
        ca_key_sealed=body.ca_key_sealed,
        join_tokens=(_first_join_token(body, draft.now_ms),),
        gossip_keys=draft.trust.gossip_keys or (body.gossip_key,),
        gossip_in_use=draft.trust.gossip_in_use or body.gossip_key.id,
        gossip_changed_index=draft.trust.gossip_changed_index or draft.index,
        tokens=tokens,
    )
    return Done()


def _first_join_token(body: c.InitTrust, now_ms: int) -> JoinTokenRecord:
    """Return the cluster's first join token, which any number of nodes may use."""
    return JoinTokenRecord(
        hash=body.join_token_hash,
        created_at_ms=now_ms,
        expires_at_ms=now_ms + JOIN_LIFETIME_MS,
        description="made with the cluster",
    )


def create_token(draft: Draft, body: c.CreateToken) -> Outcome:
    """Add an API token, which is valid until it expires or is removed."""
    if body.lifetime_ms is not None and not 0 < body.lifetime_ms <= LIFETIME_MS_MAX:
        return _invalid("a token's lifetime must be positive and at most ten years")
    if body.id in draft.trust.tokens:
        return Rejected(RejectReason.REFUSED, f"token {body.id} already exists")
    others = _pruned(draft)
    if len(others) >= TOKENS_MAX:
        return Rejected(
            RejectReason.LIMIT, f"the cluster has reached the limit of {TOKENS_MAX} tokens"
        )
    token = TokenRecord(
        id=body.id,
        hash=body.hash,
        role=body.role,
        created_at_ms=draft.now_ms,
        expires_at_ms=None if body.lifetime_ms is None else draft.now_ms + body.lifetime_ms,
        description=body.description,
        key=body.key,
        app=body.app,
        made_by=draft.actor,
    )
    error = _token_error(token)
    if error:
        return _invalid(error)
    if body.app and (refusal := apps.register(draft, body.app, body.role)):
        return refusal
    change_trust(draft, "token_created", token.id, token.role, tokens={**others, token.id: token})
    return Done()


def _pruned(draft: Draft) -> dict[str, TokenRecord]:
    """Return the tokens without the oldest expired ones, or without any if the table is full."""
    tokens = draft.trust.tokens
    expired = (token for token in tokens.values() if token.is_expired(draft.now_ms))
    newest_first = sorted(expired, key=lambda token: (token.expires_at_ms, token.id), reverse=True)
    deleted = {
        token.id for token in newest_first[EXPIRED_KEPT if len(tokens) < TOKENS_MAX else 0 :]
    }
    return {id_: token for id_, token in tokens.items() if id_ not in deleted}


def note_token_use(draft: Draft, body: c.NoteTokenUse) -> Outcome:
    """Store the time at which tokens were used."""
    tokens = draft.trust.tokens
    used = {
        id_: msgspec.structs.replace(tokens[id_], used_at_ms=draft.now_ms)
        for id_ in body.ids
        if id_ in tokens
    }
    draft.trust = msgspec.structs.replace(draft.trust, tokens=tokens | used)
    return Done(changed=bool(used))


def remove_tokens(draft: Draft, body: c.RemoveToken | RevokeTokens) -> Outcome:
    """Remove one API token, or remove all API and join tokens except those listed.

    The one-off commands that the tokens started are stopped.
    """
    if isinstance(body, c.RemoveToken):
        return _remove_token(draft, body)
    before = draft.trust
    keep = set(body.keep)
    for id_ in sorted(before.tokens.keys() - keep):
        announce(draft, "token_removed", id_)
    for join_token in before.join_tokens:
        announce(draft, "join_token_removed", join_token.id)
    draft.trust = msgspec.structs.replace(
        before,
        tokens={id_: token for id_, token in before.tokens.items() if id_ in keep},
        join_tokens=(),
    )
    has_stopped = one_offs.stop_for_tokens(draft, lambda id_: id_ not in keep)
    return Done(changed=has_stopped or draft.trust != before)


def _remove_token(draft: Draft, body: c.RemoveToken) -> Outcome:
    # A one-off can outlive the record of a token that has expired.
    has_stopped = one_offs.stop_for_tokens(draft, lambda id_: id_ == body.id)
    if body.id not in draft.trust.tokens and not has_stopped:
        return Rejected(RejectReason.NOT_FOUND, "there is no such token")
    # Emit the event first, so that it can still name a caller who removes their own token.
    announce(draft, "token_removed", body.id)
    tokens = {id_: token for id_, token in draft.trust.tokens.items() if id_ != body.id}
    draft.trust = msgspec.structs.replace(draft.trust, tokens=tokens)
    return Done()


def change_gossip_keys(
    draft: Draft, body: c.InstallGossipKey | c.UseGossipKey | c.RemoveGossipKey
) -> Outcome:
    """Dispatch a gossip key rotation command to its handler."""
    match body:
        case c.InstallGossipKey():
            return _install_gossip_key(draft, body)
        case c.UseGossipKey():
            return _use_gossip_key(draft, body)
        case c.RemoveGossipKey():
            return _remove_gossip_key(draft, body)


def _install_gossip_key(draft: Draft, body: c.InstallGossipKey) -> Outcome:
    """Add a gossip key that nodes accept from now on. The first key is used immediately."""
    keys = draft.trust.gossip_keys
    error = _gossip_key_error(body.key)
    if error:
        return _invalid(error)
    if any(key.id == body.key.id for key in keys):
        return Done(changed=False)
    if not rotation.is_sealed_with_valid_key(draft.trust, body.key.sealed):
        return Rejected(RejectReason.REFUSED, rotation.OLD_SEAL)
    if len(keys) >= GOSSIP_KEYS_MAX:
        return Rejected(
            RejectReason.LIMIT, f"there are {GOSSIP_KEYS_MAX} gossip keys; remove an old one first"
        )
    in_use = draft.trust.gossip_in_use or body.key.id
    _change_keys(
        draft,
        "gossip_key_installed",
        body.key.id,
        gossip_keys=(*keys, body.key),
        gossip_in_use=in_use,
    )
    return Done()


def _use_gossip_key(draft: Draft, body: c.UseGossipKey) -> Outcome:
    if all(key.id != body.id for key in draft.trust.gossip_keys):
        return Rejected(RejectReason.NOT_FOUND, "there is no such gossip key")
    if draft.trust.gossip_in_use == body.id:
        return Done(changed=False)
    _change_keys(draft, "gossip_key_used", body.id, gossip_in_use=body.id)
    return Done()


def _remove_gossip_key(draft: Draft, body: c.RemoveGossipKey) -> Outcome:
    keys = tuple(key for key in draft.trust.gossip_keys if key.id != body.id)
    if keys == draft.trust.gossip_keys:
        return Rejected(RejectReason.NOT_FOUND, "there is no such gossip key")
    if draft.trust.gossip_in_use == body.id:
        return Rejected(
            RejectReason.REFUSED, "this gossip key is in use; switch to a different key first"
        )
    _change_keys(draft, "gossip_key_removed", body.id, gossip_keys=keys)
    return Done()


def ban(draft: Draft, node_id: NodeId) -> None:
    """Add the node to the list of removed nodes, whose certificates are rejected.

    An entry is dropped once the node's certificate is certain to have expired. If the list is full,
    the oldest entries are dropped.
    """
    expired_ms = draft.now_ms - NODE_CERTIFICATE_MS - BACKDATE_MS
    removed_nodes = [(id_, at) for id_, at in draft.trust.removed_nodes.items() if at > expired_ms]
    # Sort, because a dict loaded from a snapshot has a different order than one built here.
    removed_nodes = sorted(
        [*removed_nodes, (node_id, draft.now_ms)], key=lambda item: (item[1], item[0])
    )
    removed_nodes = removed_nodes[-REMOVED_NODES_MAX:]
    draft.trust = msgspec.structs.replace(draft.trust, removed_nodes=dict(removed_nodes))


def _change_keys(draft: Draft, kind: str, key: str, **changes: object) -> None:
    change_trust(draft, kind, key, gossip_changed_index=draft.index, **changes)


def _invalid(what: str) -> Rejected:
    return Rejected(RejectReason.INVALID, what)


def _hash_error(hash_: bytes) -> str:
    return "" if len(hash_) == HASH_BYTES else f"a hash must have {HASH_BYTES} bytes"


def _gossip_key_error(key: GossipKey) -> str:
    if not (len(key.id) == TOKEN_ID_CHARS and key.id.isalnum() and key.id.isascii()):
        return f"the id of a gossip key must have {TOKEN_ID_CHARS} letters and digits"
    return "" if 0 < len(key.sealed) <= SEALED_BYTES_MAX else "missing or invalid sealed key"


def _token_error(token: TokenRecord) -> str:
    if not (len(token.id) == TOKEN_ID_CHARS and token.id.isalnum() and token.id.isascii()):
        return f"the id of a token must have {TOKEN_ID_CHARS} letters and digits"
    if len(token.description) > DESCRIPTION_CHARS_MAX or not token.description.isprintable():
        return f"a description can have at most {DESCRIPTION_CHARS_MAX} printable characters"
    if len(token.key) not in (0, TOKEN_KEY_BYTES):
        return f"the key of a token must have {TOKEN_KEY_BYTES} bytes"
    return _hash_error(token.hash)
