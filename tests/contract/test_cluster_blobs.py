"""The cluster's blobs on real disks, with the real API between nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from cube.images.blob_keeper import UPLOAD_SILENCE_MS, UPLOAD_SILENCE_SHORT_MS
from cube.images.blob_upkeep import FETCHING_MS
from cube.images.core.blob_placement import CACHED_MS, CACHED_SHORT_MS, UNNEEDED_MS
from cube.model import commands as c
from cube.model.diagnostics.node_gc import DiskRoom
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
    async with blob_world(tmp_path, 3) as made:
        yield made


class TestOneNode(BlobContract):
    @pytest.fixture
    async def blobs(self, tmp_path: Path) -> AsyncIterator[ClusterBlobs]:
        async with blob_world(tmp_path, 1) as made:
            yield made.nodes[0].blobs


class TestFake(BlobContract):
    @pytest.fixture
    def blobs(self) -> ClusterBlobs:
        return FakeBlobs()


class TestThreeNodes(BlobContract):
    @pytest.fixture
    def blobs(self, three: BlobWorld) -> ClusterBlobs:
        return three.nodes[0].blobs


async def pushed(world: BlobWorld, node: BlobNode, data: bytes) -> str:
    """As the registry does it. The digest."""
    digest = await node.upload(data)
    secured = await node.blobs.secure([Blob(digest, len(data))])
    assert secured == Secured(2), secured
    world.push(digest)
    return digest


async def test_the_node_that_took_a_push_dies_right_after_it(three: BlobWorld) -> None:
    data = noise(2 * PIECE_BYTES + 1)
    first, *others = three.nodes
    digest = await pushed(three, first, data)
    await first.die()
    for other in others:
        assert await other.read(digest) == data


async def test_the_node_that_is_asked_takes_a_copy_when_nobody_else_can(three: BlobWorld) -> None:
    """The layer was there already, on the node that dies and on the third."""
    first, second, third = three.nodes
    digests = {await pushed(three, third, noise(count)): count for count in range(1, 20)}
    digest, count = next(one for one in digests.items() if not second.has(one[0]))
    await first.die()
    three.world.do(c.SetNodeStatus(TERM, first.id, NodeStatus.DOWN))
    assert await second.blobs.secure([Blob(digest, count)]) == Secured(2)
    assert second.has(digest)


async def test_a_removed_nodes_copies_are_put_back(three: BlobWorld) -> None:
    first, *others = three.nodes
    digests = [await pushed(three, first, noise(count)) for count in range(1, 20)]
    await first.die()
    three.remove(first)
    for node in others:
        await node.upkeep.look()
    assert all(node.has(digest) for node in others for digest in digests)


async def test_a_full_node_is_no_holder_and_gives_away_what_it_has(three: BlobWorld) -> None:
    first, *others = three.nodes
    digests = [await pushed(three, first, noise(count)) for count in range(1, 9)]
    told = []
    first.upkeep.on_full = lambda: told.append(first.blobs.full)
    first.room = DiskRoom(total_bytes=100 * GIB, free_bytes=19 * GIB)
    first.upkeep.measure()
    assert told == ["its disk is more than 80% full ([images] disk_percent)"]
    with pytest.raises(Unavailable, match="takes no more images: its disk is more than 80% full"):
        await first.blobs.begin()
    three.fill(first)
    await first.upkeep.look()
    assert all(first.has(digest) for digest in digests)  # the others may lack some yet
    for node in others:
        await node.upkeep.look()
    first.clock.advance(CACHED_SHORT_MS)
    await first.upkeep.look()
    assert not any(first.has(digest) for digest in digests)
    assert all(node.has(digest) for node in others for digest in digests)


async def test_a_full_node_stays_so_until_its_share_has_room(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = f"sha256:{1:064x}"
    image = PushedImage(digest=digest, media_type="x", blobs=(Blob(digest, 30 * GIB),))
    three.world.do(c.PushImage("shop", "1", image, 10))
    told: list[str] = []
    first.upkeep.on_full = lambda: told.append(first.blobs.full)
    for free_gib, is_full in ((19, True), (44, True), (46, False), (44, False)):  # 20 GiB will come
        first.room = DiskRoom(total_bytes=100 * GIB, free_bytes=free_gib * GIB)
        first.upkeep.measure()
        assert bool(first.blobs.full) == is_full, free_gib
    assert told == [
        "its disk is more than 80% full ([images] disk_percent)",
        "its disk would be more than 80% full again ([images] disk_percent)",
        "",
    ]


async def test_why_there_is_one_copy_only(three: BlobWorld) -> None:
    first, second, third = three.nodes
    three.fill(second)
    await third.die()
    digest = await first.upload(b"x")
    secured = await first.blobs.secure([Blob(digest, 1)])
    assert secured.copies == 1
    assert "node n2: its disk is more than 80% full" in secured.why
    assert "node n3: " in secured.why


async def test_a_damaged_file_is_never_served(
    three: BlobWorld, caplog: pytest.LogCaptureFixture
) -> None:
    data = noise(2 * PIECE_BYTES)
    first = three.nodes[0]
    digest = await pushed(three, first, data)
    holder = next(one for one in three.having(digest) if one is not first)
    with first.path(digest).open("r+b") as file:
        file.seek(PIECE_BYTES + 3)
        file.write(b"wrong")
    assert await first.read(digest) == data  # the other's
    assert "blob_damaged" in caplog.text
    assert first.path(digest).read_bytes() == data == holder.path(digest).read_bytes()


async def test_damage_that_the_file_does_not_show(three: BlobWorld) -> None:
    """Nothing was known of the file when the agent started: it is hashed while it is sent."""
    data = noise(3 * PIECE_BYTES)
    first = three.nodes[0]
    digest = await pushed(three, first, data)
    with first.path(digest).open("r+b") as file:
        file.write(b"wrong")
    await first.store.open()
    with pytest.raises(Unavailable, match="damaged"):
        await first.read(digest)
    assert await first.read(digest) == data


async def test_the_only_good_copy_is_found_behind_a_damaged_one(three: BlobWorld) -> None:
    data = noise(3 * PIECE_BYTES)
    first, *_ = three.nodes
    digest = await pushed(three, first, data)
    reader = next(one for one in three.nodes if not one.has(digest))
    bad = next(one for one in three.having(digest) if one is not first)
    with bad.path(digest).open("r+b") as file:
        file.write(b"wrong")
    await bad.store.open()
    await first.blobs.size(digest)
    assert await reader.read(digest) == data


async def test_many_readers_are_one_transfer(three: BlobWorld) -> None:
    data = noise(5 * PIECE_BYTES)
    digest = await pushed(three, three.nodes[0], data)
    reader = next(one for one in three.nodes if not one.has(digest))
    asked = 0
    read_peer = reader.peers.read

    def counted(
        address: str, digest: str, first: int
    ) -> AbstractAsyncContextManager[Sending | None]:
        nonlocal asked
        asked += 1
        return read_peer(address, digest, first)

    reader.peers.read = counted  # type: ignore[assignment,method-assign]
    found = await asyncio.gather(*(reader.read(digest, first) for first in (0, 0, 7, 0)))
    assert found == [data, data, data[7:], data]
    assert asked == 1


async def test_a_source_that_dies_is_replaced_and_the_rest_comes_from_another(
    three: BlobWorld,
) -> None:
    data = noise(5 * PIECE_BYTES)
    digest = await pushed(three, three.nodes[0], data)
    reader = next(one for one in three.nodes if not one.has(digest))
    asked: list[tuple[str, int]] = []
    read_peer = reader.peers.read

    @asynccontextmanager
    async def breaking(address: str, digest: str, first: int) -> AsyncIterator[Sending | None]:
        asked.append((address, first))
        async with read_peer(address, digest, first) as sending:
            assert sending is not None
            is_first = len(asked) == 1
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
    [(dead, start), (other, offset)] = asked
    assert dead != other and (start, offset) == (0, 2 * PIECE_BYTES)


async def test_questions_do_not_wait_for_transfers_from_the_same_node(three: BlobWorld) -> None:
    first, second, _ = three.nodes
    digest = await first.upload(noise(16 * PIECE_BYTES))  # more than buffers take
    address = first.blobs._members.address(first.id)
    async with AsyncExitStack() as stack:
        for _ in range(9):
            await stack.enter_async_context(second.peers.read(address, digest, 0))
        assert await second.peers.size(address, digest) == 16 * PIECE_BYTES


async def test_an_upload_that_fills_the_disk(three: BlobWorld) -> None:
    first = three.nodes[0]
    upload = await first.blobs.begin()
    await first.blobs.append(upload, pieces(noise(PIECE_BYTES)))
    first.room = DiskRoom(total_bytes=100 * GIB, free_bytes=GIB)
    with pytest.raises(Unavailable, match="no room for images"):
        await first.blobs.append(upload, pieces(noise(PIECE_BYTES)))
    assert first.blobs.uploaded(upload) is None
    assert first.leftovers == []


async def test_silent_uploads_are_forgotten(three: BlobWorld) -> None:
    first = three.nodes[0]
    old = await first.blobs.begin()
    first.clock.advance(UPLOAD_SILENCE_MS - 1)
    new = await first.blobs.begin()
    await first.blobs.forget_silent()
    assert first.blobs.uploaded(old) == 0
    first.clock.advance(1)
    await first.blobs.forget_silent()
    assert first.blobs.uploaded(old) is None
    assert first.blobs.uploaded(new) == 0
    assert len(first.leftovers) == 1


async def test_a_full_disk_keeps_silent_uploads_for_minutes_only(three: BlobWorld) -> None:
    first = three.nodes[0]
    await first.blobs.begin()
    first.clock.advance(UPLOAD_SILENCE_SHORT_MS)
    await first.blobs.forget_silent()
    assert len(first.leftovers) == 1
    first.blobs.full = "its disk is full"
    await first.blobs.forget_silent()
    assert first.leftovers == []


async def test_what_no_image_needs_goes_after_a_while(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = await first.upload(b"nobody's")
    await first.blobs.secure([Blob(digest, 8)])
    for node in three.nodes:
        node.clock.advance(UNNEEDED_MS - 1)
        await node.upkeep.look()
    assert len(three.having(digest)) == 2
    for node in three.nodes:
        node.clock.advance(1)
        await node.upkeep.look()
    assert three.having(digest) == []


async def test_a_full_node_keeps_what_may_be_the_second_copy(tmp_path: Path) -> None:
    async with blob_world(tmp_path, 2) as two:
        first, second = two.nodes
        digest = await pushed(two, first, b"x")
        two.fill(first)
        for node in two.nodes:
            node.clock.advance(CACHED_MS)
            await node.upkeep.look()
        assert first.has(digest) and second.has(digest)


async def test_nobody_waits_for_old_files_to_be_checked(three: BlobWorld) -> None:
    data = noise(PIECE_BYTES + 1)
    first = three.nodes[0]
    digest = await pushed(three, first, data)
    assert await first.blobs.find(digest) == FoundBlob(len(data), str(first.path(digest)))
    await first.store.open()  # as after a restart
    assert await first.blobs.find(digest) == FoundBlob(len(data))
    assert await first.read(digest) == data  # which checks it
    assert await first.blobs.find(digest) == FoundBlob(len(data), str(first.path(digest)))


async def test_a_holder_does_not_keep_others_waiting_while_it_hashes(tmp_path: Path) -> None:
    async with blob_world(tmp_path, 2) as two:
        first, second = two.nodes
        digest = await pushed(two, first, b"x")
        await second.store.open()  # as after a restart

        async def check(digest: str, *, again: bool = False) -> str:
            raise AssertionError("it is hashed")

        second.store.check = check  # type: ignore[method-assign]
        assert await first.blobs.secure([Blob(digest, 1)]) == Secured(2)


async def test_what_a_push_needs_does_not_go_while_it_is_under_way(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = await first.upload(b"base")
    await first.blobs.secure([Blob(digest, 4)])
    for node in three.nodes:
        node.clock.advance(UNNEEDED_MS)  # its other layers took so long
    await first.blobs.secure([Blob(digest, 4)])
    for node in three.nodes:
        await node.upkeep.look()
    assert len(three.having(digest)) == 2


async def test_a_blob_that_comes_again_just_as_it_goes(three: BlobWorld) -> None:
    first = three.nodes[0]
    digest = await first.upload(b"x")
    first.clock.advance(UNNEEDED_MS)
    take = first.store.take

    async def take_late(path: Path, fd: int, digest: str) -> None:
        await take(path, fd, digest)
        await first.upkeep.look()

    first.store.take = take_late  # type: ignore[method-assign]
    assert await first.upload(b"x") == digest
    assert first.has(digest)


async def test_blobs_that_nobody_has_do_not_hold_up_the_others(three: BlobWorld) -> None:
    """As after a cluster was made again from a saved state."""
    first = three.nodes[0]
    asked: list[str] = []

    async def fetch(digest: str, hint: NodeId | None = None) -> None:
        asked.append(digest)
        first.clock.advance(FETCHING_MS // 2)
        raise KeyError("no node has it")

    first.blobs.transfers.fetch = fetch  # type: ignore[method-assign]
    digests = [f"sha256:{number:064x}" for number in range(30)]
    image = PushedImage(
        digest=digests[0], media_type="x", blobs=tuple(Blob(one, 1) for one in digests)
    )
    three.world.do(c.PushImage("lost", "1", image, 10))
    missing = sorted(one for one in digests if first.id in first.upkeep._members.holders(one))
    for _ in range(len(missing)):
        await first.upkeep.look()
    assert asked[: len(missing)] == missing  # each once, before one is asked for again
    assert asked[len(missing) :] == missing[: len(asked) - len(missing)]
    assert len(asked) <= 2 * len(missing)


async def test_a_push_to_a_new_node_of_layers_that_the_only_other_one_has(tmp_path: Path) -> None:
    async with blob_world(tmp_path, 2) as two:
        old, new = two.nodes
        old.blobs.copies.begin = lambda blob: None  # type: ignore[method-assign]  # it was alone
        digest = await old.upload(b"base")
        assert await new.blobs.find(digest) is not None
        assert await new.blobs.secure([Blob(digest, 4)]) == Secured(2)
        assert new.has(digest) and old.has(digest)
