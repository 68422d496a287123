"""Tests for the SWIM gossip protocol, one rule per test."""

import random

import pytest

from cube.gossip import roster
from cube.gossip.effects import Effect, Exchange, MemberChanged, Send
from cube.gossip.member import Member, MemberState
from cube.gossip.packets import Ack, Gossip, Nack, Ping, PingRequest, Rumour, Sync
from cube.gossip.settings import GossipSettings
from cube.gossip.swim import Swim
from cube.model.ids import NodeId

S = GossipSettings()
BOOT = 100
ALIVE, SUSPECT, DEAD, LEFT = MemberState


def nid(name: str) -> NodeId:
    return NodeId(name)


class SwimHarness:
    """A SWIM state machine for a node named "me", with a fake clock and a log of its effects."""

    def __init__(self, *others: str, settings: GossipSettings = S, seed: int = 1) -> None:
        self.swim = Swim(
            settings=settings,
            self_id=nid("me"),
            address="me:1",
            meta=b"mine",
            boot_incarnation=BOOT,
            rng=random.Random(seed),
        )
        self.now_ms = 1_000
        self.did: list[Effect] = []
        self.tick()
        if others:
            table = tuple(Member(nid(o), f"{o}:1", BOOT, meta_version=1) for o in others)
            self.did += self.swim.on_exchange(self.now_ms, "x:1", Sync(nid(others[0]), table))[1]
        self.did.clear()

    def tick(self) -> None:
        self.did += self.swim.on_tick(self.now_ms)

    def go(self, duration_ms: int, *, silent: str | None = None) -> None:
        """Advance the clock, running each tick when it is due.

        By default, no member answers pings. If `silent` is given, every member except that one
        answers.
        """
        end_ms = self.now_ms + duration_ms
        while self.swim.next_tick_ms <= end_ms:
            self.now_ms = max(self.now_ms, self.swim.next_tick_ms)
            before = len(self.did)
            self.tick()
            for effect in self.did[before:] if silent is not None else ():
                match effect:
                    case Send(packet=Ping() as ping) if ping.target != silent:
                        self.ack(ping)
        self.now_ms = end_ms

    def receive_rumours(self, *rumours: Rumour, source: str = "a") -> None:
        self.did += self.swim.on_packet(self.now_ms, f"{source}:1", Gossip(nid(source), rumours))

    def until_ping(self) -> tuple[str, Ping]:
        """Advance the clock until the next ping is sent, and return its address and packet."""
        self.did.clear()
        for _ in range(10_000):
            for effect in self.did:
                if isinstance(effect, Send) and isinstance(effect.packet, Ping):
                    return effect.address, effect.packet
            self.now_ms = max(self.now_ms, self.swim.next_tick_ms)
            self.tick()
        raise AssertionError("no ping")

    def ack(self, ping: Ping, *, by: str | None = None) -> None:
        source = nid(by) if by else ping.target
        self.did += self.swim.on_packet(self.now_ms, f"{source}:1", Ack(source, ping.sequence))

    def sent(self, kind: type) -> list[tuple[str, object]]:
        return [
            (e.address, e.packet)
            for e in self.did
            if isinstance(e, Send | Exchange) and isinstance(e.packet, kind)
        ]

    def changed(self) -> list[tuple[str, MemberState | None]]:
        return [
            # At least one of `before` and `after` is set.
            ((c.after or c.before).node_id, c.after.state if c.after else None)  # type: ignore[union-attr]
            for c in self.did
            if isinstance(c, MemberChanged)
        ]

    def sent_rumours(self) -> list[Rumour]:
        # a Sync packet has no `rumours` field, but a Send effect never contains a Sync packet
        return [r for e in self.did if isinstance(e, Send) for r in e.packet.rumours]  # type: ignore[union-attr]

    def state(self, name: str) -> MemberState | None:
        member = self.swim.member(nid(name))
        return None if member is None else member.state


def claim(name: str, state: MemberState, incarnation: int = BOOT, accuser: str = "") -> Rumour:
    return Rumour(Member(nid(name), f"{name}:1", incarnation, state), nid(accuser))


