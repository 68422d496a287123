"""The cluster goes over to another CA and another cluster key (cube.model.security.rotation has
the phases).

What each phase waits for is a function of the state, asked by the leader before it proposes the next one
and here again: no phase begins while a registered node is behind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState, Node, NodeFacts
from cube.model.ids import NodeId
from cube.model.network.certificates import ORDER
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.rotation import CaRotation, ResealedValue, RotationPhase, sealed_with
from cube.model.security.trust import (
    DESCRIPTION_CHARS_MAX,
    PEM_CHARS_MAX,
    SEALED_BYTES_MAX,
    TOKEN_ID_CHARS,
    TrustState,
)
from cube.model.storage.stored_values import (
    FINGERPRINT_BYTES,
    Stored,
    StoredKind,
    StoredRef,
    StoredVersion,
)
from cube.model.storage.stored_values import SEALED_BYTES_MAX as VALUE_SEALED_BYTES_MAX
from cube.statemachine.actors import change_trust
from cube.statemachine.draft import Draft

OLD_SEAL = (
    "sealed with a cluster key that has just been replaced, so nothing was changed; try again"
)
_AFTER = {
    RotationPhase.SPREAD: RotationPhase.RESEAL,
    RotationPhase.RESEAL: RotationPhase.CERTIFY,
    RotationPhase.CERTIFY: None,
}


# What a phase waits for


def behind(nodes: Iterable[Node], rotation: CaRotation) -> list[Node]:
    """The registered nodes that have not done what the phase asks of them, by name. Those that are down
    too: they would be locked out."""
    found = [node for node in nodes if not node.facts.keys.has_done(rotation)]
    return sorted(found, key=lambda node: node.name)


def sealed_otherwise(
    stored: Iterable[Stored], cluster_key_id: str
) -> list[tuple[Stored, StoredVersion]]:
    """The versions of secrets that another cluster key has sealed."""
    return [
        (one, version)
        for one in stored
        if one.kind is StoredKind.SECRET
        for version in one.versions
        if sealed_with(version.data) != cluster_key_id
    ]


def is_sealed_well(trust: TrustState, envelope: bytes) -> bool:
    """False for what was on its way for so long that soon, or already, nobody has its key."""
    key, rotation = sealed_with(envelope), trust.rotation
    if rotation is not None and key == rotation.cluster_key_id:
        return True
    if rotation is not None and rotation.phase is RotationPhase.CERTIFY:
        return False
    return trust.cluster_key_id in ("", key)


def _obstacle(draft: Draft, rotation: CaRotation) -> str:
    """Why the phase is not over; empty: it is."""
    late = behind(draft.every_node(), rotation)
    if late:
        return f"node {late[0].name} is not as far"
    if rotation.phase is RotationPhase.RESEAL and sealed_otherwise(
        draft.every_stored(), rotation.cluster_key_id
    ):
        return "some secrets are sealed with the old key"
    if rotation.phase is RotationPhase.CERTIFY and any(
        sealed_with(key.sealed) != rotation.cluster_key_id for key in draft.trust.gossip_keys
    ):
        return "an old gossip key is in use"
    return ""


# Who is let in


def refuses_node(draft: Draft, node: Node | None, facts: NodeFacts) -> str:
    """Why these facts cannot be a node's; empty: they can. `node`: the one of this id, if there is one."""
    if node is not None:
        known = node.facts.keys.certificate_key
        if known and facts.keys.certificate_key != known:
            return (
                f"node {node.name} is registered with another key; put its node.key back, or start with "
                "an empty data directory as a new node"
            )
        return ""
    # A restored cluster has no nodes: its first one goes on with the rotation.
    if draft.trust.lets_nodes_in or not draft.node_count():
        return ""
    return "the cluster's CA is being replaced; nodes can join once all others know the new one"


