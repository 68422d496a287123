"""Join tokens in the cluster's state: whom they let in, how often and how long."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.events import ClusterEvent, NodeEvent
from cube.model.ids import NodeId
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.join_tokens import JOIN_TOKENS_MAX, JOIN_USES_MAX, join_token_id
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
    return c.CreateJoinToken(hash_, **({"lifetime_ms": HOUR_MS, "uses": 1} | changes))


def use(node_id: NodeId = A, hash_: bytes = HASH) -> c.UseJoinToken:
    return c.UseJoinToken(hash_, node_id)


def refused(outcome: Outcome) -> str:
    assert isinstance(outcome, Rejected), outcome
    return outcome.message


def test_a_token_lets_in_as_many_nodes_as_it_says() -> None:
    machine = Machine()
    assert machine.do(create(uses=2)) == Done()
    assert machine.do(use(A)) == Done()
    assert machine.do(use(A)) == Done(changed=False)  # it crashed half-way, and asks again
    assert machine.do(use(B)) == Done()
    assert "used by 2 nodes" in refused(machine.do(use(C)))
    assert machine.do(use(B)) == Done(changed=False)
    assert machine.state.trust.join_tokens[0].used_by == (A, B)


def test_a_token_ends_by_the_leaders_clock() -> None:
    machine = Machine()
    machine.do(create(uses=None))
    machine.now_ms += HOUR_MS - 1
    assert machine.do(use(A)) == Done()
    machine.now_ms += 1
    assert "expired" in refused(machine.do(use(B)))
    assert "expired" in refused(machine.do(use(A)))
    machine.do(create(OTHER, lifetime_ms=None))
    assert [token.hash for token in machine.state.trust.join_tokens] == [OTHER]
    machine.now_ms += 1000 * HOUR_MS
    assert machine.do(use(B, OTHER)) == Done()


def test_a_removed_token_lets_nobody_in() -> None:
    machine = Machine()
    machine.do(create())
    assert machine.do(c.RemoveJoinToken(ID)) == Done()
    assert "removed" in refused(machine.do(use()))
    assert "no such" in refused(machine.do(c.RemoveJoinToken(ID)))
    assert machine.state.trust.join_tokens == ()


def test_the_permanent_one_lets_in_any_number_until_it_is_removed() -> None:
    """Of [cluster] secret_file, and of clusters that an older version made."""
    machine = Machine()
    machine.do(c.InitTrust("pem", b"sealed", OLD, KEY))
    machine.now_ms += 10 * LIFETIME_MS_MAX
    for number in range(2 * JOIN_USES_MAX):
        assert machine.do(use(NodeId(f"n{number}"), OLD)) == Done()
    assert machine.do(create()) == Done()  # it stays beside it
    assert machine.do(use(A, OLD)) == Done()
    assert machine.do(c.RemoveJoinToken(join_token_id(OLD))) == Done()
    assert "removed" in refused(machine.do(use(A, OLD)))
    assert machine.do(use()) == Done()


def test_a_new_cluster_begins_with_a_token_that_ends() -> None:
    machine = Machine()
    machine.do(c.InitTrust("pem", b"sealed", HASH, KEY, join_token_lifetime_ms=HOUR_MS))
    assert machine.state.trust.join_token_hash == b""
    assert [machine.do(use(node)) for node in (A, B, C)] == [Done()] * 3
    machine.now_ms += HOUR_MS
    assert "expired" in refused(machine.do(use(NodeId("d"))))


@pytest.mark.parametrize("rotation", [create(OTHER, ends_others=True), c.RotateJoinToken(OTHER)])
def test_after_a_rotation_all_older_ones_are_worth_nothing(rotation: c.Body) -> None:
    machine = Machine()
    machine.do(c.InitTrust("pem", b"sealed", OLD, KEY))
    machine.do(create())
    assert machine.do(rotation) == Done()
    assert "removed" in refused(machine.do(use(A, OLD)))
    assert "removed" in refused(machine.do(use(A)))
    assert machine.do(use(A, OTHER)) == Done()


def test_there_is_room_for_one_more_as_long_as_one_is_over() -> None:
    machine = Machine()

    def made(number: int) -> Outcome:
        return machine.do(create(number.to_bytes(32, "little"), lifetime_ms=None))

    for number in range(JOIN_TOKENS_MAX):
        assert made(number) == Done()
    assert "its limit" in refused(made(JOIN_TOKENS_MAX))
    machine.do(use(A, (7).to_bytes(32, "little")))
    assert made(JOIN_TOKENS_MAX) == Done()
    assert "its limit" in refused(made(JOIN_TOKENS_MAX + 1))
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
        c.InitTrust("pem", b"sealed", HASH, KEY, join_token_lifetime_ms=-1),
    ],
)
def test_what_could_never_be_right(body: c.Body) -> None:
    machine = Machine()
    outcome = machine.do(body)
    assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.INVALID
    assert machine.state.trust.join_tokens == ()


def test_events_say_who_did_it_and_with_which_token() -> None:
    operator = TokenRecord(id="00000000", hash=HASH, role=TokenRole.OPERATOR, description="for me")
    machine = Machine("n1")
    machine.do(c.InitTrust("pem", b"sealed", OLD, KEY, operator))
    told = []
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
            told.append((event.kind, event.name, event.message))
        else:
            assert event.message == f"joined with join token {ID}"
    me = "by token:00000000 (operator, for me)"
    assert told == [
        ("join_token_created", ID, me),
        ("join_token_used", ID, "let in node id-n2, by node n1"),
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
def test_no_order_of_commands_lets_in_more_than_a_token_allows(
    steps: list[tuple[c.Body, int, bool]],
) -> None:
    """Counted beside the machine. A command that is repeated, as after an unknown outcome, counts once."""
    machine = Machine()
    let_in: dict[bytes, set[NodeId]] = {}
    made_at_ms: dict[bytes, int] = {}
    allowed: dict[bytes, int | None] = {}
    for number, (body, pause_ms, is_repeated) in enumerate(steps):
        machine.now_ms += pause_ms
        outcome = machine.do(body, command_id=f"step-{number}")
        if is_repeated:
            assert machine.do(body, command_id=f"step-{number}") == outcome
        if isinstance(outcome, Rejected):
            continue
        if isinstance(body, c.CreateJoinToken):
            allowed[body.hash], let_in[body.hash] = body.uses, set()
            made_at_ms[body.hash] = machine.now_ms
        if isinstance(body, c.UseJoinToken):
            let_in[body.hash].add(body.node_id)
            most = allowed[body.hash]
            assert most is None or len(let_in[body.hash]) <= most
            assert machine.now_ms - made_at_ms[body.hash] < HOUR_MS
        assert violations(machine.state) == []
    assert load(dump(machine.state)) == machine.state