def test_ping_is_acked_with_the_same_sequence_number() -> None:
    node = SwimHarness("a")
    node.did = node.swim.on_packet(node.now_ms, "a:1", Ping(nid("a"), nid("me"), 77))
    assert node.sent(Ack)[0][0] == "a:1"
    assert isinstance(node.did[0], Send)
    assert isinstance(node.did[0].packet, Ack)
    assert node.did[0].packet.sequence == 77


def test_ping_meant_for_previous_node_at_this_address_is_ignored() -> None:
    node = SwimHarness("a")
    node.did = node.swim.on_packet(node.now_ms, "a:1", Ping(nid("a"), nid("old"), 77))
    assert node.sent(Ack) == []


def test_member_that_was_just_heard_is_probed_next_on_request() -> None:
    node = SwimHarness(*(f"n{number}" for number in range(100)))
    _, first = node.until_ping()
    node.ack(first)
    node.swim.probe_next(nid("unknown"))
    node.swim.probe_next(first.target)
    _, second = node.until_ping()
    assert second.target == first.target
    node.ack(second)
    assert node.until_ping()[1].target != first.target


def test_ping_over_tcp_is_acked() -> None:
    node = SwimHarness("a")
    answer, _ = node.swim.on_exchange(node.now_ms, "a:9", Ping(nid("a"), nid("me"), 5))
    assert answer == Ack(nid("me"), 5)


def test_every_member_is_probed_once_per_round() -> None:
    node = SwimHarness("a", "b", "c", "d")
    targets = []
    for _ in range(8):
        _, ping = node.until_ping()
        node.ack(ping)
        targets.append(ping.target)
    assert sorted(targets[:4]) == ["a", "b", "c", "d"]
    assert targets[4:] == targets[:4]


def test_probe_is_postponed_for_a_member_that_recently_sent_a_packet() -> None:
    node = SwimHarness("a", "b", "c")
    first = []
    for _ in range(3):
        _, ping = node.until_ping()
        node.ack(ping)
        first.append(ping.target)
    node.go(100)
    node.receive_rumours(source=first[0])
    assert node.until_ping()[1].target == first[1]


def test_answered_probe_triggers_no_indirect_probes() -> None:
    node = SwimHarness("a", "b")
    node.ack(node.until_ping()[1])
    node.did.clear()
    node.go(S.probe_ms - 1)
    assert node.sent(PingRequest) == []
    assert node.changed() == []


def test_unanswered_probe_triggers_indirect_probes_and_a_tcp_ping() -> None:
    node = SwimHarness("a", "b", "c", "d", "e")
    address, ping = node.until_ping()
    node.did.clear()
    node.go(S.probe_timeout_ms)
    requests = node.sent(PingRequest)
    assert len(requests) == S.indirect_probes
    assert address not in {where for where, _ in requests}
    by_tcp = [e for e in node.did if isinstance(e, Exchange)]
    assert [(e.address, e.packet) for e in by_tcp] == [
        (address, Ping(nid("me"), ping.target, ping.sequence))
    ]
    assert by_tcp[0].timeout_ms <= S.probe_ms - S.probe_timeout_ms


def test_failed_probe_marks_the_member_as_suspect_and_gossips_which_node_suspects_it() -> None:
    node = SwimHarness("a", "b")
    _, ping = node.until_ping()
    node.did.clear()
    node.go(S.probe_ms + S.gossip_ms)
    assert node.changed() == [(ping.target, SUSPECT)]
    assert claim(ping.target, SUSPECT, accuser="me") in node.sent_rumours()


@pytest.mark.parametrize("way", ["direct", "helper", "tcp"])
def test_member_stays_alive_if_a_direct_or_indirect_or_tcp_ack_arrives_within_the_probe_period(
    way: str,
) -> None:
    node = SwimHarness("a", "b")
    address, ping = node.until_ping()
    node.go(S.probe_timeout_ms + 100)
    if way == "tcp":
        answer = Ack(ping.target, ping.sequence)
        node.did += node.swim.on_answer(node.now_ms, address, answer)
    else:
        node.ack(ping, by="b" if way == "helper" else None)
    node.go(S.probe_ms - S.probe_timeout_ms - 100)
    assert node.state(ping.target) is ALIVE


def test_ack_with_wrong_sequence_number_is_ignored() -> None:
    node = SwimHarness("a", "b")
    _, ping = node.until_ping()
    node.ack(Ping(ping.source, ping.target, ping.sequence ^ 1))
    node.go(S.probe_ms)
    assert node.state(ping.target) is SUSPECT


