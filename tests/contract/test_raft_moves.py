"""Members of the log that come back at another address: they are who they were, votes included."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.raft_support import PROPOSE_MS, RealCluster, propose_surely
from tests.support.waiting import until


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[RealCluster]:
    made = RealCluster(tmp_path, has_tls=request.param)
    yield made
    await made.close()


def somewhere() -> str:
    return f"127.0.0.1:{free_port()}"


async def move(cluster: RealCluster, number: int, place: str) -> None:
    if number in cluster.logs:
        await cluster.stop(number)
    cluster.places[number] = place
    await cluster.start(number)


def voters(cluster: RealCluster) -> set[frozenset[str]]:
    return {frozenset(v.address for v in log.status().voters) for log in cluster.logs.values()}


async def agreed(cluster: RealCluster) -> list[bytes]:
    """What all have, each once: what is proposed again over an election may be there twice."""
    return list(dict.fromkeys(await cluster.agree()))


async def test_a_lone_voter_moves_and_moves_back(cluster: RealCluster) -> None:
    leader = await cluster.found(1)
    await leader.propose(b"x", PROPOSE_MS)
    for place in (somewhere(), cluster.addresses[0]):
        await move(cluster, 0, place)
        await until(lambda: bool(cluster.leaders()))
        assert await agreed(cluster) == [b"x"]


async def test_a_moved_voter_counts_at_once(cluster: RealCluster) -> None:
    """Also where the quorum needs it: another one is down, and stays so."""
    await cluster.found(3)
    down = cluster.leader_number()
    moved, stays = sorted({0, 1, 2} - {down})
    await cluster.stop(moved)
    await cluster.stop(down)
    await until(lambda: cluster.logs[stays].status().leader is None)
    await move(cluster, moved, somewhere())
    await propose_surely(cluster.logs[stays], b"x")
    assert await agreed(cluster) == [b"x"]
    assert voters(cluster) == {frozenset(cluster.addresses.values())}


async def test_two_swap_their_addresses(cluster: RealCluster) -> None:
    await cluster.found(3)
    await cluster.stop(1)
    await cluster.stop(2)
    for number, other in ((1, 2), (2, 1)):
        await move(cluster, number, cluster.addresses[other])
    await propose_surely(cluster.logs[1], b"x")
    assert await agreed(cluster) == [b"x"]
    for number in (1, 2):
        cluster.known_places[cluster.addresses[number]] = (cluster.places[number],)
    await cluster.stop(0)  # the two have to find each other
    await propose_surely(cluster.logs[2], b"y")
    assert await agreed(cluster) == [b"x", b"y"]


async def test_the_old_address_is_a_new_members(cluster: RealCluster) -> None:
    await cluster.found(3)
    await move(cluster, 2, somewhere())
    began = cluster.addresses[2]
    cluster.addresses[3], cluster.places[3] = f"{began}#3", began
    await until(lambda: len(cluster.leaders()) == 1)
    await propose_surely(cluster.logs[2], b"x")
    await cluster.join(3)
    await propose_surely(cluster.logs[3], b"y")
    assert await agreed(cluster) == [b"x", b"y"]


async def test_all_move_at_once_and_hear_of_one(cluster: RealCluster) -> None:
    await cluster.found(3)
    for number in range(3):
        await cluster.stop(number)
    cluster.places = {number: somewhere() for number in range(3)}
    cluster.known_places = {cluster.addresses[0]: (somewhere(), cluster.places[0])}
    for number in range(3):
        await cluster.start(number)
    await propose_surely(cluster.logs[0], b"x")
