"""Handlers that rotate the cluster's CA and cluster key.

The phases are described in cube.model.security.rotation. Whether a phase is complete depends only
on the state. The leader checks this before it proposes the next phase, and the handler checks it
again. As a result, no phase starts until every registered node has completed the previous phase.
"""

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
from cube.statemachine.handlers.backup_repository import expose_repository

OLD_SEAL = "the cluster key has just been replaced, so nothing was changed; try again"
_NEXT_PHASE = {
    RotationPhase.SPREAD: RotationPhase.RESEAL,
    RotationPhase.RESEAL: RotationPhase.CERTIFY,
    RotationPhase.CERTIFY: None,
}


# Conditions for completing a phase


def behind(nodes: Iterable[Node], rotation: CaRotation) -> list[Node]:
    """Return the registered nodes that have not completed the current phase, sorted by name.

    Nodes that are down are included, because they would otherwise be locked out.
    """
    found = [node for node in nodes if not node.facts.keys.has_done(rotation)]
    return sorted(found, key=lambda node: node.name)


def sealed_with_other_key(
    stored: Iterable[Stored], cluster_key_id: str
) -> list[tuple[Stored, StoredVersion]]:
    """Return the secret versions that are sealed with a different cluster key."""
    return [
        (secret, version)
        for secret in stored
        if secret.kind is StoredKind.SECRET
        for version in secret.versions
        if sealed_with(version.data) != cluster_key_id
    ]


def is_sealed_with_valid_key(trust: TrustState, envelope: bytes) -> bool:
    """Return True if the envelope was sealed with a cluster key that will remain valid.

    Return False if the key is retired or about to be retired.
    """
    key = sealed_with(envelope)
    rotation = trust.rotation
    if rotation is not None and key == rotation.cluster_key_id:
        return True
    if rotation is not None and rotation.phase is RotationPhase.CERTIFY:
        return False
    return trust.cluster_key_id in ("", key)


def _obstacle(draft: Draft, rotation: CaRotation) -> str:
    """Return why the current rotation phase cannot end yet, or an empty string if it can."""
    lagging = behind(draft.every_node(), rotation)
    if lagging:
        return f"node {lagging[0].name} has not reached this phase yet"
    if rotation.phase is RotationPhase.RESEAL and sealed_with_other_key(
        draft.every_stored(), rotation.cluster_key_id
    ):
        return "some secrets are sealed with the old key"
    if rotation.phase is RotationPhase.CERTIFY and any(
        sealed_with(key.sealed) != rotation.cluster_key_id for key in draft.trust.gossip_keys
    ):
        return "an old gossip key is in use"
    return ""


# Admission of nodes


def refuses_node(draft: Draft, node: Node | None, facts: NodeFacts) -> str:
    """Return why a node cannot register with these facts, or an empty string if it can.

    `node` is the registered node with the same id, if there is one.
    """
    if node is not None:
        known = node.facts.keys.certificate_key
        if known and facts.keys.certificate_key != known:
            return (
                f"node {node.name} is registered with a different key; restore its node.key, or "
                "start with an empty data directory as a new node"
            )
        return ""
    # A restored cluster has no nodes, so its first node is admitted and continues the rotation.
    if draft.trust.admits_nodes or not draft.node_count():
        return ""
    return (
        "the cluster's CA is being replaced; new nodes can join once all existing nodes trust "
        "the new CA"
    )


def rejection_reason(
    state: ClusterState,
    node_id: NodeId,
    certificate_key: str,
    is_issued_by: Callable[[str], bool],
    trusted_cas: Callable[[], Iterable[str]],
) -> str:
    """Return why a peer's certificate for this node is not valid, or "" if it is valid.

    `is_issued_by` returns True if a given CA issued the peer's certificate. `trusted_cas` returns
    the CAs that this node currently accepts for TLS. After a restart, they may be newer than the
    CAs in the node's state.

    An attacker who once had the CA's key can forge a certificate for any node. To pose as a
    registered node, the attacker also needs that node's key. To pose as a new node, the attacker
    needs the CA that currently certifies new nodes.

    Legitimate nodes pass even if the local state is stale. Node keys never change. A node that is
    missing from the local state joined later than all known nodes, so its CA is newer too.
    """
    node = state.nodes.get(node_id)
    if node is not None:
        known = node.facts.keys.certificate_key
        return f"not the key of node {node.name}" if known and known != certificate_key else ""
    replaced = [pem for pem in (state.trust.outgoing_ca_pem, state.trust.former_ca_pem) if pem]
    if state.trust.is_rotation_due:
        replaced += state.trust.trusted_cas
    # Rejecting the replaced CAs is not enough. TLS also accepts an intermediate CA or a different
    # spelling of the issuer's name, and an open connection may predate the replacement.
    if replaced and (any(map(is_issued_by, replaced)) or not any(map(is_issued_by, trusted_cas()))):
        return (
            f"node {node_id} is not registered, and its certificate is from a CA that was replaced; start "
            "it with an empty data directory and a new join token"
        )
    return ""


# Commands


def rotate(draft: Draft, body: c.BeginCaRotation | c.ResealSecrets | c.EndRotationPhase) -> Outcome:
    """Dispatch a CA rotation command to its handler."""
    match body:
        case c.BeginCaRotation():
            return _start(draft, body)
        case c.ResealSecrets():
            return _reseal(draft, body)
        case c.EndRotationPhase():
            return _end_phase(draft, body)


