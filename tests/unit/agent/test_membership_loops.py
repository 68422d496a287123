"""Tests for node registration, heartbeats, leases and gossip metadata."""

import asyncio
from collections.abc import Callable
from typing import Any

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given

from cube.agent.cluster_view import lineage_warnings
from cube.cluster.heartbeats import HEARTBEAT_S, Heartbeats, Leases
from cube.cluster.member_list import (
    NAME_CHARS_MAX,
    Meta,
    _decode_stats,
    decode_meta,
    encode_meta,
    encode_stats,
)
from cube.gossip.member import META_BYTES_MAX, STATS_BYTES_MAX
from cube.model import commands as c
from cube.model.cluster import NodeFacts
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.outcome import NodeRegistered, Outcome, Rejected, RejectReason
from cube.ports.cluster import (
    MemberStats,
    MemberView,
    Proposed,
)
from cube.ports.remote import Redirected
from cube.trust.joining.registration import POLL_INTERVAL_S, RETRY_MAX_S, Registration
from cube.worker.lease_keeper import LeaseKeeper
from tests.fakes.remote import FakeRemote
from tests.support.builders import facts
from tests.support.virtual_time import VirtualClock, run_virtual

ME = NodeId("id-n1")

# Tests for node registration


class FakePropose:
    """A fake Propose callable that returns or raises each of the given results in turn.

    All later calls succeed.
    """

    def __init__(self, *answers: Outcome | Exception) -> None:
        self.answers = list(answers)
        self.registered_facts: list[NodeFacts] = []

    async def __call__(self, body: c.Body, *, actor: str = "") -> Proposed:
        assert isinstance(body, c.RegisterNode)
        assert actor == "node"
        self.registered_facts.append(body.facts)
        answer = self.answers.pop(0) if self.answers else NodeRegistered(ME, "n1-2")
        if isinstance(answer, Exception):
            raise answer
        return Proposed(answer, 1)


def registering(
    propose: FakePropose,
    test: Callable[[Registration, list[NodeFacts]], Any],
    level: Callable[[], int] = lambda: 1,
) -> None:
    async def main() -> None:
        now = [facts("n1")]
        may_begin = asyncio.Event()
        registration = Registration(
            facts=lambda: now[0],
            propose=propose,
            may_begin=may_begin,
            level=level,
            changed=asyncio.Event(),
            recorded=lambda: propose.registered_facts[-1],
        )
        running = asyncio.create_task(registration.run())
        await asyncio.sleep(60)
        assert propose.registered_facts == [], "before all facts are known"
        may_begin.set()
        await test(registration, now)
        assert not running.done()
        running.cancel()

    run_virtual(main())


def test_node_registers_at_startup_and_again_when_its_attributes_change() -> None:
    propose = FakePropose()

    async def test(registration: Registration, now: list[NodeFacts]) -> None:
        assert await registration.name() == "n1-2"
        registration.changed.set()
        await asyncio.sleep(60)
        # a change was signalled, but the node's attributes are unchanged
        assert len(propose.registered_facts) == 1
        now[0] = facts("n1", version="2")
        registration.changed.set()
        await asyncio.sleep(1)
        assert [registered_facts.version for registered_facts in propose.registered_facts] == [
            "0",
            "2",
        ]

    registering(propose, test)


@pytest.mark.parametrize(("address", "version"), [("n1:7700", "0"), ("twin:7700", "old")])
def test_node_registers_again_only_after_its_own_delayed_registration(
    address: str, version: str
) -> None:
    propose = FakePropose()

    async def test(registration: Registration, _now: list[NodeFacts]) -> None:
        await registration.name()
        propose.registered_facts.append(facts("n1", version="old", http_address=address))
        await asyncio.sleep(5 * POLL_INTERVAL_S)
        assert [one.version for one in propose.registered_facts[:2]] == ["0", "old"]
        assert propose.registered_facts[-1].version == version
        assert len(propose.registered_facts) <= 3

    registering(propose, test)


def test_node_registers_again_when_the_cluster_enables_features_of_a_newer_release() -> None:
    propose, level = FakePropose(), [1]

    async def test(_registration: Registration, _now: list[NodeFacts]) -> None:
        await asyncio.sleep(5 * POLL_INTERVAL_S)
        assert len(propose.registered_facts) == 1
        level[0] = 2
        await asyncio.sleep(5 * POLL_INTERVAL_S)
        assert len(propose.registered_facts) == 2

    registering(propose, test, lambda: level[0])


def test_node_retries_registration_until_it_succeeds() -> None:
    refusal = Rejected(RejectReason.LIMIT, "full")
    propose = FakePropose(
        Unavailable("x"), OutcomeUnknown("x"), refusal, *([Unavailable("x")] * 20)
    )

    async def test(registration: Registration, now: list[NodeFacts]) -> None:
        await asyncio.sleep(5)
        now[0] = facts("n1", version="newer")
        async with asyncio.timeout(30 * RETRY_MAX_S):
            assert await registration.name() == "n1-2"
        assert len(propose.registered_facts) == 24
        assert propose.registered_facts[-1].version == "newer"

    registering(propose, test)


