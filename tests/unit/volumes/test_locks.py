"""Tests of when a node gets a lease for restic, and which locks it removes."""

import datetime
from collections.abc import Callable

import pytest

from cube.model.errors import Unavailable, VolumeFailed
from cube.model.lifecycle import NodeStatus
from cube.volumes.core.locks import ENDED_AFTER_MS, LEASED, Lock, has_ended, name_prefix
from cube.volumes.core.restic_output import parse_ids, parse_lock
from cube.volumes.lock_loop import ATTEMPTS_MAX
from tests.support.builders import START_MS
from tests.support.volumes.locks import Cluster, no_leader

ABSENCES: dict[str, Callable[[Cluster], None]] = {
    "down": lambda cluster: cluster.mark("b"),
    "suspect": lambda cluster: cluster.mark("b", NodeStatus.SUSPECT),
    "removed": lambda cluster: cluster.remove("b"),
    "engine": lambda cluster: cluster.stop_engine("b"),
}


@pytest.mark.parametrize(
    ("holder", "suffix", "is_older", "is_removed"),
    [
        ("a", "ended", False, True),
        ("a", "ended" + LEASED, False, True),
        ("a", "running", True, False),
        ("b", LEASED, False, True),
        ("b", "unleased", True, False),
        ("c", LEASED, True, False),
        ("original", LEASED, True, True),
        ("original", "unleased", True, True),
        ("original", LEASED, False, False),
    ],
)
def test_lock_is_removed_only_if_its_holder_has_surely_ended(
    holder: str, suffix: str, is_older: bool, is_removed: bool
) -> None:
    """Node a decides, b's leases have expired, and the lock is older or newer than the takeover."""
    cluster = Cluster()
    cluster.configure(resumed_at_ms=START_MS)
    state, ids = cluster.state, cluster.ids
    at = datetime.datetime.fromtimestamp(START_MS / 1000 + (-1 if is_older else 1), datetime.UTC)
    running = [name_prefix(state.cluster_id, ids["a"]) + "running"]

    def removes(hostname: str) -> bool:
        return has_ended(Lock(hostname, at), state, ids["a"], running, [ids["b"]])

    node_id = ids.get(holder, holder)
    assert removes(name_prefix(state.cluster_id, node_id) + suffix) == is_removed
    assert not removes(name_prefix("another cluster", node_id) + suffix)
    assert not removes("laptop" + suffix)


@pytest.mark.parametrize("absence", ABSENCES)
async def test_absent_node_gets_no_lease_and_its_old_ones_expire(absence: str) -> None:
    holder, other = Cluster("b"), Cluster()
    assert await holder.loop.may_lease()
    holder.on_barrier = lambda: ABSENCES[absence](holder)
    assert not await holder.loop.may_lease()

    ABSENCES[absence](other)
    expired = [await other.expired_after(ms) for ms in (0, ENDED_AFTER_MS - 1, 1)]
    assert expired == [set(), set(), {other.ids["b"]}]


async def test_node_without_a_leader_gets_no_lease_and_declares_none_expired() -> None:
    cluster = Cluster()
    cluster.mark("b")
    await cluster.expired_after()
    cluster.on_barrier = no_leader
    assert not await cluster.loop.may_lease()
    with pytest.raises(Unavailable):
        await cluster.expired_after(ENDED_AFTER_MS)


async def test_wait_starts_again_when_the_barrier_shows_that_the_node_was_back() -> None:
    cluster = Cluster()
    cluster.mark("b")
    await cluster.expired_after()

    def flap() -> None:
        cluster.mark("b", NodeStatus.READY)
        cluster.mark("b")

    cluster.on_barrier = flap
    assert await cluster.expired_after(ENDED_AFTER_MS) == set()


async def test_leases_of_the_nodes_that_a_restore_removed_never_count_as_expired() -> None:
    cluster = Cluster()
    cluster.remove("b")
    cluster.configure(resumed_at_ms=cluster.next_ms())
    assert [await cluster.expired_after(ms) for ms in (0, ENDED_AFTER_MS)] == [set(), set()]


@pytest.mark.parametrize("node", ["a", "c"])
async def test_only_one_node_sweeps_when_leases_have_expired(node: str) -> None:
    cluster = Cluster(node)
    await cluster.loop.step()
    cluster.mark("b")
    sweeps = [await cluster.sweeps_after(ms) for ms in (0, ENDED_AFTER_MS, ENDED_AFTER_MS)]
    assert sweeps == [False, node == "a", False]


async def test_node_sweeps_once_at_its_start_and_once_after_a_failure() -> None:
    cluster = Cluster("c")
    assert [await cluster.sweeps_after() for _ in range(2)] == [True, False]
    cluster.loop.failures += 1
    assert [await cluster.sweeps_after() for _ in range(2)] == [True, False]


async def test_restored_cluster_sweeps_only_after_it_has_taken_over() -> None:
    cluster = Cluster()
    cluster.configure(is_read_only=True)
    cluster.remove("b")
    assert [await cluster.sweeps_after(ms) for ms in (0, ENDED_AFTER_MS)] == [False, False]
    cluster.configure(resumed_at_ms=cluster.next_ms())
    assert await cluster.sweeps_after()


async def test_failing_sweep_is_repeated_a_bounded_number_of_times() -> None:
    cluster = Cluster()
    cluster.is_reachable = False
    for _ in range(2 * ATTEMPTS_MAX):
        await cluster.loop.step()
    assert cluster.sweeps == ATTEMPTS_MAX


def test_locks_are_parsed_among_warnings() -> None:
    warning = b"subprocess ssh: {Welcome}\n"
    assert parse_ids(warning + b"ab" * 32 + b"\n") == ["ab" * 32]
    printed = b'{\n "time": "2027-01-01T13:00:00.000000001+01:00",\n "hostname": "box"\n}\n'
    noon = datetime.datetime(2027, 1, 1, 12, tzinfo=datetime.UTC)
    assert parse_lock(warning + printed) == Lock("box", noon)
    with pytest.raises(VolumeFailed):
        parse_lock(warning)
