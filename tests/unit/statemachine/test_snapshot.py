"""Tests that different releases produce the same snapshots and digests for their common fields."""

import enum

import msgspec

from cube.model import commands as c
from cube.model.cluster import RememberedOutcome
from cube.model.ids import CommandId, NodeId
from cube.model.outcome import Rejected, RejectReason
from cube.statemachine.content import content_digest
from cube.statemachine.snapshot import Snapshot, differences, digest, dump, load
from tests.support.builders import Machine, job


def fields(machine: Machine) -> set[str]:
    return set(msgspec.msgpack.decode(dump(machine.state)[1:]))


def test_snapshot_omits_fields_that_have_their_default_value() -> None:
    """A release that adds a field must produce the same digest as long as the field is unused."""
    machine = Machine("n1")
    optional = {field.name for field in msgspec.structs.fields(Snapshot) if not field.required}
    optional.remove("level")  # A new cluster starts at the highest feature level.
    assert fields(machine) == set(Snapshot.__struct_fields__) - optional
    machine.submit(job())
    machine.state = msgspec.structs.replace(machine.state, rebalance_since_ms=7)
    assert fields(machine) & optional == {"rebalance_since_ms"}
    assert load(dump(machine.state)) == machine.state


class Older(msgspec.Struct, frozen=True):
    name: str
    note: str = ""


class Newer(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    note: str = ""
    limit_ms: int = 30_000
    more: tuple[Older, ...] = ()


class Reason(enum.StrEnum):
    NONE = ""


def test_state_hash_ignores_fields_that_have_their_default_value() -> None:
    """Defaults are compared by equality, because a decoded value may be a different object."""

    def digest_with(value: object) -> str:
        state = msgspec.structs.replace(Machine().state, cluster_name=value)
        return content_digest(state)

    older = digest_with(Older("a"))
    assert digest_with(Newer("a", limit_ms=int("30000"))) == older
    assert digest_with(Newer("a", note=Reason.NONE)) == older
    assert digest_with(Newer("a", limit_ms=1)) != older
    assert digest_with(Newer("b")) != older
    nested = digest_with(Newer("a", more=(Older("b", "c"),)))
    assert nested not in (older, digest_with(Newer("a", more=(Older("b"),))))


def test_state_hash_ignores_the_message_of_a_rejection_but_not_its_code() -> None:
    def digest_with(reason: RejectReason, message: str) -> str:
        state = Machine().state
        outcome = RememberedOutcome(state.outcome_next, "", 1, Rejected(reason, message))
        outcomes = state.outcomes.set(CommandId("rejected"), outcome)
        return content_digest(msgspec.structs.replace(state, outcomes=outcomes))

    original = digest_with(RejectReason.REFUSED, "old words")
    assert digest_with(RejectReason.REFUSED, "new words") == original
    assert digest_with(RejectReason.LIMIT, "old words") != original


def test_state_diff_names_the_fields_and_keys_where_two_states_differ() -> None:
    one, other = Machine("n1", "n2"), Machine("n1", "n2")
    assert differences(one.state, other.state) == []
    other.do(c.SetEligibility(NodeId("id-n2"), False))
    other.do(
        c.RegisterNode(
            msgspec.structs.replace(one.state.nodes[NodeId("id-n1")].facts, id=NodeId("n3"))
        )
    )
    found = differences(one.state, other.state)
    assert digest(one.state) != digest(other.state)
    assert found[0] == "index"
    assert "nodes id-n2, n3" in found
    assert differences(other.state, one.state)[1] == found[1]
