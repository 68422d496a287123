"""Property tests that rotation of the CA and cluster key completes despite failures.

Nodes may lag, crash between two writes or restart with an old state. Leaders may change, and a new
key may be lost with the node that held it.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model.ids import NodeId
from cube.model.security.trust import GossipKey, key_id
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.statemachine.handlers.rotation import rejection_reason
from cube.trust.adapters.envelope import open_envelope
from tests.fakes.rotation_world import NAMES, OLD_CA, OLD_KEY, World, opens
from tests.support.examples import examples

# enough rounds to complete three rotation phases and a two-step gossip key change, even if one key
# is lost
ROUNDS_MAX = 60
NODES = st.sampled_from(NAMES)
# The integer is the number of rounds to run. A value of 0 runs one round in which the leader does
# nothing.
ROUND = st.tuples(st.just("round"), st.none(), st.integers(0, 6))
EVENTS = st.one_of(
    ROUND,
    ROUND,
    ROUND,
    st.tuples(st.just("down"), st.sampled_from(["", *NAMES]), st.none()),
    st.tuples(st.just("arrive"), st.none(), st.none()),
    st.tuples(st.just("apply"), NODES, st.integers(1, 6)),
    st.tuples(st.just("follow"), NODES, st.sampled_from([None, None, 0, 1, 2])),
    st.tuples(st.just("register"), NODES, st.none()),
    st.tuples(st.just("look"), st.none(), st.booleans()),
    st.tuples(st.just("elect"), NODES, st.none()),
    st.tuples(st.just("restart"), NODES, st.integers(0, 30)),
    st.tuples(st.just("secret"), NODES, st.sampled_from(["x=0", "x=0", "x=1", "y=1"])),
    st.tuples(st.just("begin"), NODES, st.none()),
)


def apply_event(world: World, what: str, who: str | None, detail: object) -> None:
    node = world.nodes[who or world.leader]
    match what, detail:
        case "apply", int(count):
            node.applied = min(node.applied + count, len(world.states) - 1)
        case "follow", None | int() as dies_after:
            node.catch_up()  # a node never acts on a stale state
            node.follow(dies_after)
        case "register", _:
            node.register()
        case "look", bool(is_lost):
            node.lead(is_lost=is_lost)
        case "elect", _:
            assert who is not None
            world.leader = who
        case "restart", int(applied):
            node.applied = min(node.applied, applied)
            node.start()
        case "secret", str(text):
            name, _, value = text.partition("=")
            world.on_its_way.append((node.sealed(name, value.encode()), value.encode()))
        case "arrive", _:
            while world.on_its_way:
                world.store(*world.on_its_way.pop(0))
        case "round", int(count):
            for _ in range(count or 1):
                world.round(leads=count > 0)
        case "down", _:
            world.down = who or ""
        case "begin", _:
            node.catch_up()
            world.commit(node.tokens.new_ca())
        case _:
            raise AssertionError(what)


@settings(max_examples=examples(400), deadline=None)
@given(st.integers(0, 9), st.lists(EVENTS, max_size=60))
def test_ca_rotation_always_completes_without_locking_out_a_node(
    calm: int, happenings: list[tuple[str, str | None, object]]
) -> None:
    """`calm` is the number of fault-free rounds to simulate before the random events begin."""
    world = World()
    world.nodes["a"].set_secret("x", b"0")
    world.commit(world.nodes["a"].tokens.new_ca("theft"))
    for _ in range(calm):
        world.round()
    for happening in happenings:
        apply_event(world, *happening)
        world.check()
    world.down = ""
    for number in range(ROUNDS_MAX):
        if world.state.trust.rotation is None and number > 1:
            break
        world.round(is_lost=True)
    trust = world.state.trust
    assert trust.rotation is None
    for node in world.nodes.values():
        node.catch_up()
        node.follow()
        assert node.trusted_cas() == (trust.ca_certificate_pem,) != (OLD_CA,)
        keys = node.keyring.known
        assert [key_id(key) for key in keys.cluster_keys] == [trust.cluster_key_id]
    for late in world.on_its_way:
        world.store(*late)
    check_secrets(world, world.nodes["a"].keyring.known.cluster_key)


def check_secrets(world: World, cluster_key: bytes) -> None:
    """Assert that the secrets can be decrypted with the given key but not with the old key.

    Also assert that no secret has extra versions.
    """
    for name, (value, changes) in world.secrets.items():
        ref = StoredRef(StoredKind.SECRET, name)
        stored = world.state.stored[ref.key]
        assert stored.newest.version == changes
        assert open_envelope(cluster_key, ref.key, stored.newest.data) == value
        assert not any(opens(OLD_KEY, ref.key, version.data) for version in stored.versions)
        assert not any(version.former_fingerprint for version in stored.versions)
    trust = world.state.trust
    sealed = [("gossip-key", key.sealed) for key in trust.gossip_keys]
    for purpose, envelope in (*sealed, ("ca-key", trust.ca_key_sealed)):
        assert opens(cluster_key, purpose, envelope) and not opens(OLD_KEY, purpose, envelope)
    assert all(isinstance(key, GossipKey) for key in trust.gossip_keys)


def test_certificate_forged_with_old_ca_is_rejected_once_rotation_begins() -> None:
    world = World()
    a = world.nodes["a"]
    a.catch_up()

    def forged(node_id: str) -> str:
        return rejection_reason(
            a.state, NodeId(node_id), "key of the thief", OLD_CA.__eq__, a.trusted_cas
        )

    assert forged("id-b") == "not the key of node b"
    assert forged("new") == ""
    world.commit(a.tokens.new_ca())
    a.catch_up()
    assert "replaced" in forged("new")
    assert forged("id-b") == "not the key of node b"


def test_certificate_from_original_ca_stays_rejected_during_a_second_ca_rotation() -> None:
    world = World()
    a = world.nodes["a"]
    for _ in range(2):
        a.catch_up()
        world.commit(a.tokens.new_ca())
        for _ in range(ROUNDS_MAX):
            a.catch_up()
            assert rejection_reason(a.state, NodeId("new"), "thief's", OLD_CA.__eq__, a.trusted_cas)
            world.round()
        assert world.state.trust.rotation is None


@pytest.mark.parametrize("name", NAMES)
def test_ca_rotation_generates_another_key_if_the_new_key_is_lost_before_distribution(
    name: str,
) -> None:
    """Until it is distributed, the new key exists only in the memory of the node that generated it."""
    world = World()
    node = world.nodes[name]
    node.catch_up()
    world.commit(node.tokens.new_ca("theft"))
    node.start()
    first = world.state.trust.rotation
    world.nodes["a"].lead(is_lost=True)
    second = world.state.trust.rotation
    assert first is not None and second is not None
    assert first.cluster_key_id != second.cluster_key_id
    assert (second.reason, second.begun_at_ms) == (first.reason, first.begun_at_ms)
