"""Read a project's saved state, secrets and images as `cube cluster restore --repository` would."""

import asyncio
import shutil
from functools import partial
from pathlib import Path

from cube.agent.offline.restore import read_keys, read_saved
from cube.model.cluster import ClusterState, JobVersion
from cube.model.errors import BadPacket, VolumeFailed
from cube.model.images.repository import Blob
from cube.model.security.trust import NodeKeys
from cube.model.storage.operations import FailureCode
from cube.ports.volumes import VolumeDisk
from cube.trust.adapters.envelope import open_envelope
from cube.trust.joining.keyring import open_sealed
from cube.volumes.adapters import restic_cluster
from cube.volumes.adapters.restic import Restic
from cube.volumes.core import rebuilds
from cube.volumes.core.cluster_backups import ClusterSnapshot, Part, images_for, states_matching
from cube.volumes.moves import check_space

DIRECTORY = "testing"  # in the data directory, because the saved state comes with the keys


async def check_rebuild(
    restic: Restic,
    disk: VolumeDisk,
    data_dir: Path,
    cluster_id: str,
    project: str,
    tested: JobVersion,
) -> None:
    """Raise VolumeFailed unless the cluster's newest snapshots have all that the project needs."""
    snapshots = await restic_cluster.list_snapshots(restic)
    states = (one for one in states_matching(snapshots, "") if one.cluster_id == cluster_id)
    if (newest := next(states, None)) is None:
        raise VolumeFailed(FailureCode.NOT_SAVED, f"project {project}")
    saved, keys = await _read_state(restic, newest, data_dir / DIRECTORY)
    if not (versions := rebuilds.rebuilt_versions(saved, project, tested)):
        raise VolumeFailed(FailureCode.NOT_SAVED, f"project {project}")
    blobs: dict[Blob, str] = {}
    for version in versions:
        for name in rebuilds.unreadable_values(saved, version, partial(_opens, keys)):
            raise VolumeFailed(FailureCode.NOT_SAVED, name)
        blobs |= rebuilds.needed_blobs(saved, version)
    for id_ in images_for(snapshots, newest):
        if blobs:
            await check_space(disk, sum(blob.size_bytes for blob in blobs))
            found = await restic_cluster.intact_blobs(restic, id_, [blob.digest for blob in blobs])
            blobs = {blob: name for blob, name in blobs.items() if blob.digest not in found}
    if blobs:
        raise VolumeFailed(FailureCode.NOT_SAVED, min(blobs.values()))


async def _read_state(
    restic: Restic, snapshot: ClusterSnapshot, parent: Path
) -> tuple[ClusterState, NodeKeys]:
    remove = partial(asyncio.to_thread, shutil.rmtree, parent, ignore_errors=True)
    await remove()  # an agent that was killed may have left it
    try:
        await asyncio.to_thread(parent.mkdir, mode=0o700)
        directory = await restic_cluster.download(restic, snapshot.id, Part.STATE, parent)
        keys = await asyncio.to_thread(read_keys, directory / restic_cluster.KEYS_FILE)
        saved = await asyncio.to_thread(read_saved, directory / restic_cluster.STATE_FILE, keys)
    except (BadPacket, FileNotFoundError) as error:
        raise VolumeFailed(FailureCode.REPOSITORY, f"the saved state is damaged: {error}") from None
    except OSError:
        raise VolumeFailed(FailureCode.NO_SPACE) from None
    finally:
        await remove()
    return saved.state, keys


def _opens(keys: NodeKeys, key: str, sealed: bytes) -> bool:
    try:
        open_sealed(keys, open_envelope, key, sealed)
    except BadPacket:
        return False
    return True
