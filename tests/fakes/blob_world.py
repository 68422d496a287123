"""A test cluster for blob storage, with real disks and the real API.

Tests control the cluster state directly.
"""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from cube.host import entropy
from cube.images.adapters.blob_store import ARRIVING, FileBlobs
from cube.images.adapters.http_blobs import HttpBlobs
from cube.images.blob_keeper import BlobKeeper
from cube.images.blob_members import BlobMembers
from cube.images.blob_upkeep import BlobUpkeep
from cube.images.core.blob_placement import DiskSpaceGauge
from cube.model import commands as c
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.images.repository import Blob, PushedImage
from cube.model.lifecycle import NodeStatus
from tests.contract.blob_cases import digest_of, pieces, read
from tests.fakes.clock import FakeClock
from tests.fakes.served import served
from tests.support.builders import TERM, World, node_facts

GIB = 1 << 30


class BlobNode:
    """A node with a real blob store. Tests set `disk_space` to fake its free disk space."""

    def __init__(self, name: str, world: World, directory: Path) -> None:
        self.name = name
        self.id = world.state.node_names[name]
        self.directory = directory
        self.disk_space = DiskSpace(total_bytes=100 * GIB, free_bytes=90 * GIB)
        self.clock = FakeClock()
        self.store = FileBlobs(directory, GIB, lambda _path: self.disk_space.free_bytes)
        self.peers = HttpBlobs()
        members = BlobMembers(self.id, lambda: world.state)
        self.blobs = BlobKeeper(self.store, self.peers, members, self.clock, entropy.new_id)
        self.upkeep = BlobUpkeep(
            self.blobs,
            members,
            DiskSpaceGauge(80),
            lambda: self.disk_space,
            lambda: True,
            self.clock.monotonic_ms,
        )
        self.up = contextlib.AsyncExitStack()

    def path(self, digest: str) -> Path:
        return self.directory / digest.removeprefix("sha256:")

    def has(self, digest: str) -> bool:
        return self.path(digest).exists()

    @property
    def leftovers(self) -> list[str]:
        """Return the file names of unfinished uploads and downloads."""
        return [entry.name for entry in (self.directory / ARRIVING).iterdir()]

    async def upload(self, data: bytes) -> str:
        upload = await self.blobs.begin()
        await self.blobs.append(upload, pieces(data))
        digest = digest_of(data)
        assert await self.blobs.finish(upload, digest)
        return digest

    async def read(self, digest: str, first: int = 0, last: int | None = None) -> bytes:
        return await read(self.blobs, digest, first, last)

    async def die(self) -> None:
        """Shut down the node's API server."""
        await self.up.aclose()


class BlobWorld:
    """A cluster of BlobNode objects, listed in `nodes` in name order."""

    def __init__(self, count: int) -> None:
        self.world = World(*(node_facts(f"n{i}", i) for i in range(1, count + 1)))
        self.nodes: list[BlobNode] = []

    def push(self, *digests: str) -> None:
        """Record an image made of these blobs. Each blob must already be stored on some node."""
        blobs = tuple(
            Blob(digest, self.having(digest)[0].path(digest).stat().st_size)
            for digest in sorted(digests)
        )
        image = PushedImage(digest=digests[0], media_type="x", blobs=blobs)
        self.world.do(c.PushImage("shop", f"v{digests[0][7:19]}", image, 100))

    def having(self, digest: str) -> list[BlobNode]:
        return [one for one in self.nodes if one.has(digest)]

    def fill(self, node: BlobNode) -> None:
        """Register the node as having a full disk."""
        facts = self.world.state.nodes[node.id].facts
        full = "its disk is more than 80% full ([images] disk_percent)"
        self.world.do(c.RegisterNode(msgspec.structs.replace(facts, images_full=full)))

    def remove(self, node: BlobNode) -> None:
        self.world.do(c.SetNodeStatus(TERM, node.id, NodeStatus.DOWN))
        self.world.do(c.RemoveNode(node.id))


@contextlib.asynccontextmanager
async def blob_world(directory: Path, count: int) -> AsyncIterator[BlobWorld]:
    cluster = BlobWorld(count)
    async with contextlib.AsyncExitStack() as stack:
        for number in range(1, count + 1):
            node = BlobNode(f"n{number}", cluster.world, directory / f"n{number}")
            await node.store.open()
            stack.callback(node.store.close)
            stack.push_async_callback(node.peers.close)
            stack.push_async_callback(node.blobs.close)
            await node.up.enter_async_context(served(cluster.world, node.name, blobs=node.blobs))
            stack.push_async_callback(node.die)
            cluster.nodes.append(node)
        yield cluster
