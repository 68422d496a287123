"""Tests, run in virtual time, for the gossip guarantees that the rest of Cube relies on."""

import random
import statistics

import pytest

from cube.cluster.member_list import stats_interval_s
from cube.gossip.effects import Send
from cube.gossip.member import MemberState
from cube.gossip.packets import Gossip, Sync
from cube.gossip.settings import GossipSettings
from cube.gossip.swim import SMALL_CLUSTER_MAX
from cube.model.ids import NodeId
from tests.fakes.gossip_world import World

ALIVE, SUSPECT, DEAD, LEFT = MemberState
MINUTE_MS = 60_000
# Gossip must detect a dead node before the leader checks on it
# (docs/architecture.md#when-a-node-fails).
LEADER_GRACE_MS = 5_000


def formed(seed: int, size: int, *, loss: float = 0.0) -> World:
    """Return a cluster that has converged and then run for a random number of seconds."""
    world = World(seed, size, loss=loss)
    world.run_until(world.all_alive, MINUTE_MS)
    world.run(5_000 + world.rng.randrange(3_000))
    return world


def death_ms(world: World, victim: str) -> int:
    """Kill the node and return how long all survivors take to declare it dead, in milliseconds."""
    world.kill(victim)
    return world.run_until(
        lambda: all(world.state(name, victim) is DEAD for name in world.nodes), MINUTE_MS
    )


@pytest.mark.parametrize(
    ("size", "loss", "seeds", "median_ms", "max_ms"),
    [
        (2, 0.0, 20, 3_200, 4_000),
        (3, 0.0, 40, 3_300, 4_000),
        (3, 0.05, 40, 3_300, LEADER_GRACE_MS),
        (10, 0.0, 20, 3_500, LEADER_GRACE_MS),
        (10, 0.05, 20, 3_500, 6_000),
        (100, 0.0, 1, 6_000, 6_000),
    ],
)
def test_all_nodes_detect_a_dead_node_within_the_time_limit(
    size: int, loss: float, seeds: int, median_ms: int, max_ms: int
) -> None:
    times = [death_ms(formed(seed, size, loss=loss), f"n{size - 1:03}") for seed in range(seeds)]
    assert statistics.median(times) <= median_ms, times
    assert max(times) <= max_ms, times


def test_no_node_is_declared_dead_during_an_hour_of_5_percent_packet_loss() -> None:
    world = formed(1, 10, loss=0.05)
    world.run(60 * MINUTE_MS)
    assert world.verdicts(DEAD) == []
    assert world.all_alive()


def test_no_node_is_declared_dead_during_ten_minutes_of_20_percent_packet_loss() -> None:
    world = formed(2, 5, loss=0.20)
    world.run(10 * MINUTE_MS)
    assert world.verdicts(DEAD) == []


def test_gossip_without_udp_detects_failures_without_false_positives() -> None:
    world = formed(2, 5)
    world.has_udp = False
    world.run(10 * MINUTE_MS)
    assert world.verdicts(DEAD) == []
    assert death_ms(world, "n004") < MINUTE_MS


def test_idle_cluster_sends_little_gossip_traffic() -> None:
    world = formed(3, 3)
    world.run(MINUTE_MS)
    world.counts.clear()
    world.run(10 * MINUTE_MS)
    assert world.counts["packets"] <= 3 * 600 * 2  # one ping and one ack per member per second
    assert world.counts["exchanges"] <= 3 * 21


