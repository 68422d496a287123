"""Another CA and another cluster key: what each phase waits for, and what is refused meanwhile."""

from __future__ import annotations

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, NodeRegistered, Rejected, RejectReason, StoredAccepted
from cube.model.security.rotation import (
    ENVELOPE_VERSION,
    NodeKeyFacts,
    ResealedValue,
    RotationPhase,
    ca_id,
    sealed_with,
)
from cube.model.security.trust import GossipKey
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, facts
from tests.support.invariants import violations

OLD, NEW = "0a0a0a0a", "0b0b0b0b"  # key ids
HASH = b"h" * 32
BEGIN = c.BeginCaRotation("new ca", bytes.fromhex(f"02{NEW}") + b"key", NEW, "theft")


def sealed(key: str, value: bytes = b"value") -> bytes:
    return bytes((ENVELOPE_VERSION,)) + bytes.fromhex(key) + bytes(28) + value


def secret(key: str, fingerprint: bytes, name: str = "db") -> c.StoreVersion:
    return c.StoreVersion(StoredKind.SECRET, name, sealed(key), 5, fingerprint * 32)


def keys(*ids: str, ca: str = "old ca") -> NodeKeyFacts:
    return NodeKeyFacts(certificate_key="key", ca=ca_id(ca), cluster_keys=ids)


def tell(machine: Machine, shown: NodeKeyFacts, *names: str) -> None:
    for name in names:
        assert isinstance(machine.do(c.RegisterNode(facts(name, keys=shown))), NodeRegistered)


def end(machine: Machine, phase: RotationPhase) -> object:
    return machine.do(c.EndRotationPhase(NEW, phase))


def refused(outcome: object) -> str:
    assert isinstance(outcome, Rejected), outcome
    assert outcome.reason is RejectReason.REFUSED
    return outcome.message


@pytest.fixture
def machine() -> Machine:
    """Two nodes, a secret, a join token."""
    made = Machine()
    _ = made.do(c.InitTrust("old ca", b"sealed", HASH, GossipKey("11111111", b"sealed")))
    tell(made, keys(OLD), "a", "b")
    _ = made.do(secret(OLD, b"f"))
    return made


def test_the_phases_follow_each_other_and_wait_for_every_node(machine: Machine) -> None:
    assert machine.do(BEGIN) == Done()
    assert machine.state.trust.join_token_hash == b""
    tell(machine, keys(OLD, NEW), "a")
    assert refused(end(machine, RotationPhase.SPREAD)) == "node b is not as far"
    _ = machine.do(c.SetNodeStatus(machine.term, facts("b").id, NodeStatus.DOWN))
    assert refused(end(machine, RotationPhase.SPREAD)) == "node b is not as far"
    tell(machine, keys(OLD, NEW), "b")
    assert end(machine, RotationPhase.SPREAD) == Done()
    assert end(machine, RotationPhase.SPREAD) == Done(changed=False)
    tell(machine, keys(NEW, OLD), "a", "b")
    assert "sealed with the old key" in refused(end(machine, RotationPhase.RESEAL))
    value = ResealedValue("db", 1, b"f" * 32, sealed(NEW), b"n" * 32)
    assert machine.do(c.ResealSecrets(NEW, (value,))) == Done()
    assert end(machine, RotationPhase.RESEAL) == Done()
    assert machine.state.trust.signing_ca[0] == "new ca"
    _ = machine.do(c.InstallGossipKey(GossipKey("22222222", sealed(NEW))))
    _ = machine.do(c.UseGossipKey("22222222"))
    tell(machine, keys(NEW, OLD, ca="new ca"), "a", "b")
    assert "gossip key" in refused(end(machine, RotationPhase.CERTIFY))
    _ = machine.do(c.RemoveGossipKey("11111111"))
    assert load(dump(machine.state)) == machine.state
    assert end(machine, RotationPhase.CERTIFY) == Done()
    trust = machine.state.trust
    assert (trust.ca_certificate_pem, trust.former_ca_pem) == ("new ca", "old ca")
    assert (trust.rotation, trust.cluster_key_id) == (None, NEW)
    assert violations(machine.state) == []
    kept = machine.state.stored[StoredRef(StoredKind.SECRET, "db").key].newest
    assert (kept.version, kept.fingerprint, kept.former_fingerprint) == (1, b"n" * 32, b"")
    assert "is over" in refused(end(machine, RotationPhase.CERTIFY))
    # What was on its way when it ended: nobody could open it any more.
    assert "try again" in refused(machine.do(secret(OLD, b"x")))
    assert "try again" in refused(
        machine.do(c.InstallGossipKey(GossipKey("33333333", sealed(OLD))))
    )
    assert isinstance(machine.do(secret(NEW, b"x")), StoredAccepted)


