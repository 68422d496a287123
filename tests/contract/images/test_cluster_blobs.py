"""Tests for cluster blob storage, using real disks and the real API between nodes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from cube.images.blob_keeper import FAILED_UPLOAD_MS, UPLOAD_IDLE_DISK_FULL_MS, UPLOAD_IDLE_MS
from cube.images.blob_upkeep import FETCH_BUDGET_MS
from cube.images.core.blob_placement import CACHED_DISK_FULL_MS, CACHED_MS, RETIRED_MS, UNNEEDED_MS
from cube.model import commands as c
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.repository import Blob, PushedImage
from cube.model.lifecycle import NodeStatus
from cube.ports.blob_parts import Sending
from cube.ports.blobs import PIECE_BYTES, ClusterBlobs, FoundBlob, Secured
from tests.contract.blob_cases import BlobContract, noise, pieces
from tests.fakes.blob_world import GIB, BlobNode, BlobWorld, blob_world
from tests.fakes.blobs import FakeBlobs
from tests.support.builders import TERM


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[BlobWorld]:
    async with blob_world(tmp_path, 3) as cluster:
        yield cluster


class TestOneNode(BlobContract):
    @pytest.fixture
    async def blobs(self, tmp_path: Path) -> AsyncIterator[ClusterBlobs]:
        async with blob_world(tmp_path, 1) as cluster:
            yield cluster.nodes[0].blobs


class TestFake(BlobContract):
    @pytest.fixture
    def blobs(self) -> ClusterBlobs:
        return FakeBlobs()


class TestThreeNodes(BlobContract):
    @pytest.fixture
    def blobs(self, three: BlobWorld) -> ClusterBlobs:
        return three.nodes[0].blobs


async def push_blob(world: BlobWorld, node: BlobNode, data: bytes) -> str:
    """Push the data the way the registry does, and return its digest."""
    digest = await node.upload(data)
    secured = await node.blobs.secure([Blob(digest, len(data))])
    assert secured == Secured(2), secured
    world.push(digest)
    return digest


async def test_blob_survives_when_receiving_node_dies_right_after_push(three: BlobWorld) -> None:
    data = noise(2 * PIECE_BYTES + 1)
    first, *others = three.nodes
    digest = await push_blob(three, first, data)
    await first.die()
    for other in others:
        assert await other.read(digest) == data


async def test_node_stores_second_copy_of_blob_itself_when_no_other_node_can_store_it(
    three: BlobWorld,
) -> None:
    """The layer already exists on two nodes, one of which then dies."""
    first, second, third = three.nodes
    digests = {await push_blob(three, third, noise(count)): count for count in range(1, 20)}
    digest, count = next(candidate for candidate in digests.items() if not second.has(candidate[0]))
    await first.die()
    three.world.do(c.SetNodeStatus(TERM, first.id, NodeStatus.DOWN))
    # Behind NAT, a node cannot reach its own address.
    hidden = msgspec.structs.replace(
        three.world.state.nodes[second.id].facts, http_address="127.0.0.1:1"
    )
    three.world.do(c.RegisterNode(hidden))
    assert await second.blobs.secure([Blob(digest, count)]) == Secured(2)
    assert second.has(digest)


async def test_push_copies_blobs_to_a_responding_node_rather_than_a_silent_one(
    three: BlobWorld,
) -> None:
    first, silent, other = three.nodes
    three.world.do(c.SetNodeStatus(TERM, silent.id, NodeStatus.SUSPECT))
    digests = [await push_blob(three, first, noise(count)) for count in range(1, 9)]
    assert all(map(other.has, digests))
    assert not any(map(silent.has, digests))


async def test_blobs_of_removed_node_are_replicated_again(three: BlobWorld) -> None:
    first, *others = three.nodes
    digests = [await push_blob(three, first, noise(count)) for count in range(1, 20)]
    await first.die()
    three.remove(first)
    for node in others:
        await node.upkeep.run_once()
    assert all(node.has(digest) for node in others for digest in digests)


async def test_full_node_accepts_uploads_and_moves_its_blobs_to_other_nodes(
    three: BlobWorld,
) -> None:
    first, *others = three.nodes
    digests = [await push_blob(three, first, noise(count)) for count in range(1, 9)]
    reports = []
    first.upkeep.on_full = lambda: reports.append(first.blobs.full)
    first.disk_space = DiskSpace(total_bytes=100 * GIB, free_bytes=19 * GIB)
    first.upkeep.measure()
    assert reports == ["its disk is more than 80% full ([images] disk_percent)"]
    three.fill(first)
    digests.append(await push_blob(three, first, noise(9)))
    await first.upkeep.run_once()
    # The other nodes may still lack some blobs.
    assert all(first.has(digest) for digest in digests)
    for node in others:
        await node.upkeep.run_once()
    first.clock.advance(CACHED_DISK_FULL_MS)
    await first.upkeep.run_once()
    assert not any(first.has(digest) for digest in digests)
    assert all(node.has(digest) for node in others for digest in digests)


async def test_pushed_blob_reaches_every_node_when_all_disks_count_as_full(
    three: BlobWorld,
) -> None:
    for node in three.nodes:
        node.disk_space = DiskSpace(total_bytes=100 * GIB, free_bytes=5 * GIB)
        node.upkeep.measure()
        three.fill(node)
    digest = await three.nodes[0].upload(b"layer")
    assert (await three.nodes[0].blobs.secure([Blob(digest, 5)])).copies == 1
    three.push(digest)
    assert [await node.read(digest) for node in three.nodes] == [b"layer"] * 3


@pytest.mark.parametrize("spare_bytes", [-1, 10])
async def test_upload_that_does_not_fit_makes_the_disk_count_as_full_for_a_while(
    three: BlobWorld, spare_bytes: int
) -> None:
    first = three.nodes[0]
    first.disk_space = DiskSpace(total_bytes=2 * GIB, free_bytes=GIB + spare_bytes)
    with pytest.raises(Unavailable, match="no room for images"):
        await first.upload(noise(PIECE_BYTES))
    first.upkeep.measure()
    assert "no room for images" in first.blobs.full
    first.clock.advance(FAILED_UPLOAD_MS)
    first.upkeep.measure()
    assert not first.blobs.full


async def test_node_reports_full_disk_until_it_has_room_for_all_blobs_assigned_to_it(
    three: BlobWorld,
) -> None:
    first = three.nodes[0]
    digest = f"sha256:{1:064x}"
    image = PushedImage(digest=digest, media_type="x", blobs=(Blob(digest, 30 * GIB),))
    three.world.do(c.PushImage("shop", "1", image, 10))
    reports: list[str] = []
    first.upkeep.on_full = lambda: reports.append(first.blobs.full)
    # The node is expected to store 20 GiB of blobs.
    for free_gib, is_full in ((19, True), (39, True), (41, False), (39, False)):
        first.disk_space = DiskSpace(total_bytes=100 * GIB, free_bytes=free_gib * GIB)
        first.upkeep.measure()
        assert bool(first.blobs.full) == is_full, free_gib
    assert reports == [
        "its disk is more than 80% full ([images] disk_percent)",
        "its disk would be more than 80% full again ([images] disk_percent)",
        "",
    ]


async def test_replication_result_explains_why_blob_has_only_one_copy(three: BlobWorld) -> None:
    first, second, third = three.nodes
    three.fill(second)
    await third.die()
    digest = await first.upload(b"x")
    secured = await first.blobs.secure([Blob(digest, 1)])
    assert secured.copies == 1
    assert "node n2: its disk is more than 80% full" in secured.why
    assert "node n3: " in secured.why


async def test_damaged_blob_file_is_never_served(
    three: BlobWorld, caplog: pytest.LogCaptureFixture
) -> None:
    data = noise(2 * PIECE_BYTES)
    first = three.nodes[0]
    digest = await push_blob(three, first, data)
    holder = next(candidate for candidate in three.having(digest) if candidate is not first)
    with first.path(digest).open("r+b") as file:
        file.seek(PIECE_BYTES + 3)
        file.write(b"wrong")
    assert await first.read(digest) == data  # served from the other node's copy
    assert "blob_damaged" in caplog.text
    assert first.path(digest).read_bytes() == data == holder.path(digest).read_bytes()


async def test_damage_to_unverified_blob_is_detected_while_reading(three: BlobWorld) -> None:
    """After an agent restart the file is unverified, so it is hashed while it is sent."""
    data = noise(3 * PIECE_BYTES)
    first = three.nodes[0]
    digest = await push_blob(three, first, data)
    with first.path(digest).open("r+b") as file:
        file.write(b"wrong")
    await first.store.open()
    with pytest.raises(Unavailable, match="damaged"):
        await first.read(digest)
    assert await first.read(digest) == data


async def test_reader_falls_back_to_good_copy_when_one_is_damaged(three: BlobWorld) -> None:
    data = noise(3 * PIECE_BYTES)
    first, *_ = three.nodes
    digest = await push_blob(three, first, data)
    reader = next(candidate for candidate in three.nodes if not candidate.has(digest))
    bad = next(candidate for candidate in three.having(digest) if candidate is not first)
    with bad.path(digest).open("r+b") as file:
        file.write(b"wrong")
    await bad.store.open()
    await first.blobs.size(digest)
    assert await reader.read(digest) == data


async def test_concurrent_readers_of_blob_share_one_transfer(three: BlobWorld) -> None:
    data = noise(5 * PIECE_BYTES)
    digest = await push_blob(three, three.nodes[0], data)
    reader = next(candidate for candidate in three.nodes if not candidate.has(digest))
    requests = 0
    read_peer = reader.peers.read

    def counted(
        address: str, digest: str, first: int
    ) -> AbstractAsyncContextManager[Sending | None]:
        nonlocal requests
        requests += 1
        return read_peer(address, digest, first)

    reader.peers.read = counted  # type: ignore[assignment,method-assign]
    found = await asyncio.gather(*(reader.read(digest, first) for first in (0, 0, 7, 0)))
    assert found == [data, data, data[7:], data]
    assert requests == 1


async def test_blob_transfer_resumes_from_another_node_when_source_dies(
    three: BlobWorld,
) -> None:
    data = noise(5 * PIECE_BYTES)
    digest = await push_blob(three, three.nodes[0], data)
    reader = next(candidate for candidate in three.nodes if not candidate.has(digest))
    requests: list[tuple[str, int]] = []
    read_peer = reader.peers.read

    @asynccontextmanager
    async def breaking(address: str, digest: str, first: int) -> AsyncIterator[Sending | None]:
        requests.append((address, first))
        async with read_peer(address, digest, first) as sending:
            assert sending is not None
            is_first = len(requests) == 1
            yield Sending(sending.size_bytes, cut(sending.pieces) if is_first else sending.pieces)

    async def cut(pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        left = 2 * PIECE_BYTES
        async for piece in pieces:
            yield piece[:left]
            left -= len(piece)
            if left <= 0:
                raise Unavailable("it died")

    reader.peers.read = breaking  # type: ignore[method-assign]
    assert await reader.read(digest) == data
    [(dead, start), (other, offset)] = requests
    assert dead != other and (start, offset) == (0, 2 * PIECE_BYTES)


async def test_peer_answers_request_for_blob_size_while_downloads_from_it_are_stalled(
    three: BlobWorld,
) -> None:
    first, second, _ = three.nodes
    # the blob is too large to fit in the buffers
    digest = await first.upload(noise(16 * PIECE_BYTES))
    address = first.blobs._members.address(first.id)
    async with AsyncExitStack() as stack:
        for _ in range(9):
            await stack.enter_async_context(second.peers.read(address, digest, 0))
        assert await second.peers.size(address, digest) == 16 * PIECE_BYTES


async def test_upload_that_fills_disk_is_discarded(three: BlobWorld) -> None:
    first = three.nodes[0]
    upload = await first.blobs.begin()
    await first.blobs.append(upload, pieces(noise(PIECE_BYTES)))
    first.disk_space = DiskSpace(total_bytes=100 * GIB, free_bytes=GIB)
    with pytest.raises(Unavailable, match="no room for images"):
        await first.blobs.append(upload, pieces(noise(PIECE_BYTES)))
    assert first.blobs.uploaded(upload) is None
    assert first.leftovers == []


async def test_idle_uploads_expire(three: BlobWorld) -> None:
    first = three.nodes[0]
    old = await first.blobs.begin()
    first.clock.advance(UPLOAD_IDLE_MS - 1)
    new = await first.blobs.begin()
    await first.blobs.expire_idle()
    assert first.blobs.uploaded(old) == 0
    first.clock.advance(1)
    await first.blobs.expire_idle()
    assert first.blobs.uploaded(old) is None
    assert first.blobs.uploaded(new) == 0
    assert len(first.leftovers) == 1


async def test_idle_uploads_expire_sooner_when_disk_is_full(three: BlobWorld) -> None:
    first = three.nodes[0]
    await first.blobs.begin()
    first.clock.advance(UPLOAD_IDLE_DISK_FULL_MS)
    await first.blobs.expire_idle()
    assert len(first.leftovers) == 1
    first.blobs.full = "its disk is full"
    await first.blobs.expire_idle()
    assert first.leftovers == []


async def test_unreferenced_blob_is_removed_after_grace_period(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = await first.upload(b"nobody's")
    await first.blobs.secure([Blob(digest, 8)])
    for node in three.nodes:
        node.clock.advance(UNNEEDED_MS - 1)
        await node.upkeep.run_once()
    assert len(three.having(digest)) == 2
    for node in three.nodes:
        node.clock.advance(1)
        await node.upkeep.run_once()
    assert three.having(digest) == []


@pytest.mark.parametrize("meanwhile", ["nothing", "a push finds it", "a push uses it"])
async def test_blob_of_removed_image_is_soon_deleted_unless_it_is_needed_again(
    three: BlobWorld, meanwhile: str
) -> None:
    async def wait(duration_ms: int) -> None:
        for node in three.nodes:
            node.clock.advance(duration_ms)
            await node.upkeep.run_once()

    digest = await push_blob(three, three.nodes[0], b"old")
    await wait(CACHED_MS)
    three.world.do(c.RemoveImage("shop", digest))
    await wait(1)
    await wait(RETIRED_MS - 1)
    assert len(three.having(digest)) == 2
    if meanwhile == "a push finds it":
        [stranger] = [node for node in three.nodes if not node.has(digest)]
        assert await stranger.blobs.find(digest)
    elif meanwhile == "a push uses it":
        three.push(digest)
    await wait(2 * RETIRED_MS)
    assert bool(three.having(digest)) == (meanwhile != "nothing")


async def test_node_with_full_disk_keeps_its_copy_of_blob_in_two_node_cluster(
    tmp_path: Path,
) -> None:
    async with blob_world(tmp_path, 2) as two:
        first, second = two.nodes
        digest = await push_blob(two, first, b"x")
        two.fill(first)
        for node in two.nodes:
            node.clock.advance(CACHED_MS)
            await node.upkeep.run_once()
        assert first.has(digest) and second.has(digest)


async def test_blob_lookup_after_restart_does_not_wait_for_digest_verification(
    three: BlobWorld,
) -> None:
    data = noise(PIECE_BYTES + 1)
    first = three.nodes[0]
    digest = await push_blob(three, first, data)
    assert await first.blobs.find(digest) == FoundBlob(len(data), str(first.path(digest)))
    await first.store.open()  # simulates a restart
    assert await first.blobs.find(digest) == FoundBlob(len(data))
    assert await first.read(digest) == data  # Reading the blob also verifies its file.
    assert await first.blobs.find(digest) == FoundBlob(len(data), str(first.path(digest)))


async def test_blob_replication_does_not_rehash_an_existing_replica(
    tmp_path: Path,
) -> None:
    async with blob_world(tmp_path, 2) as two:
        first, second = two.nodes
        digest = await push_blob(two, first, b"x")
        await second.store.open()  # simulates a restart

        async def check(digest: str, *, again: bool = False) -> str:
            raise AssertionError("it is hashed")

        second.store.check = check  # type: ignore[method-assign]
        assert await first.blobs.secure([Blob(digest, 1)]) == Secured(2)


async def test_blob_needed_by_push_in_progress_is_not_removed(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = await first.upload(b"base")
    await first.blobs.secure([Blob(digest, 4)])
    for node in three.nodes:
        # Simulate the time that it takes to push the image's other layers.
        node.clock.advance(UNNEEDED_MS)
    await first.blobs.secure([Blob(digest, 4)])
    for node in three.nodes:
        await node.upkeep.run_once()
    assert len(three.having(digest)) == 2


async def test_blob_uploaded_again_during_cleanup_is_kept(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = await first.upload(b"x")
    first.clock.advance(UNNEEDED_MS)
    take = first.store.take

    async def take_late(path: Path, fd: int, digest: str) -> None:
        await take(path, fd, digest)
        await first.upkeep.run_once()

    first.store.take = take_late  # type: ignore[method-assign]
    assert await first.upload(b"x") == digest
    assert first.has(digest)


async def test_every_missing_blob_is_requested_once_before_any_failed_fetch_is_retried(
    three: BlobWorld,
) -> None:
    """Blobs can be lost when a cluster is restored from a saved state."""
    first = three.nodes[0]
    requests: list[str] = []

    async def fetch(digest: str, hint: NodeId | None = None) -> None:
        requests.append(digest)
        first.clock.advance(FETCH_BUDGET_MS // 2)
        raise KeyError("no node has it")

    first.blobs.transfers.fetch = fetch  # type: ignore[method-assign]
    digests = [f"sha256:{number:064x}" for number in range(30)]
    image = PushedImage(
        digest=digests[0], media_type="x", blobs=tuple(Blob(candidate, 1) for candidate in digests)
    )
    three.world.do(c.PushImage("lost", "1", image, 10))
    missing = sorted(
        candidate for candidate in digests if first.id in first.upkeep._members.holders(candidate)
    )
    for _ in range(len(missing)):
        await first.upkeep.run_once()
    # Every blob is requested once before any request is retried.
    assert requests[: len(missing)] == missing
    assert requests[len(missing) :] == missing[: len(requests) - len(missing)]
    assert len(requests) <= 2 * len(missing)


async def test_node_that_receives_image_push_copies_blob_that_exists_on_only_one_other_node(
    tmp_path: Path,
) -> None:
    async with blob_world(tmp_path, 2) as two:
        old, new = two.nodes
        # simulates an upload to a single-node cluster
        old.blobs.copies.begin = lambda blob: None  # type: ignore[method-assign]
        digest = await old.upload(b"base")
        assert await new.blobs.find(digest) is not None
        assert await new.blobs.secure([Blob(digest, 4)]) == Secured(2)
        assert new.has(digest) and old.has(digest)
