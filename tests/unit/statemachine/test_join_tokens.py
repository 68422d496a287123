"""Tests for join tokens in the cluster state, including their usage limits and expiry."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cluster_warnings import WarningText
from cube.model.events import ClusterEvent, NodeEvent
from cube.model.ids import NodeId
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.join_tokens import (
    JOIN_TOKENS_MAX,
    JOIN_USES_MAX,
    endless_token_warnings,
    enrolment_warnings,
    join_token_id,
)
from cube.model.security.trust import GossipKey, TokenRecord, TokenRole
from cube.statemachine.handlers.trust import LIFETIME_MS_MAX
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, facts
from tests.support.invariants import violations

HASH, OTHER, OLD = b"h" * 32, b"o" * 32, b"p" * 32
ID = join_token_id(HASH)
HOUR_MS = 3_600_000
KEY = GossipKey("11111111", b"sealed")
A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def create(hash_: bytes = HASH, **changes: Any) -> c.CreateJoinToken:
    fields: dict[str, Any] = {"lifetime_ms": HOUR_MS, "uses": 1, **changes}
    return c.CreateJoinToken(hash_, **fields)


def use(node_id: NodeId = A, hash_: bytes = HASH) -> c.UseJoinToken:
    return c.UseJoinToken(hash_, node_id)


def rejection_message(outcome: Outcome) -> str:
    assert isinstance(outcome, Rejected), outcome
    return outcome.message


def test_join_token_admits_only_its_allowed_number_of_nodes() -> None:
    machine = Machine()
    assert machine.do(create(uses=2)) == Done()
    assert machine.do(use(A)) == Done()
    assert machine.do(use(A)) == Done(changed=False)  # a retry after a crash while joining
    assert machine.do(use(B)) == Done()
    assert "used by 2 nodes" in rejection_message(machine.do(use(C)))
    assert machine.do(use(B)) == Done(changed=False)
    assert machine.state.trust.join_tokens[0].used_by == (A, B)


def test_join_token_expires_according_to_the_leaders_clock() -> None:
    machine = Machine()
    machine.do(create(uses=None))
    machine.now_ms += HOUR_MS - 1
    assert machine.do(use(A)) == Done()
    machine.now_ms += 1
    assert "expired" in rejection_message(machine.do(use(B)))
    assert "expired" in rejection_message(machine.do(use(A)))
    machine.do(c.RegisterNode(facts("n9", id=A)))  # or else the token is kept as evidence
    machine.do(create(OTHER, lifetime_ms=None))
    assert [token.hash for token in machine.state.trust.join_tokens] == [OTHER]
    machine.now_ms += 1000 * HOUR_MS
    assert machine.do(use(B, OTHER)) == Done()


def test_removed_join_token_admits_no_nodes() -> None:
    machine = Machine()
    machine.do(create())
    assert machine.do(c.RemoveJoinToken(ID)) == Done()
    assert "removed" in rejection_message(machine.do(use()))
    assert "no such" in rejection_message(machine.do(c.RemoveJoinToken(ID)))
    assert machine.state.trust.join_tokens == ()


def test_endless_join_token_is_reported_until_it_is_used_up() -> None:
    machine = Machine()
    machine.do(create(OTHER))
    machine.do(create(lifetime_ms=None))
    [warning] = endless_token_warnings(machine.state.trust.join_tokens)
    assert f"cube cluster join-token rm {ID}" in warning.detail
    machine.do(use())
    assert endless_token_warnings(machine.state.trust.join_tokens) == []


@pytest.mark.promise("P2")
def test_enrolment_without_a_node_is_reported_until_its_token_is_removed() -> None:
    machine = Machine()
    honest = facts("n9")

    def warnings() -> list[WarningText]:
        return enrolment_warnings(machine.state.trust.join_tokens, machine.now_ms)

    machine.do(create(OTHER))
    machine.do(use(honest.id, OTHER))
    machine.do(c.RegisterNode(honest))
    machine.do(create())
    machine.do(use())
    assert warnings() == []
    machine.now_ms += 2 * HOUR_MS
    machine.do(create(OLD))  # drops the expired tokens
    [warning] = warnings()
    assert f"with join token {ID}, but no node joined" in warning.summary
    machine.do(c.RemoveJoinToken(ID))
    assert warnings() == []


def test_new_cluster_starts_with_an_expiring_join_token() -> None:
    machine = Machine()
    machine.do(c.InitTrust("pem", b"sealed", HASH, KEY))
    assert [machine.do(use(node)) for node in (A, B, C)] == [Done()] * 3
    machine.now_ms += HOUR_MS
    assert "expired" in rejection_message(machine.do(use(NodeId("d"))))


def test_rotating_the_join_token_invalidates_all_older_join_tokens() -> None:
    machine = Machine()
    machine.do(c.InitTrust("pem", b"sealed", OLD, KEY))
    machine.do(create())
    assert machine.do(create(OTHER, ends_others=True)) == Done()
    assert "removed" in rejection_message(machine.do(use(A, OLD)))
    assert "removed" in rejection_message(machine.do(use(A)))
    assert machine.do(use(A, OTHER)) == Done()


def test_exhausted_join_token_is_evicted_when_the_token_limit_is_reached() -> None:
    machine = Machine()

    def create_numbered(number: int) -> Outcome:
        return machine.do(create(number.to_bytes(32, "little"), lifetime_ms=None))

    for number in range(JOIN_TOKENS_MAX):
        assert create_numbered(number) == Done()
    assert "reached the limit" in rejection_message(create_numbered(JOIN_TOKENS_MAX))
    machine.do(use(A, (7).to_bytes(32, "little")))
    assert create_numbered(JOIN_TOKENS_MAX) == Done()
    assert "reached the limit" in rejection_message(create_numbered(JOIN_TOKENS_MAX + 1))
    assert len(machine.state.trust.join_tokens) == JOIN_TOKENS_MAX


@pytest.mark.parametrize(
    "body",
    [
        create(b"short"),
        create(lifetime_ms=0),
        create(lifetime_ms=LIFETIME_MS_MAX + 1),
        create(uses=0),
        create(uses=JOIN_USES_MAX + 1),
        create(description="two\nlines"),
    ],
)
def test_invalid_join_token_command_is_rejected(body: c.Body) -> None:
    machine = Machine()
    outcome = machine.do(body)
    assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.INVALID
    assert machine.state.trust.join_tokens == ()


def test_security_events_name_the_actor_and_the_token() -> None:
    operator = TokenRecord(id="00000000", hash=HASH, role=TokenRole.OPERATOR, description="for me")
    machine = Machine("n1")
    machine.do(c.InitTrust("pem", b"sealed", OLD, KEY, operator))
    events = []
    by_me, by_node = "token:00000000", "node:id-n1"
    for body, actor in (
        (create(), by_me),
        (c.UseJoinToken(HASH, NodeId("id-n2")), by_node),
        (c.RegisterNode(facts("n2")), "node"),
        (create(OTHER, ends_others=True), by_me),
        (c.RemoveJoinToken(join_token_id(OTHER)), by_me),
        (c.CreateToken("22222222", HASH, TokenRole.VIEWER), by_me),
        (c.RemoveToken("22222222"), by_me),
        (c.InstallGossipKey(GossipKey("33333333", b"sealed")), by_me),
        (c.UseGossipKey("33333333"), "leader:id-n1"),
        (c.RemoveToken("00000000"), by_me),
    ):
        assert not isinstance(machine.do(body, actor=actor), Rejected)
        (event,) = machine.steps[-1].events
        assert isinstance(event, ClusterEvent | NodeEvent)
        if isinstance(event, ClusterEvent):
            events.append((event.kind, event.name, event.message))
        else:
            assert event.message == f"joined with join token {ID}"
    me = "by token:00000000 (operator, for me)"
    assert events == [
        ("join_token_created", ID, me),
        ("join_token_used", ID, "admitted node id-n2, by node n1"),
        ("join_token_rotated", join_token_id(OTHER), me),
        ("join_token_removed", join_token_id(OTHER), me),
        ("token_created", "22222222", f"viewer, {me}"),
        ("token_removed", "22222222", me),
        ("gossip_key_installed", "33333333", me),
        ("gossip_key_used", "33333333", "by node n1"),
        ("token_removed", "00000000", me),
    ]


HASHES = st.sampled_from([HASH, OTHER])
STEPS = st.one_of(
    st.builds(create, HASHES, uses=st.sampled_from([1, 2, None]), ends_others=st.booleans()),
    st.builds(use, st.sampled_from([NodeId(name) for name in "abcdef"]), HASHES),
    st.builds(c.RemoveJoinToken, HASHES.map(join_token_id)),
)


@given(st.lists(st.tuples(STEPS, st.integers(0, HOUR_MS), st.booleans()), max_size=40))
def test_no_command_sequence_admits_more_nodes_than_a_token_allows(
    steps: list[tuple[c.Body, int, bool]],
) -> None:
    """The test counts token uses independently of the state machine.

    A command that is retried, for example after an unknown outcome, counts only once.
    """
    machine = Machine()
    admitted: dict[bytes, set[NodeId]] = {}
    created_at_ms: dict[bytes, int] = {}
    allowed: dict[bytes, int | None] = {}
    for number, (body, pause_ms, is_repeated) in enumerate(steps):
        machine.now_ms += pause_ms
        outcome = machine.do(body, command_id=f"step-{number}")
        if is_repeated:
            assert machine.do(body, command_id=f"step-{number}") == outcome
        if isinstance(outcome, Rejected):
            continue
        if isinstance(body, c.CreateJoinToken):
            allowed[body.hash], admitted[body.hash] = body.uses, set()
            created_at_ms[body.hash] = machine.now_ms
        if isinstance(body, c.UseJoinToken):
            admitted[body.hash].add(body.node_id)
            max_uses = allowed[body.hash]
            assert max_uses is None or len(admitted[body.hash]) <= max_uses
            assert machine.now_ms - created_at_ms[body.hash] < HOUR_MS
        assert violations(machine.state) == []
    assert load(dump(machine.state)) == machine.state