@pytest.mark.parametrize("duration_ms", [3_000, 30_000, 15 * MINUTE_MS])
@pytest.mark.parametrize("size", [3, 10])
def test_gossip_membership_converges_after_partition_heals(size: int, duration_ms: int) -> None:
    world = formed(4, size)
    for i, name in enumerate(world.nodes):
        world.islands[name] = int(i >= size // 2)
    world.run(duration_ms)
    if duration_ms >= 30_000:
        for name in world.nodes:
            for other in world.nodes:
                is_near = world.islands[name] == world.islands[other]
                assert world.state(name, other) is (ALIVE if is_near else DEAD)
    world.islands.clear()
    healed_ms = world.now_ms
    assert world.run_until(world.all_alive, MINUTE_MS) <= 20_000
    world.run(MINUTE_MS)
    assert world.all_alive()
    # Each side of the partition wrongly considered the other side dead. No node may be declared
    # dead while the two sides merge again.
    late = [v for v in world.verdicts(DEAD) if v[0] > healed_ms + 5_000]
    assert late == []


@pytest.mark.parametrize(("size", "loss"), [(3, 0.0), (10, 0.05), (100, 0.0)])
def test_node_stats_reach_nearly_all_members_before_the_next_update(size: int, loss: float) -> None:
    world = formed(5, size, loss=loss)

    def publish(stats: bytes) -> None:
        for name in world.nodes:
            world.act(name, lambda swim: swim.set_stats(world.now_ms, stats))

    for stats in (b"first " * 15, b"second " * 15):
        publish(stats)
        world.run(round(1_000 * stats_interval_s(size)))
    last = b"second " * 15
    is_current = [m.stats == last for swim in world.nodes.values() for m in swim.members()]
    assert is_current.count(True) >= 0.97 * len(is_current)


def test_metadata_change_reaches_all_members() -> None:
    world = formed(6, 10, loss=0.05)
    world.act("n004", lambda swim: swim.set_meta(world.now_ms, b"new"))
    member = NodeId("n004")
    world.run_until(
        # every node has received the new metadata
        lambda: all(s.member(member).meta == b"new" for s in world.nodes.values()),  # type: ignore[union-attr]
        5_000,
    )


@pytest.mark.parametrize("down_ms", [200, 2_000, 10_000, 10 * MINUTE_MS])
@pytest.mark.parametrize("has_lost_its_incarnation", [False, True])
def test_restarted_node_rejoins_with_same_id_and_higher_incarnation(
    down_ms: int, has_lost_its_incarnation: bool
) -> None:
    world = formed(7, 3)
    before = world.nodes["n002"].me.incarnation
    world.kill("n002")
    world.run(down_ms)
    world.boot("n002", incarnation=1 if has_lost_its_incarnation else None)
    world.join("n002", "n000")
    world.run_until(world.all_alive, 3_000)
    world.run(MINUTE_MS)
    assert world.all_alive()
    for swim in world.nodes.values():
        member = swim.member(NodeId("n002"))
        assert member is not None
        assert member.incarnation > before
        assert member.meta == b"meta of n002"


def test_node_restarted_without_join_addresses_is_rediscovered_by_its_peers() -> None:
    world = formed(8, 3)
    world.kill("n000")
    world.run(20_000)
    world.boot("n000")
    world.run_until(world.all_alive, 15_000)


def test_node_retries_joining_until_the_target_node_starts() -> None:
    world = World(9, 1)
    world.boot("n001")
    world.join("n001", "n005")
    world.run(5 * MINUTE_MS)
    world.boot("n005")
    world.run_until(lambda: world.state("n005", "n001") is ALIVE, 10_000)


def test_graceful_leave_reaches_all_members_and_is_not_reported_as_death() -> None:
    world = formed(10, 10, loss=0.05)
    world.act("n003", lambda swim: swim.leave(world.now_ms))
    world.run(1_000)
    world.kill("n003")
    world.run_until(lambda: all(world.state(name, "n003") is LEFT for name in world.nodes), 2_000)
    world.run(MINUTE_MS)
    assert world.verdicts(DEAD) == []


def test_paused_node_is_declared_dead_and_does_not_suspect_peers_after_resuming() -> None:
    world = formed(11, 5)
    world.stop("n004")
    world.run(15_000)
    assert all(world.state(name, "n004") is DEAD for name in ("n000", "n001", "n002", "n003"))
    woken_ms = world.now_ms
    world.resume("n004")
    world.run_until(world.all_alive, 15_000)
    world.run(MINUTE_MS)
    assert [v for v in world.verdicts(DEAD) if v[0] >= woken_ms] == []


def test_node_that_cannot_receive_packets_is_the_only_node_declared_dead() -> None:
    world = formed(12, 10)
    world.deaf.add("n009")
    world.run(MINUTE_MS)
    others = [name for name in world.nodes if name != "n009"]
    assert all(world.state(name, "n009") is DEAD for name in others)
    wrong = [v for v in world.verdicts(DEAD) if v[1] != "n009" and v[2].node_id != "n009"]
    assert wrong == []


def test_dead_member_is_forgotten_by_all_nodes_and_does_not_reappear() -> None:
    settings = GossipSettings(sync_ms=5_000, reap_ms=60_000, dead_gossip_ms=10_000)
    world = World(13, 5, settings=settings)
    world.run(10_000)
    world.kill("n004")
    world.run(90_000)
    assert all(world.state(name, "n004") is None for name in world.nodes)
    world.run(5 * MINUTE_MS)
    assert all(world.state(name, "n004") is None for name in world.nodes)


def test_survivors_converge_when_half_the_cluster_dies_at_once() -> None:
    world = formed(14, 10)
    survivors = list(world.nodes)[:5]
    for name in list(world.nodes)[5:]:
        world.kill(name)
    expected = {
        name: ALIVE if name in survivors else DEAD for name in (f"n{i:03}" for i in range(10))
    }
    world.run_until(lambda: world.all_see(expected), 25_000)


def test_gossip_simulation_is_deterministic_for_a_given_seed() -> None:
    stories = []
    for seed in (15, 15, 16):
        world = World(seed, 10, loss=0.1)
        world.run(MINUTE_MS)
        world.kill("n005")
        world.run(MINUTE_MS)
        stories.append(world.story(lines=1_000))
    assert stories[0] == stories[1]
    assert stories[0] != stories[2]


def test_gossip_converges_once_random_faults_stop() -> None:
    """Kills, restarts, pauses, partitions and packet loss occur in random order, followed by a
    fault-free period.
    """
    for seed in range(8):
        world = formed(100 + seed, 7)
        rng = random.Random(f"faults/{seed}")
        for _ in range(12):
            name = f"n{rng.randrange(7):03}"
            match rng.randrange(5):
                case 0 if name in world.nodes and name not in world.stopped:
                    world.kill(name)
                case 1 if name not in world.nodes:
                    world.boot(name)
                    world.join(name, f"n{rng.randrange(7):03}")
                case 2 if name in world.nodes and name not in world.stopped:
                    world.stop(name)
                case 3:
                    world.islands[name] = rng.randrange(2)
                case _:
                    world.loss = rng.choice([0.0, 0.05, 0.3])
            world.run(rng.randrange(8_000))
        world.islands.clear()
        world.loss = 0.0
        for name in list(world.stopped):
            world.resume(name)
        for name in (f"n{i:03}" for i in range(7)):
            if name not in world.nodes:
                world.boot(name)
                world.join(name, "n000")
        world.run_until(world.all_alive, MINUTE_MS)
        calm_ms = world.now_ms + 10_000
        world.run(2 * MINUTE_MS)
        assert world.all_alive(), world.story()
        assert [v for v in world.verdicts(DEAD) if v[0] > calm_ms] == []


def test_stats_cause_no_extra_packets_in_a_large_cluster() -> None:
    world = formed(7, SMALL_CLUSTER_MAX + 1)
    world.run(MINUTE_MS)
    for name, swim in world.nodes.items():
        assert swim.set_stats(world.now_ms, name.encode()) == []
        assert not swim.has_pending_rumours


def test_new_member_does_not_repeat_the_member_list_to_the_cluster() -> None:
    world = formed(8, 30)
    world.run(MINUTE_MS)
    newcomer = world.boot("n030")
    table = Sync(NodeId("n000"), world.nodes["n000"].members())
    newcomer.on_answer(world.now_ms, "n000:7702", table)
    assert newcomer.live_count == 31
    packets = [
        effect.packet
        for after_ms in range(0, 900, 100)
        for effect in newcomer.on_tick(world.now_ms + after_ms)
        if isinstance(effect, Send) and isinstance(effect.packet, Gossip)
    ]
    assert {r.member.node_id for packet in packets for r in packet.rumours} <= {"n000"}


def test_members_of_a_large_cluster_gossip_less_while_their_probes_go_unanswered() -> None:
    world = formed(9, 30)
    world.loss = 0.6
    world.run(20_000)
    world.counts.clear()
    world.run(20_000)
    # Gossip rounds at the full rate would be 15 packets a second.
    assert world.counts["packets"] / 30 / 20 < 10
    world.loss = 0.0
    world.run_until(world.all_alive, MINUTE_MS)
