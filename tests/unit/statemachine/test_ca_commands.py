"""Tests for the commands that rotate the CA and cluster key, and for each phase's preconditions."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, NodeRegistered, Rejected, RejectReason, StoredAccepted
from cube.model.security.rotation import (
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
from tests.support.scheduler.ca_commands import BEGIN, HASH, NEW, OLD, sealed, secret


def keys(*ids: str, ca: str = "old ca") -> NodeKeyFacts:
    return NodeKeyFacts(certificate_key="key", ca=ca_id(ca), cluster_keys=ids)


def report_keys(machine: Machine, key_facts: NodeKeyFacts, *names: str) -> None:
    for name in names:
        assert isinstance(machine.do(c.RegisterNode(facts(name, keys=key_facts))), NodeRegistered)


def end(machine: Machine, phase: RotationPhase) -> object:
    return machine.do(c.EndRotationPhase(NEW, phase))


def rejection_message(outcome: object) -> str:
    assert isinstance(outcome, Rejected), outcome
    assert outcome.reason is RejectReason.REFUSED
    return outcome.message


@pytest.fixture
def machine() -> Machine:
    """Return a state machine with two nodes, a secret and a join token."""
    result = Machine()
    _ = result.do(c.InitTrust("old ca", b"sealed", HASH, GossipKey("11111111", b"sealed")))
    report_keys(result, keys(OLD), "a", "b")
    _ = result.do(secret(OLD, b"f"))
    return result


def test_ca_rotation_phases_advance_in_order_and_wait_for_every_node(machine: Machine) -> None:
    assert machine.do(BEGIN) == Done()
    assert machine.state.trust.join_tokens == ()
    report_keys(machine, keys(OLD, NEW), "a")
    assert (
        rejection_message(end(machine, RotationPhase.SPREAD))
        == "node b has not reached this phase yet"
    )
    _ = machine.do(c.SetNodeStatus(machine.term, facts("b").id, NodeStatus.DOWN))
    assert (
        rejection_message(end(machine, RotationPhase.SPREAD))
        == "node b has not reached this phase yet"
    )
    report_keys(machine, keys(OLD, NEW), "b")
    assert end(machine, RotationPhase.SPREAD) == Done()
    assert end(machine, RotationPhase.SPREAD) == Done(changed=False)
    report_keys(machine, keys(NEW, OLD), "a", "b")
    assert "sealed with the old key" in rejection_message(end(machine, RotationPhase.RESEAL))
    value = ResealedValue("db", 1, b"f" * 32, sealed(NEW), b"n" * 32)
    assert machine.do(c.ResealSecrets(NEW, (value,))) == Done()
    assert end(machine, RotationPhase.RESEAL) == Done()
    assert machine.state.trust.signing_ca[0] == "new ca"
    _ = machine.do(c.InstallGossipKey(GossipKey("22222222", sealed(NEW))))
    _ = machine.do(c.UseGossipKey("22222222"))
    report_keys(machine, keys(NEW, OLD, ca="new ca"), "a", "b")
    assert "gossip key" in rejection_message(end(machine, RotationPhase.CERTIFY))
    _ = machine.do(c.RemoveGossipKey("11111111"))
    assert load(dump(machine.state)) == machine.state
    assert end(machine, RotationPhase.CERTIFY) == Done()
    trust = machine.state.trust
    assert (trust.ca_certificate_pem, trust.former_ca_pem) == ("new ca", "old ca")
    assert (trust.rotation, trust.cluster_key_id) == (None, NEW)
    assert violations(machine.state) == []
    stored = machine.state.stored[StoredRef(StoredKind.SECRET, "db").key].newest
    assert (stored.version, stored.fingerprint, stored.former_fingerprint) == (1, b"n" * 32, b"")
    assert "has finished" in rejection_message(end(machine, RotationPhase.CERTIFY))
    # A value encrypted with the old key may arrive after the rotation. By then, no node can decrypt
    # it.
    assert "try again" in rejection_message(machine.do(secret(OLD, b"x")))
    assert "try again" in rejection_message(
        machine.do(c.InstallGossipKey(GossipKey("33333333", sealed(OLD))))
    )
    assert isinstance(machine.do(secret(NEW, b"x")), StoredAccepted)


def advance_to_reseal(machine: Machine) -> None:
    _ = machine.do(BEGIN)
    report_keys(machine, keys(OLD, NEW), "a", "b")
    assert end(machine, RotationPhase.SPREAD) == Done()


def test_resubmitting_an_unchanged_secret_during_key_rotation_creates_no_new_version(
    machine: Machine,
) -> None:
    advance_to_reseal(machine)
    value = ResealedValue("db", 1, b"f" * 32, sealed(NEW), b"n" * 32)
    _ = machine.do(c.ResealSecrets(NEW, (value,)))
    for key, fingerprint in ((OLD, b"f"), (NEW, b"n")):
        outcome = machine.do(secret(key, fingerprint))
        assert isinstance(outcome, StoredAccepted)
        assert (outcome.version, outcome.changed) == (1, False)


@pytest.mark.parametrize("name", ["db", "gone"])
def test_reencrypting_secrets_does_not_overwrite_one_changed_in_the_meantime(
    machine: Machine, name: str
) -> None:
    advance_to_reseal(machine)
    _ = machine.do(c.RemoveStored(StoredKind.SECRET, "db"))
    # Recreate the secret with a different value. Its version is 1 again.
    _ = machine.do(secret(OLD, b"2"))
    before = machine.state.stored
    value = ResealedValue(name, 1, b"f" * 32, sealed(NEW), b"n" * 32)
    assert machine.do(c.ResealSecrets(NEW, (value,))) == Done(changed=False)
    assert machine.state.stored == before


def test_node_cannot_join_until_all_nodes_know_the_new_ca(machine: Machine) -> None:
    _ = machine.do(BEGIN)
    assert "being replaced" in rejection_message(machine.do(c.RegisterNode(facts("c"))))
    # A restored cluster has no nodes, so its first node must still be able to register.
    for name in "ab":
        _ = machine.do(c.SetNodeStatus(machine.term, facts(name).id, NodeStatus.DOWN))
        _ = machine.do(c.RemoveNode(facts(name).id))
    assert isinstance(machine.do(c.RegisterNode(facts("c"))), NodeRegistered)


@pytest.mark.parametrize("key", ["another", ""])
def test_node_cannot_register_again_with_a_different_key(machine: Machine, key: str) -> None:
    thief = facts("a", http_address="thief:7700", keys=NodeKeyFacts(certificate_key=key))
    assert "a different key" in rejection_message(machine.do(c.RegisterNode(thief)))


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
def test_invalid_command_to_start_a_ca_rotation_is_rejected(
    machine: Machine, changes: dict[str, Any], reason: RejectReason
) -> None:
    values = {name: getattr(BEGIN, name) for name in BEGIN.__struct_fields__}
    outcome = machine.do(c.BeginCaRotation(**(values | changes)))
    assert isinstance(outcome, Rejected) and outcome.reason is reason
    assert machine.state.trust.rotation is None


def test_second_ca_rotation_is_rejected_while_one_is_in_progress(
    machine: Machine,
) -> None:
    third = "0d0d0d0d"
    again = c.BeginCaRotation("third ca", bytes.fromhex(f"02{third}") + b"key", third)
    replacing = c.BeginCaRotation("third ca", bytes.fromhex(f"02{third}") + b"key", third, "", NEW)
    _ = machine.do(BEGIN)
    assert "already" in rejection_message(machine.do(again))
    advance_to_reseal(machine)
    assert "all nodes already have" in rejection_message(machine.do(replacing))


def test_ca_rotation_is_rejected_in_a_cluster_without_a_ca() -> None:
    assert isinstance(Machine().do(BEGIN), Rejected)


def test_encrypted_secret_identifies_the_key_that_encrypted_it() -> None:
    assert sealed_with(sealed(NEW)) == NEW
    assert sealed_with(b"\x01" + bytes(40)) == sealed_with(b"") == ""