def test_node_asked_to_probe_indirectly_pings_the_target_and_relays_the_ack() -> None:
    node = SwimHarness("a", "b")
    request = PingRequest(nid("a"), nid("b"), "b:1", 9)
    node.did = node.swim.on_packet(node.now_ms, "a:1", request)
    ((address, ping),) = node.sent(Ping)
    assert isinstance(ping, Ping)
    assert address == "b:1"
    assert ping.sequence != 9
    node.did.clear()
    node.ack(ping)
    ((address, ack),) = node.sent(Ack)
    assert isinstance(ack, Ack)
    assert (address, ack.sequence) == ("a:1", 9)


def test_node_asked_to_probe_indirectly_sends_a_nack_when_the_target_does_not_answer() -> None:
    node = SwimHarness("a", "b")
    node.swim.on_packet(node.now_ms, "a:1", PingRequest(nid("a"), nid("b"), "b:1", 9))
    node.go(S.probe_timeout_ms)
    nacks = node.sent(Nack)
    assert len(nacks) == 1
    assert nacks[0][0] == "a:1"


def test_node_asked_to_probe_indirectly_limits_the_number_of_pending_relays() -> None:
    node = SwimHarness("a", "b")
    for sequence in range(1_000):
        request = PingRequest(nid("a"), nid("b"), "b:1", sequence)
        node.did += node.swim.on_packet(node.now_ms, "a:1", request)
    assert len(node.sent(Ping)) == 256


@pytest.mark.parametrize(("nacks", "score"), [(3, 0), (2, 1), (0, 3)])
def test_each_missing_nack_worsens_the_local_health_score(nacks: int, score: int) -> None:
    node = SwimHarness("a", "b", "c", "d")
    _, ping = node.until_ping()
    node.go(S.probe_timeout_ms)
    for helper in [n for n in "abcd" if n != ping.target][:nacks]:
        node.did += node.swim.on_packet(
            node.now_ms, f"{helper}:1", Nack(nid(helper), ping.sequence)
        )
    node.go(S.probe_ms - S.probe_timeout_ms)
    assert node.swim.health_score == score


def test_poor_local_health_score_slows_probing_and_an_ack_improves_the_score() -> None:
    node = SwimHarness("a")
    node.until_ping()
    node.until_ping()  # No other member can confirm the failed probe, so the fault may be local.
    assert node.swim.health_score == 1
    started_ms = node.now_ms
    node.receive_rumours(claim("a", ALIVE, BOOT + 1))
    _, ping = node.until_ping()
    assert node.now_ms - started_ms == 2 * S.probe_ms
    assert node.swim.health_score == 2
    node.ack(ping)
    assert node.swim.health_score == 1


def test_member_that_does_not_refute_a_suspicion_is_declared_dead_after_the_timeout() -> None:
    node = SwimHarness("a", "b")
    node.receive_rumours(claim("b", SUSPECT, accuser="a"))
    node.go(round(S.suspicion_mult * S.probe_ms) - 1)
    assert node.state("b") is SUSPECT
    node.go(S.tick_ms)
    assert node.state("b") is DEAD


def test_suspicion_is_refuted_only_by_a_higher_incarnation() -> None:
    node = SwimHarness("a", "b")
    node.receive_rumours(claim("b", SUSPECT, accuser="a"))
    node.receive_rumours(claim("b", ALIVE))
    assert node.state("b") is SUSPECT
    node.receive_rumours(claim("b", ALIVE, BOOT + 1))
    assert node.state("b") is ALIVE
    node.go(60_000 - S.probe_ms)
    assert (nid("b"), DEAD) not in node.changed()[:2]


def test_only_confirmations_from_distinct_nodes_shorten_the_suspicion_timeout() -> None:
    shortest_ms = round(S.suspicion_mult * S.probe_ms)
    for accusers, is_dead in ((("a", "a", "a"), False), (("a", "b", "c"), True)):
        node = SwimHarness("a", "b", "c", "d", "e")
        for accuser in accusers:
            node.receive_rumours(claim("e", SUSPECT, accuser=accuser))
        node.go(shortest_ms + S.tick_ms, silent="e")
        assert (node.state("e") is DEAD) is is_dead