def objection(
    state: ClusterState,
    node_id: NodeId,
    certificate_key: str,
    is_issued_by: Callable[[str], bool],
    trusted_cas: Callable[[], Iterable[str]],
) -> str:
    """Why whoever has shown a certificate of this node is not it; empty: it may speak. `is_issued_by`: the
    CA with this certificate has made it. `trusted_cas` returns the CAs that this node's TLS accepts
    now, which after a restart may be newer than its state.

    Who once had the CA's key can make a certificate for any node: for one that is registered it would
    need that node's own key, and for a new one the CA that certifies new nodes. Honest nodes pass
    whatever this node has missed: keys never change, and who is not registered here came later than all
    that this node knows, so its CA is a later one, too.
    """
    node = state.nodes.get(node_id)
    if node is not None:
        known = node.facts.keys.certificate_key
        return f"not the key of node {node.name}" if known and known != certificate_key else ""
    replaced = [pem for pem in (state.trust.outgoing_ca_pem, state.trust.former_ca_pem) if pem]
    # Refusing the replaced CAs is not enough: TLS also accepts an intermediate CA or an issuer's name in
    # another spelling, and an open connection may be older than both.
    if replaced and (any(map(is_issued_by, replaced)) or not any(map(is_issued_by, trusted_cas()))):
        return (
            f"node {node_id} is not registered, and its certificate is of a CA that was replaced; start "
            "it with an empty data directory and a new join token"
        )
    return ""


# Commands


def rotate(draft: Draft, body: c.BeginCaRotation | c.ResealSecrets | c.EndRotationPhase) -> Outcome:
    """A step of a rotation."""
    match body:
        case c.BeginCaRotation():
            return _begin(draft, body)
        case c.ResealSecrets():
            return _reseal(draft, body)
        case c.EndRotationPhase():
            return _end_phase(draft, body)


def _begin(draft: Draft, body: c.BeginCaRotation) -> Outcome:
    wrong = _wrong(draft.trust, body)
    if wrong:
        return Rejected(RejectReason.INVALID, wrong)
    present = draft.trust.rotation
    if (present.cluster_key_id if present is not None else "") != body.replaces:
        return Rejected(RejectReason.REFUSED, "the cluster's CA is being replaced already")
    if present is not None and present.phase is not RotationPhase.SPREAD:
        return Rejected(RejectReason.REFUSED, "all nodes have the new cluster key already")
    rotation = CaRotation(
        ca_certificate_pem=body.ca_certificate_pem,
        ca_key_sealed=body.ca_key_sealed,
        cluster_key_id=body.cluster_key_id,
        begun_at_ms=draft.now_ms if present is None else present.begun_at_ms,
        actor=draft.actor if present is None else present.actor,
        reason=body.reason if present is None else present.reason,
        compromised=body.compromised or (present is not None and present.compromised),
    )
    # Who was removed may know the join tokens, and they name the old CA.
    change_trust(
        draft,
        "ca_rotation_begun",
        rotation=rotation,
        join_token_hash=b"",
        join_token_sealed=b"",
        join_tokens=(),
    )
    return Done()


def _wrong(trust: TrustState, body: c.BeginCaRotation) -> str:
    if not trust.ca_certificate_pem:
        return "this cluster has no CA yet"
    if not 0 < len(body.ca_certificate_pem) <= PEM_CHARS_MAX:
        return "no certificate"
    if body.ca_certificate_pem in (trust.ca_certificate_pem, trust.former_ca_pem):
        return "a CA that the cluster has or had"
    if not 0 < len(body.ca_key_sealed) <= SEALED_BYTES_MAX:
        return "no sealed key"
    key_id = body.cluster_key_id
    if len(key_id) != TOKEN_ID_CHARS or key_id == trust.cluster_key_id:
        return "no id of a new cluster key"
    if sealed_with(body.ca_key_sealed) != key_id:
        return "the CA's key is not sealed with the new cluster key"
    if len(body.reason) > DESCRIPTION_CHARS_MAX or not body.reason.isprintable():
        return f"a reason has at most {DESCRIPTION_CHARS_MAX} printable characters"
    return ""


