"""Handlers for /v1/cluster/ca, rotate-ca and rotate-keys, which show and rotate the CA and keys."""

import msgspec

from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.cluster import theft
from cube.api.render import rfc3339
from cube.model.security.rotation import ca_id
from cube.model.security.trust import DESCRIPTION_CHARS_MAX
from cube.model.views.cluster import CaView, KeyRotation, WaitedFor
from cube.statemachine.handlers.rotation import behind, sealed_with_other_key


class RotateBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    reason: str = ""
    # if True, the rotation also replaces the ACME account and the certificates issued through it
    compromised: bool = False
    # implies `compromised`, and also replaces all tokens; the response has the caller's new one
    revoke_tokens: bool = False


async def show_ca(call: Call) -> Reply[CaView]:
    """Show the cluster's CA certificates and the progress of any rotation."""
    return call.json(ca_view(call))


async def rotate_ca(call: Call) -> Reply[CaView]:
    """Replace the cluster's CA and all its keys. If a rotation is in progress, show it instead.

    With `compromised`, the theft is recorded at once, and another rotation follows that one.
    """
    body, data = await read_json(call, RotateBody)
    if len(body.reason) > DESCRIPTION_CHARS_MAX or not body.reason.isprintable():
        raise Problem(
            "invalid", f"reason: must be at most {DESCRIPTION_CHARS_MAX} printable characters"
        )
    if not call.api.access.tokens:
        raise Problem("refused", "this cluster runs with --insecure and has no keys")
    await call.catch_up()
    is_new = call.state.trust.rotation is None
    if body.revoke_tokens:
        theft.check_request(call)
        result = await theft.lock_out(call, body.reason)
        view = msgspec.structs.replace(ca_view_after_theft(call), theft=result)
        return call.json(view, 202 if view.begun else 200)
    if is_new or body.compromised:
        begin = call.api.tokens.new_ca(body.reason)
        await call.propose(msgspec.structs.replace(begin, compromised=body.compromised), data)
        is_new = is_new and not call.state.trust.is_rotation_due
    return call.json(ca_view(call, begun=is_new), 202 if is_new else 200)


def ca_view_after_theft(call: Call) -> CaView:
    """Return the CA's status after the removal of a stolen node.

    The removal starts a rotation, unless one was already in progress; then it schedules another.
    """
    return ca_view(call, begun=not call.state.trust.is_rotation_due)


def ca_view(call: Call, *, begun: bool = False) -> CaView:
    state = call.state
    trust = state.trust
    rotation = state.trust.rotation
    if not trust.ca_certificate_pem:
        raise Problem("unavailable", "this cluster has no CA yet")
    if rotation is None:
        return CaView(
            id=ca_id(trust.ca_certificate_pem),
            certificates="".join(trust.trusted_cas),
            repeats=trust.is_rotation_due,
            index=state.index,
        )
    lagging = behind(state.nodes.values(), rotation)
    return CaView(
        id=ca_id(rotation.ca_certificate_pem),
        certificates="".join(trust.trusted_cas),
        phase=rotation.phase.value,
        begun_at=rfc3339(rotation.begun_at_ms),
        actor=rotation.actor,
        reason=rotation.reason,
        waiting=tuple(WaitedFor(node.name, node.status.value) for node in lagging),
        secrets=len(sealed_with_other_key(state.stored.values(), rotation.cluster_key_id)),
        nodes=tuple(sorted(state.node_names)),
        begun=begun,
        repeats=trust.is_rotation_due,
        index=state.index,
    )


async def rotate_keys(call: Call) -> Reply[KeyRotation]:
    """Replace the gossip key. Nodes switch to the new key in stages."""
    data = await read_empty_body(call)
    command = call.api.tokens.new_gossip_key(call.secret_seed)
    proposed = await call.propose(command, data)
    return call.json(KeyRotation(command.key.id, proposed.index))