def test_suspicion_raised_by_a_second_node_about_the_same_member_is_also_gossiped() -> None:
    node = SwimHarness("a", "b", "c", "d", "e")
    node.receive_rumours(claim("e", SUSPECT, accuser="a"))
    node.receive_rumours(claim("e", SUSPECT, accuser="b"))
    node.go(S.gossip_ms)
    assert {r.accuser for r in node.sent_rumours() if r.member.node_id == "e"} >= {"a", "b"}


@pytest.mark.parametrize("state", [SUSPECT, DEAD, LEFT])
def test_accused_node_announces_it_is_alive_with_a_new_incarnation(
    state: MemberState,
) -> None:
    node = SwimHarness("a")
    node.receive_rumours(claim("me", state, BOOT))
    assert node.swim.me.incarnation == BOOT + 1
    node.did.clear()
    node.did = node.swim.on_packet(node.now_ms, "a:1", Ping(nid("a"), nid("me"), 1))
    own_records = [r.member for r in node.sent_rumours() if r.member.node_id == "me"]
    assert [(m.state, m.incarnation, m.meta) for m in own_records] == [(ALIVE, BOOT + 1, b"mine")]


@pytest.mark.parametrize("state", [ALIVE, SUSPECT, DEAD])
def test_restarted_node_raises_its_version_numbers_above_those_of_its_previous_run(
    state: MemberState,
) -> None:
    node = SwimHarness("a")
    old = Member(nid("me"), "old:1", BOOT + 50, state, BOOT + 60, b"old", BOOT + 70, b"old")
    node.receive_rumours(Rumour(old))
    me = node.swim.me
    assert (me.incarnation, me.address) == (BOOT + 51, "me:1")
    assert (me.meta_version, me.meta) == (BOOT + 61, b"mine")
    assert (me.stats_version, me.stats) == (BOOT + 71, b"")
    assert node.swim.health_score == 0  # stale rumours do not indicate a local fault


def test_rumour_about_an_old_incarnation_is_answered_with_the_current_incarnation() -> None:
    node = SwimHarness("a")
    node.go(5_000)
    node.did.clear()
    ping = Ping(nid("a"), nid("me"), 1, (claim("me", DEAD, BOOT - 10),))
    node.did = node.swim.on_packet(node.now_ms, "a:1", ping)
    own_records = [r.member for r in node.sent_rumours() if r.member.node_id == "me"]
    assert [(m.state, m.incarnation) for m in own_records] == [(ALIVE, BOOT)]


def test_ping_tells_a_suspected_member_that_it_is_suspected() -> None:
    node = SwimHarness("a")
    node.receive_rumours(claim("a", SUSPECT, accuser="x"))
    address, ping = node.until_ping()
    assert address == "a:1"
    assert claim("a", SUSPECT) in ping.rumours


def test_dead_member_is_revived_only_by_a_higher_incarnation() -> None:
    node = SwimHarness("a", "b")
    node.receive_rumours(claim("b", DEAD))
    for incarnation, state in ((BOOT, DEAD), (BOOT + 1, ALIVE)):
        node.receive_rumours(claim("b", ALIVE, incarnation))
        assert node.state("b") is state


def test_unknown_dead_or_departed_members_are_not_added_to_the_table() -> None:
    node = SwimHarness("a")
    node.receive_rumours(claim("x", DEAD), claim("y", LEFT))
    assert [m.node_id for m in node.swim.members()] == ["a", "me"]


def test_stats_of_an_unknown_member_are_ignored() -> None:
    node = SwimHarness("a")
    node.receive_rumours(Rumour(Member(nid("x"), stats_version=5, stats=b"s")))
    assert node.state("x") is None


def test_live_member_that_a_peer_lists_as_dead_is_marked_suspect_rather_than_dead() -> None:
    node = SwimHarness("a", "b")
    table = (claim("b", DEAD).member,)
    node.did += node.swim.on_exchange(node.now_ms, "a:1", Sync(nid("a"), table))[1]
    assert node.changed() == [("b", SUSPECT)]


def test_sync_request_is_answered_with_the_whole_member_table() -> None:
    node = SwimHarness("a", "b")
    answer, _ = node.swim.on_exchange(node.now_ms, "c:1", Sync(nid("c"), ()))
    assert isinstance(answer, Sync)
    assert {m.node_id for m in answer.members} == {"me", "a", "b"}


