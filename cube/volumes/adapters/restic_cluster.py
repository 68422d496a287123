"""Store the cluster's own state and images in the restic repository, and read them back.

A state snapshot has the directory /cluster/state, and an images snapshot has /cluster/images.
"""

import asyncio
import re
import shutil
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import msgspec

from cube.host.file_disk import write_atomically
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import SavedHeader, encode_head, signed
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.security.trust import NodeKeys
from cube.model.storage.operations import FailureCode
from cube.model.units import plural
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.toolbox import SCRATCH, Tool
from cube.volumes.core.cluster_backups import (
    ClusterSnapshot,
    Part,
    cluster_snapshots,
    expired_snapshots,
    order_tag,
)
from cube.volumes.core.restic_listing import ListedSnapshot
from cube.volumes.core.restic_output import BackupList, format_time
from cube.volumes.core.tools import Purpose

ROOT = "/cluster"
STATE_FILE = "state.snapshot"
KEYS_FILE = "keys.json"
STATE_TIMEOUT_S = 600.0
# restic restores the files' previous owner, who may not be the user of this host's agent.
_RESTORE = (
    'for target; do :; done; restic "$@" 2>&1; code=$?; '
    'chown -hR --reference="$target" "$target" && exit $code'
)
_RESTORE_AND_HASH = (
    f'restic "$@" 2>&1 && find {SCRATCH} -path "{SCRATCH}{ROOT}/*" -type f -exec sha256sum {{}} +'
)


async def list_snapshots(restic: Restic) -> list[ClusterSnapshot]:
    """Return the snapshots of all clusters in the repository. May raise VolumeFailed."""
    found: list[ClusterSnapshot] = []
    if not await restic.open_and_list(lambda listed: found.extend(cluster_snapshots(listed))):
        raise VolumeFailed(FailureCode.REPOSITORY, "there is no repository at this address")
    return found


async def download(restic: Restic, snapshot: str, part: Part, parent: Path) -> Path:
    """Restore a snapshot below the directory `parent`, and return the directory of its files.

    May raise VolumeFailed.
    """
    target = str(parent.resolve())
    access = Tool(purpose=Purpose.RESTORE_CLUSTER, host_directories=(target,), has_scratch=True)
    arguments = ("restore", snapshot, "--no-lock", "--verify", "--target", target)
    await restic.run(*arguments, access=access, script=_RESTORE)
    return Path(f"{target}{ROOT}/{part.value}")


async def intact_blobs(restic: Restic, snapshot: str, digests: Iterable[str]) -> set[str]:
    """Restore these blobs into a temporary volume, and return the digests of their contents.

    Those that the images snapshot lacks are skipped. May raise VolumeFailed.
    """
    includes = (f"--include={ROOT}/{Part.IMAGES}/{one.partition(':')[2]}" for one in digests)
    arguments = ("restore", "--no-lock", f"--target={SCRATCH}", *includes, "--", snapshot)
    access = Tool(purpose=Purpose.TEST_IMAGES, has_scratch=True)
    printed = await restic.run(*arguments, access=access, script=_RESTORE_AND_HASH)
    return {f"sha256:{one.decode()}" for one in re.findall(rb"(?m)^([0-9a-f]{64})  ", printed)}


class ResticArchive:
    """The implementation of cube.volumes.cluster_backup_loop.ClusterArchive, which uses restic.

    `staging` is a directory that exists only while the state is saved. `gather_blobs` fetches the
    blobs of all images into the directory `blobs`, and returns the digests that it could not get.
    """

    def __init__(
        self,
        *,
        restic: Callable[[], Restic],
        staging: Path,
        blobs: Path,
        gather_blobs: Callable[[ClusterState], Awaitable[Iterable[str]]],
        keys: Callable[[], NodeKeys],
        encode: Callable[[ClusterState, int], tuple[SavedHeader, list[bytes]]],
        now_ms: Callable[[], int],
    ) -> None:
        self._restic = restic
        self._staging = staging
        self._blobs = blobs
        self._gather_blobs = gather_blobs
        self._keys = keys
        self._encode = encode
        self._now_ms = now_ms
        self._incomplete: object = None  # identifies the last images snapshot that lacked blobs

    async def save(self, part: Part, state: ClusterState) -> None:
        at_ms = self._now_ms()
        restic = self._restic()
        if part is Part.STATE:
            await self._save_state(restic, state, at_ms)
        else:
            await self._save_images(restic, state, at_ms)

    async def forget_old(self, part: Part, cluster_id: str) -> None:
        restic = self._restic()
        own: list[ClusterSnapshot] = []
        backups = BackupList()

        def add(listed: ListedSnapshot) -> None:
            own.extend(one for one in cluster_snapshots(listed) if one.cluster_id == cluster_id)
            backups.add(listed)

        await restic.list_snapshots(add)
        backups_ms = [backup.snapshot.at_ms for backup in backups.oldest_first()]
        expired = expired_snapshots(own, backups_ms)
        await restic.forget([one.id for one in expired if one.part is part])

    async def _save_state(self, restic: Restic, state: ClusterState, at_ms: int) -> None:
        keys = self._keys()  # read the keys before any await, so that they match `state`
        await restic.ensure()
        try:
            await asyncio.to_thread(self._stage, state, keys, at_ms)
            async with asyncio.timeout(STATE_TIMEOUT_S):
                await _back_up(restic, Part.STATE, self._staging, state, at_ms)
        except TimeoutError:
            detail = f"no response within {STATE_TIMEOUT_S:g}s"
            raise VolumeFailed(FailureCode.UNREACHABLE, detail) from None
        except OSError as error:
            raise Unavailable(f"cannot write to {self._staging}: {error.strerror}") from None
        finally:
            await asyncio.to_thread(shutil.rmtree, self._staging, ignore_errors=True)

    def _stage(self, state: ClusterState, keys: NodeKeys, at_ms: int) -> None:
        header, pieces = self._encode(state, at_ms)
        head = encode_head(signed(header, keys.cluster_key))
        self._staging.mkdir(mode=0o700, exist_ok=True)
        write_atomically(self._staging / STATE_FILE, b"".join([head, *pieces]))
        write_atomically(self._staging / KEYS_FILE, msgspec.json.encode(keys))

    async def _save_images(self, restic: Restic, state: ClusterState, at_ms: int) -> None:
        """Back up the available blobs, then raise Unavailable if any are missing."""
        await restic.ensure()
        missing = set(await self._gather_blobs(state))
        attempt = (state.settings.volumes.identity, state.repositories, missing)
        if attempt != self._incomplete:
            await _back_up(restic, Part.IMAGES, self._blobs, state, at_ms)
        self._incomplete = attempt if missing else None
        if missing:
            raise Unavailable(f"this node could not fetch {plural(len(missing), 'blob')}")


async def _back_up(
    restic: Restic, part: Part, directory: Path, state: ClusterState, at_ms: int
) -> None:
    path = f"{ROOT}/{part.value}"
    await restic.run(
        "backup",
        "--quiet",
        "--host=cube",
        f"--time={format_time(at_ms)}",
        f"--tag={part.tag(state.cluster_id)}",
        f"--tag={order_tag(state)}",
        f"--exclude={path}/*/*",  # skip unfinished and damaged blobs
        path,
        access=Tool(
            purpose=Purpose.BACK_UP_CLUSTER, readable_directories={path: str(directory.resolve())}
        ),
    )