# Tests for heartbeats


def test_heartbeats_continue_through_errors_and_leader_changes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    remote = FakeRemote()
    leader: list[str | None] = [None]
    caplog.set_level("INFO")

    async def main() -> None:
        running = asyncio.create_task(
            Heartbeats(
                node_id=ME,
                remote=remote,
                leader_http=lambda: leader[0],
                log_index=lambda: 42,
                leases=leases([False], []),
            ).run()
        )
        await asyncio.sleep(5.5 * HEARTBEAT_S)
        assert remote.asked == []
        leader[0] = "one"
        await asyncio.sleep(3 * HEARTBEAT_S)
        assert remote.asked == [("heartbeat", "one")] * 3
        assert remote.reported_log_index == 42

        def elsewhere(_node_id: NodeId) -> None:
            raise Redirected("two")

        remote.beats = {"one": elsewhere, "two": lambda _: None}
        await asyncio.sleep(2 * HEARTBEAT_S)
        leader[0] = "two"
        await asyncio.sleep(2 * HEARTBEAT_S)
        assert remote.asked[-1] == ("heartbeat", "two")
        assert not running.done()
        running.cancel()

    run_virtual(main())
    # The failure and the recovery are each logged once, not on every heartbeat.
    events = [record.getMessage().split()[0] for record in caplog.records]
    assert events == ["heartbeat_failed", "heartbeat_restored"]


def test_slow_leader_does_not_lengthen_the_heartbeat_interval() -> None:
    at_s: list[float] = []

    class Slow(FakeRemote):
        async def heartbeat(
            self, address: str, node_id: NodeId, log_index: int, *, wants_lease: bool = False
        ) -> int | None:
            at_s.append(asyncio.get_running_loop().time())
            await asyncio.sleep(0.8 * HEARTBEAT_S)
            return None

    async def main() -> None:
        running = asyncio.create_task(
            Heartbeats(
                node_id=ME,
                remote=Slow(),
                leader_http=lambda: "one",
                log_index=lambda: 1,
                leases=leases([False], []),
            ).run()
        )
        await asyncio.sleep(9.5 * HEARTBEAT_S)
        running.cancel()

    run_virtual(main())
    assert len(at_s) == 10


@pytest.mark.parametrize(("wants_lease", "count"), [(False, 3), (True, 10)])
def test_heartbeat_interval_is_stretched_only_if_no_lease_is_needed(
    wants_lease: bool, count: int
) -> None:
    remote = FakeRemote()
    remote.beats["one"] = lambda _: None

    async def main() -> None:
        beats = Heartbeats(
            node_id=ME,
            remote=remote,
            leader_http=lambda: "one",
            log_index=lambda: 1,
            leases=leases([wants_lease], []),
            stretch=lambda: 4,
        )
        running = asyncio.create_task(beats.run())
        await asyncio.sleep(9.5 * HEARTBEAT_S)
        running.cancel()

    run_virtual(main())
    assert len(remote.asked) == count


def leases(wanted: list[bool], given: list[tuple[int, int]], here: int | None = None) -> Leases:
    async def ask_here() -> int | None:
        return here

    return Leases(
        VirtualClock(), lambda: wanted[0], ask_here, lambda sent, index: given.append((sent, index))
    )


def test_lease_is_measured_from_the_time_the_heartbeat_was_sent() -> None:
    given: list[tuple[int, int]] = []
    wanted = [False]

    class Slow(FakeRemote):
        async def heartbeat(
            self, address: str, node_id: NodeId, log_index: int, *, wants_lease: bool = False
        ) -> int | None:
            await asyncio.sleep(0.6)
            if len(given) == 2:
                raise Unavailable("too late")
            return 41 if wants_lease else None

    async def main() -> None:
        beats = Heartbeats(
            node_id=ME,
            remote=Slow(),
            leader_http=lambda: "one",
            log_index=lambda: 1,
            leases=leases(wanted, given),
        )
        running = asyncio.create_task(beats.run())
        await asyncio.sleep(0)
        start_ms = VirtualClock().monotonic_ms()
        await asyncio.sleep(0.9)
        assert given == []
        wanted[0] = True
        await asyncio.sleep(4)
        assert given == [(start_ms + 1_000, 41), (start_ms + 2_000, 41)]
        running.cancel()

    run_virtual(main())


def test_waiting_for_a_lease_triggers_an_immediate_heartbeat() -> None:
    given: list[tuple[int, int]] = []
    wanted = [False]

    async def main() -> None:
        remote = FakeRemote()
        remote.beats["one"] = lambda _: None
        remote.leases["one"] = 7
        beats = Heartbeats(
            node_id=ME,
            remote=remote,
            leader_http=lambda: "one",
            log_index=lambda: 1,
            leases=leases(wanted, given),
        )
        running = asyncio.create_task(beats.run())
        await asyncio.sleep(0.25)
        wanted[0] = True
        beats.send_now()
        await asyncio.sleep(0.01)
        assert [index for _, index in given] == [7]
        running.cancel()

    run_virtual(main())