def test_member_table_is_synced_once_per_sync_interval() -> None:
    node = SwimHarness("a")
    for _ in range(70):
        node.ack(node.until_ping()[1])
    syncs = 0
    for _ in range(60):
        node.ack(node.until_ping()[1])
        syncs += len([e for e in node.did if isinstance(e, Exchange)])
    assert syncs == 60 * S.probe_ms // S.sync_ms


def test_leaving_node_announces_departure_immediately_and_stops_probing() -> None:
    node = SwimHarness("a", "b")
    node.did = node.swim.leave(node.now_ms)
    assert {e.address for e in node.did if isinstance(e, Send)} == {"a:1", "b:1"}
    assert all(r.member.state is LEFT for r in node.sent_rumours() if r.member.node_id == "me")
    node.did.clear()
    node.go(10_000)
    assert node.sent(Ping) == []
    assert not node.swim.has_pending_rumours
    node.receive_rumours(claim("me", DEAD, BOOT))
    assert node.swim.me.state is LEFT


def test_stale_rumours_do_not_change_the_state_of_a_departed_member() -> None:
    node = SwimHarness("a", "b")
    node.receive_rumours(claim("b", LEFT))
    node.receive_rumours(claim("b", ALIVE), claim("b", SUSPECT, accuser="a"), claim("b", DEAD))
    assert node.state("b") is LEFT


def test_node_keeps_trying_to_reconnect_to_a_dead_member_until_that_member_is_forgotten() -> None:
    settings = GossipSettings(sync_ms=1_000, reap_ms=60_000)
    node = SwimHarness("a", settings=settings)
    node.receive_rumours(claim("a", DEAD))
    node.did.clear()
    node.go(59_000)
    tries = [e for e in node.did if isinstance(e, Exchange)]
    assert {e.address for e in tries} == {"a:1"}
    assert len(tries) >= 59_000 // settings.reconnect_ms - 1
    node.did.clear()
    node.go(3_000)
    assert node.changed() == [("a", None)]
    node.did.clear()
    node.go(60_000)
    assert node.did == []


def test_recently_dead_member_still_receives_gossip_about_its_own_death() -> None:
    node = SwimHarness("a", "b")
    node.receive_rumours(claim("a", DEAD))

    def receives_gossip(news: bytes) -> bool:
        node.did = node.swim.set_meta(node.now_ms, news)
        node.go(2_000, silent="a")
        to_a = [e.packet for e in node.did if isinstance(e, Send) and e.address == "a:1"]
        return any(isinstance(p, Gossip) and claim("a", DEAD) in p.rumours for p in to_a)

    assert receives_gossip(b"1")
    node.go(S.dead_gossip_ms, silent="a")
    assert not receives_gossip(b"2")


def test_only_a_few_nodes_probe_a_suspect_right_after_hearing_the_rumour() -> None:
    others = [f"o{i:02}" for i in range(40)]
    probed = 0
    for seed in range(100):
        node = SwimHarness(*others, seed=seed)
        node.until_ping()
        node.receive_rumours(claim("o20", SUSPECT, accuser="o01"), source="o01")
        probed += node.until_ping()[1].target == "o20"
    # About 100 × 4/39 probes are expected, because 4 of the 39 other members should confirm the
    # suspicion. Another 100/40 occur by chance.
    assert 3 <= probed <= 30


def test_node_retries_join_addresses_until_they_answer_and_skips_its_own_address() -> None:
    node = SwimHarness()
    node.did = node.swim.on_join(node.now_ms, ["s:1", "me:1", "s:1"])
    assert [e.address for e in node.did if isinstance(e, Exchange)] == ["s:1"]
    node.did.clear()
    node.go(20_000)
    assert {e.address for e in node.did if isinstance(e, Exchange)} == {"s:1"}
    # the join address turns out to be this node's own
    node.swim.on_answer(node.now_ms, "s:1", Sync(nid("me"), ()))
    node.did.clear()
    node.go(60_000)
    assert node.did == []


def test_repeated_pings_from_an_unknown_node_trigger_one_member_table_exchange() -> None:
    node = SwimHarness()
    for _ in range(5):
        packet = Ping(nid("x"), nid("me"), 1)
        node.did += node.swim.on_packet(node.now_ms, "x:1", packet)
    assert [e.address for e in node.did if isinstance(e, Exchange)] == ["x:1"]


