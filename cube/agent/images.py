"""Set up this node's storage for the cluster's images and its connections to other nodes' stores."""

from functools import partial

from cube.agent.base import Base
from cube.config import Config
from cube.host import entropy, machine
from cube.images.adapters.blob_store import FileBlobs
from cube.images.adapters.http_blobs import CONNECTIONS_MAX, HttpBlobs
from cube.images.blob_keeper import BlobKeeper
from cube.images.blob_members import BlobMembers
from cube.images.blob_upkeep import BlobUpkeep
from cube.images.core.blob_placement import DiskSpaceGauge

DIRECTORY = "blobs"  # this path is relative to the data directory


class NodeImages:
    """The image storage of one node.

    `blobs` implements ports.blobs.ClusterBlobs and also serves requests from other nodes.
    """

    def __init__(self, base: Base) -> None:
        config = base.config
        trust = base.trust
        directory = base.data_dir / DIRECTORY
        self._store = FileBlobs(directory, config.gc.disk_free_min_bytes, machine.disk_free_bytes)
        if config.insecure:
            self._peers = HttpBlobs()
        else:
            self._peers = HttpBlobs(trust.tls.client, partial(trust.connector, CONNECTIONS_MAX))
        members = BlobMembers(base.node_id, base.state)
        self.blobs = BlobKeeper(self._store, self._peers, members, base.clock, entropy.new_id)
        self.upkeep = BlobUpkeep(
            self.blobs,
            members,
            DiskSpaceGauge(config.images.disk_percent),
            lambda: machine.disk_space(str(directory)),
            base.feed.caught_up.is_set,
            base.clock.monotonic_ms,
            on_full=base.facts_changed.set,
        )

    def adopt(self, config: Config) -> None:
        self._store.free_min_bytes = config.gc.disk_free_min_bytes

    async def close(self) -> None:
        await self.blobs.close()
        await self._peers.close()
        self._store.close()