def _start(draft: Draft, body: c.BeginCaRotation) -> Outcome:
    error = _validation_error(draft.trust, body)
    if error:
        return Rejected(RejectReason.INVALID, error)
    current = draft.trust.rotation
    if current is not None and body.compromised and not body.replaces:
        record_theft(draft)
        return Done()
    if (current.cluster_key_id if current is not None else "") != body.replaces:
        return Rejected(RejectReason.REFUSED, "the cluster's CA is already being replaced")
    if current is not None and current.phase is not RotationPhase.SPREAD:
        return Rejected(RejectReason.REFUSED, "all nodes already have the new cluster key")
    rotation = CaRotation(
        ca_certificate_pem=body.ca_certificate_pem,
        ca_key_sealed=body.ca_key_sealed,
        cluster_key_id=body.cluster_key_id,
        begun_at_ms=draft.now_ms if current is None else current.begun_at_ms,
        actor=draft.actor if current is None else current.actor,
        reason=body.reason if current is None else current.reason,
        compromised=body.compromised
        or draft.trust.is_rotation_due
        or (current is not None and current.compromised),
    )
    if body.compromised:
        expose_repository(draft)
    # A removed node may know the join tokens, and the tokens refer to the old CA.
    change_trust(
        draft,
        "ca_rotation_begun",
        rotation=rotation,
        is_rotation_due=False,
        join_tokens=(),
    )
    return Done()


def record_theft(draft: Draft) -> None:
    """Record that the cluster's keys were stolen, including those of a rotation in progress.

    Such a rotation must finish first, because nodes may already depend on its keys.
    """
    expose_repository(draft)
    if draft.trust.rotation is not None:
        change_trust(draft, "ca_rotation_due", is_rotation_due=True, join_tokens=())


def _validation_error(trust: TrustState, body: c.BeginCaRotation) -> str:
    if not trust.ca_certificate_pem:
        return "this cluster has no CA yet"
    if not 0 < len(body.ca_certificate_pem) <= PEM_CHARS_MAX:
        return "missing or invalid certificate"
    if body.ca_certificate_pem in (trust.ca_certificate_pem, trust.former_ca_pem):
        return "the cluster has already used this CA"
    if not 0 < len(body.ca_key_sealed) <= SEALED_BYTES_MAX:
        return "missing or invalid sealed key"
    key_id = body.cluster_key_id
    if len(key_id) != TOKEN_ID_CHARS or key_id == trust.cluster_key_id:
        return "missing or invalid id for the new cluster key"
    if sealed_with(body.ca_key_sealed) != key_id:
        return "the CA's key is not sealed with the new cluster key"
    if len(body.reason) > DESCRIPTION_CHARS_MAX or not body.reason.isprintable():
        return f"a reason can have at most {DESCRIPTION_CHARS_MAX} printable characters"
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
            return Rejected(RejectReason.INVALID, "missing or invalid sealed value")
        if sealed_with(value.data) != rotation.cluster_key_id:
            return Rejected(RejectReason.INVALID, "the value is sealed with another key")
        changed |= _reseal_one(draft, value)
    return Done(changed)


def _reseal_one(draft: Draft, value: ResealedValue) -> bool:
    """Store one re-encrypted secret version and return True.

    Return False if the value has since been changed or removed. The leader then checks again which
    secrets need re-encrypting.
    """
    stored = draft.stored(StoredRef(StoredKind.SECRET, value.name).key)
    version = None if stored is None else stored.at(value.version)
    if stored is None or version is None or version.fingerprint != value.was:
        return False
    resealed = msgspec.structs.replace(
        version, data=value.data, fingerprint=value.fingerprint, former_fingerprint=value.was
    )
    _put_versions(
        draft, stored, (resealed if entry is version else entry for entry in stored.versions)
    )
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
    following = _NEXT_PHASE[rotation.phase]
    if following is not None:
        after = msgspec.structs.replace(rotation, phase=following)
        change_trust(draft, f"ca_rotation_{following}", rotation=after)
        return Done()
    _forget_fingerprints(draft)
    # Site keys cannot be replaced in an earlier phase, because the new ones must be sealed with the
    # new cluster key.
    if rotation.compromised:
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
        if not secret.is_user_provided:
            version = msgspec.structs.replace(secret.newest, is_exposed=True)
            draft.put_stored(msgspec.structs.replace(secret, versions=(version,)))
    for certificate in sorted(
        draft.certificates.values(), key=lambda certificate: certificate.name
    ):
        draft.certificates[certificate.name] = msgspec.structs.replace(
            certificate, thefts=certificate.thefts + 1, failures=0, retry_at_ms=0
        )


def _forget_fingerprints(draft: Draft) -> None:
    """Drop the secret fingerprints that were computed with the old cluster key.

    Anyone who has that key could use the fingerprints to guess the secrets.
    """
    for stored in draft.every_stored():
        if any(version.former_fingerprint for version in stored.versions):
            versions = (
                msgspec.structs.replace(entry, former_fingerprint=b"") for entry in stored.versions
            )
            _put_versions(draft, stored, versions)


def _stale() -> Rejected:
    return Rejected(RejectReason.REFUSED, "this rotation has finished or was restarted")
