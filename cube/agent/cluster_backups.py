"""Set up the loops that save the cluster's state and images in the backup repository."""

from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING

import cube
from cube.agent.base import Base
from cube.agent.images import DIRECTORY
from cube.agent.node import Loops, Node
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.images.blob_keeper import BlobKeeper
from cube.images.core.blob_placement import needed
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.volumes.cluster_backup_loop import ClusterArchive, ClusterBackupLoop
from cube.volumes.core.cluster_backups import Part

if TYPE_CHECKING:
    from cube.volumes.adapters.restic import Restic

STAGING_DIRECTORY = "saving"  # this path is relative to the data directory


def cluster_backup_loops(
    base: Base, node: Node, blobs: BlobKeeper, restic: Callable[[], Restic]
) -> Loops:
    """Return the loops that back up the cluster's state and images.

    Also set `node.repository_fault` and `node.repository_saved_at_ms`, which the node reports.
    """

    @cache
    def archive() -> ClusterArchive:
        # This imports the Docker SDK, which is slow to load.
        from cube.volumes.adapters.restic_cluster import ResticArchive

        return ResticArchive(
            restic=restic,
            staging=base.data_dir / STAGING_DIRECTORY,
            blobs=base.data_dir / DIRECTORY,
            gather_blobs=partial(_gather_blobs, blobs),
            keys=lambda: base.keyring.known,
            encode=lambda state, now_ms: encoded(state, now_ms, cube.__version__),
            now_ms=base.time.now_ms,
        )

    loops = {
        f"saving {part.value}": ClusterBackupLoop(
            part=part,
            node_id=node.id,
            archive=archive,
            clock=base.clock,
            state=base.state,
            barrier=node.log.barrier,
        )
        for part in Part
    }
    node.repository_fault = lambda: next((loop.fault for loop in loops.values() if loop.fault), "")
    node.repository_saved_at_ms = lambda: loops[f"saving {Part.STATE.value}"].saved_at_ms
    return {name: node.supervisor.keep_running(name, loop.run) for name, loop in loops.items()}


async def _gather_blobs(blobs: BlobKeeper, state: ClusterState) -> list[str]:
    """Fetch the blobs of all images to this node, and return the digests that are unavailable."""
    missing = []
    for digest in sorted(needed(state.repositories)):
        try:
            if digest not in blobs.store.sizes:
                await blobs.transfers.fetch(digest)
            await blobs.find(digest)  # marks it as used, which protects it from cleanup
        except Unavailable, KeyError:
            missing.append(digest)
    return missing