def resealing(machine: Machine) -> None:
    _ = machine.do(BEGIN)
    tell(machine, keys(OLD, NEW), "a", "b")
    assert end(machine, RotationPhase.SPREAD) == Done()


def test_the_same_value_under_either_key_is_no_new_version(machine: Machine) -> None:
    resealing(machine)
    value = ResealedValue("db", 1, b"f" * 32, sealed(NEW), b"n" * 32)
    _ = machine.do(c.ResealSecrets(NEW, (value,)))
    for key, fingerprint in ((OLD, b"f"), (NEW, b"n")):
        outcome = machine.do(secret(key, fingerprint))
        assert isinstance(outcome, StoredAccepted)
        assert (outcome.version, outcome.changed) == (1, False)


@pytest.mark.parametrize("name", ["db", "gone"])
def test_what_was_set_meanwhile_is_not_overwritten(machine: Machine, name: str) -> None:
    resealing(machine)
    _ = machine.do(c.RemoveStored(StoredKind.SECRET, "db"))
    _ = machine.do(secret(OLD, b"2"))  # another value, and version 1 again
    before = machine.state.stored
    value = ResealedValue(name, 1, b"f" * 32, sealed(NEW), b"n" * 32)
    assert machine.do(c.ResealSecrets(NEW, (value,))) == Done(changed=False)
    assert machine.state.stored == before


def test_no_node_gets_in_before_all_others_know_the_new_ca(machine: Machine) -> None:
    _ = machine.do(BEGIN)
    assert "being replaced" in refused(machine.do(c.RegisterNode(facts("c"))))
    # A restored cluster has no nodes, and must go on all the same.
    for name in "ab":
        _ = machine.do(c.SetNodeStatus(machine.term, facts(name).id, NodeStatus.DOWN))
        _ = machine.do(c.RemoveNode(facts(name).id))
    assert isinstance(machine.do(c.RegisterNode(facts("c"))), NodeRegistered)


@pytest.mark.parametrize("key", ["another", ""])
def test_a_node_s_key_never_changes(machine: Machine, key: str) -> None:
    thief = facts("a", http_address="thief:7700", keys=NodeKeyFacts(certificate_key=key))
    assert "another key" in refused(machine.do(c.RegisterNode(thief)))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"ca_certificate_pem": ""}, RejectReason.INVALID),
        ({"ca_certificate_pem": "old ca"}, RejectReason.INVALID),
        ({"ca_key_sealed": sealed(OLD)}, RejectReason.INVALID),
        ({"ca_key_sealed": b""}, RejectReason.INVALID),
        ({"cluster_key_id": "x"}, RejectReason.INVALID),
        ({"reason": "two\nlines"}, RejectReason.INVALID),
        ({"replaces": "0c0c0c0c"}, RejectReason.REFUSED),
    ],
)
def test_what_begins_no_rotation(
    machine: Machine, changes: dict[str, Any], reason: RejectReason
) -> None:
    values = {name: getattr(BEGIN, name) for name in BEGIN.__struct_fields__}
    outcome = machine.do(c.BeginCaRotation(**(values | changes)))
    assert isinstance(outcome, Rejected) and outcome.reason is reason
    assert machine.state.trust.rotation is None


def test_one_rotation_at_a_time_and_a_lost_key_is_replaced_only_at_first(machine: Machine) -> None:
    third = "0d0d0d0d"
    again = c.BeginCaRotation("third ca", bytes.fromhex(f"02{third}") + b"key", third)
    replacing = c.BeginCaRotation("third ca", bytes.fromhex(f"02{third}") + b"key", third, "", NEW)
    _ = machine.do(BEGIN)
    assert "already" in refused(machine.do(again))
    resealing(machine)
    assert "all nodes have" in refused(machine.do(replacing))


def test_no_rotation_in_a_cluster_without_a_ca() -> None:
    assert isinstance(Machine().do(BEGIN), Rejected)


def test_an_envelope_tells_its_key() -> None:
    assert sealed_with(sealed(NEW)) == NEW
    assert sealed_with(b"\x01" + bytes(40)) == sealed_with(b"") == ""