def _reseal(draft: Draft, body: c.ResealSecrets) -> Outcome:
    rotation = draft.trust.rotation
    if rotation is None or rotation.cluster_key_id != body.cluster_key_id:
        return _stale()
    if rotation.phase is RotationPhase.SPREAD:
        return Rejected(RejectReason.REFUSED, "not every node has the new cluster key")
    changed = False
    for value in body.values:
        if len(value.data) > VALUE_SEALED_BYTES_MAX or len(value.fingerprint) != FINGERPRINT_BYTES:
            return Rejected(RejectReason.INVALID, "no sealed value")
        if sealed_with(value.data) != rotation.cluster_key_id:
            return Rejected(RejectReason.INVALID, "a value that is sealed with another key")
        changed |= _reseal_one(draft, value)
    return Done(changed)


def _reseal_one(draft: Draft, value: ResealedValue) -> bool:
    """False where there is another value now, or none: the leader looks again."""
    stored = draft.stored(StoredRef(StoredKind.SECRET, value.name).key)
    version = None if stored is None else stored.at(value.version)
    if stored is None or version is None or version.fingerprint != value.was:
        return False
    resealed = msgspec.structs.replace(
        version, data=value.data, fingerprint=value.fingerprint, former_fingerprint=value.was
    )
    _put_versions(draft, stored, (resealed if one is version else one for one in stored.versions))
    return True


def _put_versions(draft: Draft, stored: Stored, versions: Iterable[StoredVersion]) -> None:
    draft.put_stored(msgspec.structs.replace(stored, versions=tuple(versions)))


def _end_phase(draft: Draft, body: c.EndRotationPhase) -> Outcome:
    rotation = draft.trust.rotation
    if rotation is None or rotation.cluster_key_id != body.cluster_key_id:
        return _stale()
    if rotation.phase is not body.phase:
        return Done(changed=False)
    obstacle = _obstacle(draft, rotation)
    if obstacle:
        return Rejected(RejectReason.REFUSED, obstacle)
    following = _AFTER[rotation.phase]
    if following is not None:
        after = msgspec.structs.replace(rotation, phase=following)
        change_trust(draft, f"ca_rotation_{following}", rotation=after)
        return Done()
    _forget_fingerprints(draft)
    if rotation.compromised:  # not earlier: the new keys must be sealed with the new cluster key
        _expose_site_keys(draft)
    change_trust(
        draft,
        "ca_rotated",
        rotation=None,
        former_ca_pem=draft.trust.ca_certificate_pem,
        ca_certificate_pem=rotation.ca_certificate_pem,
        ca_key_sealed=rotation.ca_key_sealed,
        cluster_key_id=rotation.cluster_key_id,
    )
    return Done()


def _expose_site_keys(draft: Draft) -> None:
    """Mark the ACME account and all ordered certificates for replacement, and cancel the open order.

    The certificates stay in use until their replacements arrive.
    """
    draft.drop_stored(StoredRef(StoredKind.SECRET, ORDER).key)
    for secret in draft.every_stored():
        if not secret.is_users:
            version = msgspec.structs.replace(secret.newest, is_exposed=True)
            draft.put_stored(msgspec.structs.replace(secret, versions=(version,)))
    for one in sorted(draft.certificates.values(), key=lambda one: one.name):
        draft.certificates[one.name] = msgspec.structs.replace(
            one, thefts=one.thefts + 1, failures=0, retry_at_ms=0
        )


def _forget_fingerprints(draft: Draft) -> None:
    """Who has the old cluster key could guess values by them."""
    for stored in draft.every_stored():
        if any(version.former_fingerprint for version in stored.versions):
            versions = (
                msgspec.structs.replace(one, former_fingerprint=b"") for one in stored.versions
            )
            _put_versions(draft, stored, versions)


def _stale() -> Rejected:
    return Rejected(RejectReason.REFUSED, "this rotation is over, or was begun anew")
