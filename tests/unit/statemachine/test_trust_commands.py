"""Tests for the commands that manage the CA, tokens and gossip keys in the cluster state."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, NodeRegistered, Rejected, RejectReason
from cube.model.security.trust import (
    BACKDATE_MS,
    GOSSIP_KEYS_MAX,
    NODE_CERTIFICATE_MS,
    GossipKey,
    TokenRecord,
    TokenRole,
)
from cube.statemachine.handlers import trust
from cube.statemachine.snapshot import dump, load
from tests.support.builders import START_MS, Machine, facts

HASH = b"h" * 32
OPERATOR = TokenRecord(id="00000000", hash=HASH, role=TokenRole.OPERATOR)
KEY = GossipKey("11111111", b"sealed")
INIT = c.InitTrust("pem", b"sealed", HASH, KEY, OPERATOR)


def key(number: int) -> GossipKey:
    return GossipKey(f"{number:08x}", b"sealed")


def token(**changes: Any) -> c.CreateToken:
    values: dict[str, Any] = {"id": "22222222", "hash": HASH, "role": TokenRole.VIEWER}
    return c.CreateToken(**(values | changes))


def rejection_reason(outcome: object) -> RejectReason:
    assert isinstance(outcome, Rejected), outcome
    return outcome.reason


def test_cluster_ca_can_be_initialized_only_once() -> None:
    machine = Machine()
    assert machine.do(INIT) == Done()
    initial = machine.state.trust
    assert (initial.ca_certificate_pem, initial.join_tokens[0].hash) == ("pem", HASH)
    assert (initial.gossip_keys, initial.gossip_in_use) == ((KEY,), KEY.id)
    assert initial.tokens["00000000"].created_at_ms == START_MS
    assert (
        rejection_reason(machine.do(c.InitTrust("other", b"sealed", HASH, KEY)))
        is RejectReason.REFUSED
    )
    assert machine.state.trust == initial


@pytest.mark.parametrize(
    "body",
    [
        c.InitTrust("", b"sealed", HASH, KEY),
        c.InitTrust("pem", b"", HASH, KEY),
        c.InitTrust("pem", b"sealed", b"short", KEY),
        c.InitTrust("pem", b"sealed", HASH, GossipKey("x", b"sealed")),
        c.InitTrust("pem", b"sealed", HASH, KEY, TokenRecord(id="", hash=HASH, role=OPERATOR.role)),
        token(id="../../.."),
        token(hash=b""),
        token(key=b"short"),
        token(lifetime_ms=0),
        token(lifetime_ms=trust.LIFETIME_MS_MAX + 1),
        token(description="x" * 201),
        token(description="two\nlines"),
        c.InstallGossipKey(GossipKey("11111111", b"")),
        c.InstallGossipKey(GossipKey("11111111", b"x" * 5000)),
    ],
)
def test_invalid_command_to_change_the_ca_or_tokens_or_keys_is_rejected(body: c.Body) -> None:
    machine = Machine()
    before = machine.state.trust
    assert rejection_reason(machine.do(body)) is RejectReason.INVALID
    assert machine.state.trust == before


def test_token_can_be_created_and_removed_and_eventually_expires() -> None:
    machine = Machine()
    machine.now_ms += 5
    assert machine.do(token(lifetime_ms=100, description="ci")) == Done()
    record = machine.state.trust.tokens["22222222"]
    assert (record.created_at_ms, record.expires_at_ms) == (START_MS + 5, START_MS + 105)
    assert not record.is_expired(START_MS + 104)
    assert record.is_expired(START_MS + 105)
    assert rejection_reason(machine.do(token())) is RejectReason.REFUSED
    assert machine.do(c.RemoveToken("22222222")) == Done()
    assert machine.state.trust.tokens == {}
    assert rejection_reason(machine.do(c.RemoveToken("22222222"))) is RejectReason.NOT_FOUND


def test_number_of_tokens_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust, "TOKENS_MAX", 2)
    machine = Machine()
    for number in range(2):
        machine.do(token(id=f"{number:08x}"))
    assert rejection_reason(machine.do(token())) is RejectReason.LIMIT


def test_expired_token_makes_room_for_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust, "TOKENS_MAX", 2)
    machine = Machine(state=ClusterState())
    machine.do(token(id="00000000"))
    machine.do(token(id="11111111", lifetime_ms=100))
    machine.now_ms += 100
    machine.do(token())
    assert sorted(machine.state.trust.tokens) == ["00000000", "22222222"]


def test_gossip_key_is_installed_before_use_and_cannot_be_removed_while_in_use() -> None:
    machine = Machine()
    assert machine.do(c.InstallGossipKey(key(1))) == Done()
    assert machine.state.trust.gossip_in_use == key(1).id
    assert rejection_reason(machine.do(c.UseGossipKey(key(2).id))) is RejectReason.NOT_FOUND
    assert machine.do(c.InstallGossipKey(key(2))) == Done()
    assert machine.do(c.InstallGossipKey(key(2))) == Done(changed=False)
    assert machine.state.trust.gossip_in_use == key(1).id
    assert rejection_reason(machine.do(c.RemoveGossipKey(key(1).id))) is RejectReason.REFUSED
    assert machine.do(c.UseGossipKey(key(2).id)) == Done()
    assert machine.do(c.UseGossipKey(key(2).id)) == Done(changed=False)
    assert machine.do(c.RemoveGossipKey(key(1).id)) == Done()
    assert rejection_reason(machine.do(c.RemoveGossipKey(key(1).id))) is RejectReason.NOT_FOUND
    assert machine.state.trust.gossip_keys == (key(2),)
    for number in range(3, 2 + GOSSIP_KEYS_MAX):
        machine.do(c.InstallGossipKey(key(number)))
    assert rejection_reason(machine.do(c.InstallGossipKey(key(9)))) is RejectReason.LIMIT


def test_initializing_the_ca_keeps_a_gossip_key_that_is_already_installed() -> None:
    machine = Machine()
    machine.do(c.InstallGossipKey(key(1)))
    assert rejection_reason(machine.do(INIT)) is RejectReason.REFUSED
    resealed = GossipKey(key(1).id, b"sealed anew")
    assert machine.do(c.InitTrust("pem", b"sealed", HASH, resealed)) == Done()
    assert machine.state.trust.gossip_keys == (key(1),)


def remove(machine: Machine, name: str) -> None:
    machine.do(c.SetNodeStatus(1, NodeId(f"id-{name}"), NodeStatus.DOWN))
    assert machine.do(c.RemoveNode(NodeId(f"id-{name}"))) == Done()


def test_removed_node_cannot_register_again_with_the_same_id() -> None:
    machine = Machine("n1", "n2")
    remove(machine, "n1")
    assert machine.state.trust.is_removed(NodeId("id-n1"))
    assert not machine.state.trust.is_removed(NodeId("id-n2"))
    assert rejection_reason(machine.do(c.RegisterNode(facts("n1")))) is RejectReason.REFUSED
    again = facts("n1", id=NodeId("id-new"))
    assert isinstance(machine.do(c.RegisterNode(again)), NodeRegistered)


def test_removed_nodes_are_forgotten_once_their_certificates_have_expired() -> None:
    machine = Machine("n1", "n2", "n3")
    remove(machine, "n1")
    machine.now_ms += NODE_CERTIFICATE_MS
    remove(machine, "n2")
    assert set(machine.state.trust.removed_nodes) == {"id-n1", "id-n2"}
    machine.now_ms += BACKDATE_MS
    remove(machine, "n3")
    assert set(machine.state.trust.removed_nodes) == {"id-n2", "id-n3"}


def test_oldest_record_of_a_removed_node_is_evicted_at_the_limit_even_after_loading_a_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(trust, "REMOVED_NODES_MAX", 2)
    states = []
    for through_snapshot in (False, True):
        machine = Machine("c", "b", "a")
        for name in ("c", "b", "a"):
            if through_snapshot:
                machine.state = load(dump(machine.state))
            machine.now_ms += 1
            remove(machine, name)
        states.append(machine.state.trust)
    assert states[0] == states[1]
    assert set(states[0].removed_nodes) == {"id-b", "id-a"}


def test_trust_state_survives_a_snapshot_round_trip() -> None:
    machine = Machine("n1")
    machine.do(INIT)
    remove(machine, "n1")
    assert load(dump(machine.state)) == machine.state


def test_trust_state_repr_reveals_no_secret_or_hash() -> None:
    machine = Machine()
    machine.do(INIT)
    assert "hhhh" not in repr(machine.state.trust)
    assert "sealed" not in repr(machine.state.trust.gossip_keys)
    assert "hhhh" not in repr(machine.state.trust.tokens)