def test_long_local_pause_does_not_make_other_members_suspect_or_dead() -> None:
    node = SwimHarness("a", "b")
    _, ping = node.until_ping()
    other = "a" if ping.target == "b" else "b"
    node.receive_rumours(claim(other, SUSPECT, accuser=ping.target), source=ping.target)
    node.now_ms += 60_000
    node.tick()
    assert node.state(ping.target) is ALIVE
    assert node.state(other) is SUSPECT
    assert node.swim.health_score == 1


def test_new_rumours_are_not_mistaken_for_pauses_by_a_node_that_probes_slowly() -> None:
    node = SwimHarness("a", "b")
    while node.swim.health_score < S.health_max:
        node.receive_rumours(claim("me", SUSPECT, node.swim.me.incarnation, "b"), source="b")
    for number in range(48):
        node.did += node.swim.set_stats(node.now_ms, b"%d" % number)
        node.go(2_500, silent="a")
    assert (node.state("a"), node.state("b"), node.swim.health_score) == (DEAD, ALIVE, 0)


def test_rumour_is_retransmitted_a_bounded_number_of_times() -> None:
    node = SwimHarness("a", "b", "c", "d", "e", "f", "g", "h")
    node.go(3_000)
    node.did.clear()
    node.did += node.swim.set_meta(node.now_ms, b"news")
    node.go(900)
    rumours = [r for r in node.sent_rumours() if r.member.meta == b"news"]
    # A rumour is retransmitted up to ceil(3 ln 10) times. The last gossip round may exceed that
    # limit by up to the number of nodes that it contacts.
    assert len(rumours) == 7


def test_member_stats_are_replaced_only_by_a_newer_version() -> None:
    node = SwimHarness("a")
    for version, stats in ((5, b"new"), (4, b"old")):
        node.receive_rumours(Rumour(Member(nid("a"), stats_version=version, stats=stats)))
    member = node.swim.member(nid("a"))
    assert member is not None
    assert member.stats == b"new"
    assert node.changed() == []


def test_new_metadata_of_a_suspected_member_is_stored_and_gossiped() -> None:
    node = SwimHarness("a", "b", "c")
    node.receive_rumours(claim("c", SUSPECT, accuser="a"))
    news = Member(nid("c"), "c:1", BOOT, ALIVE, 9, b"news")
    node.receive_rumours(Rumour(news))
    assert node.state("c") is SUSPECT
    node.go(S.gossip_ms)
    assert b"news" in {r.member.meta for r in node.sent_rumours()}


def test_unchanged_stats_and_metadata_are_not_gossiped() -> None:
    node = SwimHarness("a")
    node.go(60_000)
    node.swim.set_stats(node.now_ms, b"")
    node.swim.set_meta(node.now_ms, b"mine")
    assert not [r for r in node.sent_rumours() if r.member.node_id == "me" and node.now_ms > 61_000]


def test_node_without_peers_schedules_its_next_tick_far_ahead() -> None:
    node = SwimHarness()
    assert node.swim.next_tick_ms - node.now_ms >= 30_000


def test_full_member_table_admits_a_new_member_only_by_evicting_a_dead_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(roster, "MEMBERS_MAX", 4)
    node = SwimHarness("a", "b", "c")
    node.receive_rumours(claim("x", ALIVE))
    assert node.state("x") is None
    node.receive_rumours(claim("b", DEAD))
    node.receive_rumours(claim("x", ALIVE))
    assert [m.node_id for m in node.swim.members()] == ["a", "c", "me", "x"]


@pytest.mark.parametrize("restart_after_ms", [0, S.probe_timeout_ms + S.tick_ms])
@pytest.mark.parametrize("address", ["a:1", "moved:1"])
def test_probe_sent_before_a_restart_does_not_accuse_the_restarted_member(
    restart_after_ms: int, address: str
) -> None:
    node = SwimHarness("a")
    node.until_ping()
    node.go(restart_after_ms)
    node.receive_rumours(Rumour(Member(nid("a"), address, BOOT + 5_000)))
    node.go(S.probe_ms - restart_after_ms)
    assert node.state("a") is ALIVE
    node.go(3 * S.probe_ms)  # the next probe is meant for the new process
    assert node.state("a") is not ALIVE
