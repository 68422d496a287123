"""Helpers for contract/volumes/test_cluster_restore.py, which other tests use too."""

import asyncio
import itertools
import os
from pathlib import Path

from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.model import commands as c
from cube.model.images.repository import Blob, PushedImage, digest_of
from cube.model.storage.repository import restic_environment
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.restic_cluster import ResticArchive
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.builders import START_MS, World
from tests.support.command_line import Done, cube_alone
from tests.support.data_dirs import KEYS
from tests.support.servers.s3 import PASSWORD

OTHER_USER = 4321


class Site:
    """A test rig that backs up a cluster to a repository and restores it into a new `data_dir`."""

    def __init__(self, node: BackupRig, address: str, login: str, home: Path) -> None:
        self.data_dir, self.blobs, self._home = home / "new", home / "blobs", home
        self.missing: list[str] = []
        self._node, self._address = node, address
        (self.blobs / "arriving").mkdir(parents=True)
        (home / "password").write_text(PASSWORD + "\n")
        (home / "credentials").write_text(login)
        variables = restic_environment(self._address, PASSWORD.encode(), login.encode())
        self.restic = Restic(node.toolbox, variables, claim=lambda: asyncio.sleep(0, True))
        times_ms = itertools.count(START_MS, 1000)
        self.archive = ResticArchive(
            restic=lambda: self.restic,
            staging=home / "saving",
            blobs=self.blobs,
            gather_blobs=lambda _state: asyncio.sleep(0, self.missing),
            keys=lambda: KEYS,
            encode=lambda state, at_ms: encoded(state, at_ms, "0.1.0", pause=lambda _: None),
            now_ms=lambda: next(times_ms),
        )

    def push(self, world: World, name: str) -> Path:
        """Add an image that has only a manifest, and return the manifest's file."""
        digest = digest_of(name.encode())
        media_type = "application/vnd.oci.image.manifest.v1+json"
        image = PushedImage(digest=digest, media_type=media_type, blobs=(Blob(digest, len(name)),))
        world.do(c.PushImage(name, "1", image, 5))
        path = self.blobs / digest.partition(":")[2]
        path.write_text(name)
        os.chown(path, OTHER_USER, OTHER_USER)
        return path

    async def restore(self, *options: str) -> Done:
        return await asyncio.to_thread(
            cube_alone,
            *("cluster", "restore", "--repository", self._address, "--insecure"),
            *("--data-dir", self.data_dir, "--credentials-file", self._home / "credentials"),
            *options,
            RESTIC_PASSWORD_FILE=str(self._home / "password"),
            DOCKER_HOST=self._node.rig.settings.host or "",
        )