@pytest.mark.parametrize("here", [9, None])
def test_leader_grants_itself_a_lease_only_when_its_leadership_is_confirmed(
    here: int | None,
) -> None:
    given: list[tuple[int, int]] = []

    async def main() -> None:
        own_leases = leases([True], given, here)
        running = asyncio.create_task(
            Heartbeats(
                node_id=ME,
                remote=FakeRemote(),
                leader_http=lambda: None,
                log_index=lambda: 1,
                leases=own_leases,
            ).run()
        )
        await asyncio.sleep(2.5)
        assert [index for _, index in given] == ([9] * 3 if here else [])
        running.cancel()

    run_virtual(main())


async def test_lease_is_written_to_disk_before_use_but_is_still_used_if_the_write_fails(
    caplog: pytest.LogCaptureFixture,
) -> None:
    order: list[object] = []
    is_full = False

    def write(sent_ms: int) -> None:
        if is_full:
            raise OSError(28, "No space left on device")
        order.append(sent_ms)

    keeper = LeaseKeeper(write, lambda sent_ms, index: order.append((sent_ms, index)))
    running = asyncio.create_task(keeper.run())
    keeper.put(1, 10)
    keeper.put(2, 11)  # only the newest lease is used

    async def wait_for_last(last: object) -> None:
        async with asyncio.timeout(30):
            while order[-1:] != [last]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    await wait_for_last((2, 11))
    assert order == [2, (2, 11)]
    is_full = True
    for sent_ms in (3, 4):
        keeper.put(sent_ms, 12)
        await wait_for_last((sent_ms, 12))
    assert [record.getMessage().split()[0] for record in caplog.records] == ["lease_not_written"]
    running.cancel()


# Tests for gossip metadata

ADDRESS = "a-quite-long-name-of-a-host.in.some.department.example.org:65535"


@pytest.mark.parametrize("name", ["n1", "x" * 500, "ü" * 500, "🙂" * 500])
@pytest.mark.parametrize("address", ["10.0.0.1:7700", ADDRESS, "h" * 253 + ":65535"])
def test_gossip_metadata_fits_its_size_limit_for_any_name_and_address(
    name: str, address: str
) -> None:
    lineage = "0123456789abcdef"
    data = encode_meta(name, address, address, lineage)
    assert len(data) <= META_BYTES_MAX
    meta = decode_meta(data)
    assert meta.lineage == lineage
    assert name.startswith(meta.name)
    if len(name) <= NAME_CHARS_MAX and len(address) < 100:
        assert meta == Meta(name, address, address, lineage)


@given(
    st.builds(
        MemberStats,
        cpu_percent=st.floats(),
        cpu_cores=st.integers(0, 1 << 20),
        load_1m=st.floats(allow_nan=False),
        memory_total_bytes=st.integers(0, 1 << 63),
        memory_used_bytes=st.integers(0, 1 << 63),
        disk_total_bytes=st.integers(0, 1 << 63),
        disk_used_bytes=st.integers(0, 1 << 63),
        applied_index=st.integers(0, 1 << 63),
        failing=st.text(max_size=300),
        backup_at_ms=st.integers(0, 1 << 63),
        backup_fault=st.text(max_size=300),
    )
)
def test_member_stats_fit_their_size_limit_and_round_trip(stats: MemberStats) -> None:
    data = encode_stats(stats)
    assert len(data) <= STATS_BYTES_MAX
    decoded = _decode_stats(data)
    assert decoded is not None
    assert encode_stats(decoded) == data


@given(st.binary(max_size=80))
def test_decoding_arbitrary_gossip_metadata_never_raises(data: bytes) -> None:
    assert isinstance(decode_meta(data), Meta)
    _decode_stats(data)


def test_extra_gossip_metadata_fields_from_a_newer_release_are_ignored() -> None:

    longer = msgspec.msgpack.encode(["n", "h:1", "r:1", "", "", "and more"])
    assert decode_meta(longer) == Meta("n", "h:1", "r:1")


@pytest.mark.parametrize(
    ("state", "lineage", "name", "is_logged"),
    [("alive", "", "n2", True), ("alive", "b", "n2", True), ("alive", "a", "n2", False),
     ("dead", "", "n2", False), ("alive", "", "", False)],
)  # fmt: skip
def test_split_brain_warning_lists_the_live_nodes_of_a_separately_recovered_cluster(
    state: str, lineage: str, name: str, is_logged: bool
) -> None:
    member = MemberView(
        node_id=ME,
        name=name,
        state=state,
        incarnation=1,
        gossip_address="g:1",
        http_address="h:7700",
        raft_address="r:1",
        last_seen_ms=0,
        stats=None,
        lineage=lineage,
    )
    warnings = lineage_warnings("a", [member])
    assert len(warnings) == is_logged
    assert all("n2 at h:7700" in warning.summary for warning in warnings)
