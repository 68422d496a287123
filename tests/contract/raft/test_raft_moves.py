"""Tests that Raft members keep their identity and voter status after an address change."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.raft_support import PROPOSE_MS, RealCluster, propose_until_committed
from tests.support.waiting import until


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[RealCluster]:
    instance = RealCluster(tmp_path, has_tls=request.param)
    yield instance
    await instance.close()


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


async def move(cluster: RealCluster, number: int, address: str) -> None:
    if number in cluster.logs:
        await cluster.stop(number)
    cluster.places[number] = address
    await cluster.start(number)


def voters(cluster: RealCluster) -> set[frozenset[str]]:
    return {frozenset(v.address for v in log.status().voters) for log in cluster.logs.values()}


async def agreed(cluster: RealCluster) -> list[bytes]:
    """Return the payloads that all members agree on, with duplicates removed.

    Retries during an election can cause duplicates.
    """
    return list(dict.fromkeys(await cluster.agree()))


async def test_single_voter_can_change_address_and_change_back(cluster: RealCluster) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"x", PROPOSE_MS)
    for address in (free_address(), cluster.addresses[0]):
        await move(cluster, 0, address)
        await until(lambda: bool(cluster.leaders()))
        assert await agreed(cluster) == [b"x"]


async def test_voter_at_new_address_counts_toward_quorum_immediately(cluster: RealCluster) -> None:
    """The voter that changed its address is needed for a quorum, because another voter stays down."""
    await cluster.found(3)
    down = cluster.leader_number()
    moved, stays = sorted({0, 1, 2} - {down})
    await cluster.stop(moved)
    await cluster.stop(down)
    await until(lambda: cluster.logs[stays].status().leader is None)
    await move(cluster, moved, free_address())
    await propose_until_committed(cluster.logs[stays], b"x")
    assert await agreed(cluster) == [b"x"]
    assert voters(cluster) == {frozenset(cluster.addresses.values())}


async def test_two_voters_can_swap_addresses(cluster: RealCluster) -> None:
    await cluster.found(3)
    await cluster.stop(1)
    await cluster.stop(2)
    for number, other in ((1, 2), (2, 1)):
        await move(cluster, number, cluster.addresses[other])
    await propose_until_committed(cluster.logs[1], b"x")
    assert await agreed(cluster) == [b"x"]
    for number in (1, 2):
        cluster.known_places[cluster.addresses[number]] = (cluster.places[number],)
    await cluster.stop(0)  # The two voters that changed their addresses must now find each other.
    await propose_until_committed(cluster.logs[2], b"y")
    assert await agreed(cluster) == [b"x", b"y"]


async def test_new_member_can_use_the_previous_address_of_a_voter(cluster: RealCluster) -> None:
    await cluster.found(3)
    await move(cluster, 2, free_address())
    old_address = cluster.addresses[2]
    cluster.addresses[3], cluster.places[3] = f"{old_address}#3", old_address
    await until(lambda: len(cluster.leaders()) == 1)
    await propose_until_committed(cluster.logs[2], b"x")
    await cluster.join(3)
    await propose_until_committed(cluster.logs[3], b"y")
    assert await agreed(cluster) == [b"x", b"y"]


async def test_cluster_recovers_when_all_voters_change_address_and_one_new_address_is_known(
    cluster: RealCluster,
) -> None:
    await cluster.found(3)
    for number in range(3):
        await cluster.stop(number)
    cluster.places = {number: free_address() for number in range(3)}
    cluster.known_places = {cluster.addresses[0]: (free_address(), cluster.places[0])}
    for number in range(3):
        await cluster.start(number)
    await propose_until_committed(cluster.logs[0], b"x")
