"""Read a saved cluster from the backup repository, on a host that runs no agent yet."""

import asyncio
import os
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from cube.agent.images import DIRECTORY
from cube.agent.offline.restore import Saved, read_keys, read_saved
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.host import entropy
from cube.host.file_disk import sync_directory, sync_path
from cube.model.cluster import ClusterState
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import NodeKeys
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.restic_cluster import KEYS_FILE, STATE_FILE, download, list_snapshots
from cube.volumes.adapters.toolbox import Toolbox
from cube.volumes.core.cluster_backups import ClusterSnapshot, Part, images_for, states_matching


class OfflineRepository:
    """A reader for the cluster snapshots in a backup repository.

    `variables` holds the environment variables for restic. `engine_host` is the Docker Engine's
    address, or "" for the default. All methods block and may raise VolumeFailed.
    """

    def __init__(self, variables: Mapping[str, str], engine_host: str) -> None:
        self._variables = variables
        self._engine_host = engine_host
        self._snapshots: list[ClusterSnapshot] = []

    def states(self, prefix: str) -> list[ClusterSnapshot]:
        """Return each cluster's newest saved state whose id begins with `prefix`."""
        self._snapshots = self._call(list_snapshots)
        return states_matching(self._snapshots, prefix)

    def read_state(self, snapshot: ClusterSnapshot) -> tuple[Saved, NodeKeys]:
        """Download and verify a saved state and its keys. May also raise BadPacket or OSError."""
        with tempfile.TemporaryDirectory(prefix="cube-restore-") as parent:
            directory = self._download(snapshot.id, Part.STATE, Path(parent))
            keys = read_keys(directory / KEYS_FILE)
            return read_saved(directory / STATE_FILE, keys), keys

    def download_images(
        self, snapshot: ClusterSnapshot, state: ClusterState, data_dir: Path
    ) -> list[str]:
        """Download the blobs of the images in `state` to `data_dir`. May also raise OSError.

        Return the repository name of each incomplete image. The agent verifies the blobs later.
        """
        images = [
            (repository.name, {blob.digest.partition(":")[2] for blob in image.blobs})
            for repository in state.repositories.values()
            for image in repository.images
        ]
        missing = {name for _, names in images for name in names}
        blobs = data_dir / DIRECTORY
        blobs.mkdir(mode=0o700, exist_ok=True)
        for id_ in images_for(self._snapshots, snapshot):
            if not missing:
                break
            parent = Path(tempfile.mkdtemp(prefix="restoring-", dir=data_dir))
            try:
                for path in self._download(id_, Part.IMAGES, parent).iterdir():
                    if path.name in missing and not path.is_symlink() and path.is_file():
                        sync_path(path)
                        os.rename(path, blobs / path.name)
                        missing.remove(path.name)
            finally:
                shutil.rmtree(parent, ignore_errors=True)
        sync_directory(blobs)
        return [repository for repository, names in images if names & missing]

    def _download(self, id_: str, part: Part, parent: Path) -> Path:
        return self._call(lambda restic: download(restic, id_, part, parent))

    def _call[T](self, work: Callable[[Restic], Awaitable[T]]) -> T:
        async def run() -> T:
            engine = Engine(DockerSettings(host=self._engine_host or None))
            try:
                toolbox = Toolbox(engine, ClusterId("restore"), NodeId(entropy.new_id()))
                return await work(Restic(toolbox, self._variables))
            finally:
                await engine.close()

        return asyncio.run(run())
