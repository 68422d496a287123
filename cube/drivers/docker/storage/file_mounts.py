"""Provide a container's secrets and configs as individually mounted files in host memory."""

import asyncio
import contextlib
import os
import re
from collections.abc import Mapping
from functools import partial

import msgspec

from cube.data.specs.project_files import has_own_owner, inner_paths, is_file_volume
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.labels import NodeLabels, Raw
from cube.drivers.docker.mounts import (
    check_subpaths,
    with_secret_options,
    without_missing_time_zone,
)
from cube.drivers.docker.storage.bundles import Bundles, has_bundles
from cube.drivers.docker.storage.copies import copy_files
from cube.drivers.docker.storage.files import owner_of, read_accounts
from cube.drivers.docker.storage.image_checks import check_image
from cube.drivers.docker.storage.scratch import scratch_container
from cube.drivers.docker.storage.volumes import check_copies
from cube.drivers.task_files import TRAVERSE_OWNER, Owner, TaskFiles
from cube.model.job import ID_MAX, MountSpec, MountType
from cube.model.launch import ROOT_FACT, Launch
from cube.model.storage.bundles import Listing

_IDS = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")
OWNERS_CACHED_MAX = 256
CHECKED_CACHED_MAX = 256


class FileMounts:
    """A provider of secret and config files for a node's containers."""

    def __init__(self, node_labels: NodeLabels, files: TaskFiles, bundles: Bundles) -> None:
        self.bundles = bundles
        self._node_labels = node_labels
        self._files = files
        self.scratch_lock = asyncio.Lock()  # allows only one scratch container at a time
        self._owners: dict[tuple[str, str], Owner] = {}  # cached uid and gid, by image id and user
        self._checked: set[tuple[object, ...]] = set()  # an image id, followed by volumes

    async def provide(
        self, engine: Engine, launch: Launch, image: str, facts: Mapping[str, str]
    ) -> Launch:
        """Write the launch spec's files, and return the spec with mounts added for those files.

        Pass the result only to the engine, because the added bind mounts bypass the node's rules.
        `facts` holds the engine's attributes. Raise DriverFailed on failure.
        """
        if launch.volume_copies:
            await engine.call(partial(check_copies, launch=launch))
        listings = await self.bundles.listings(launch)
        if launch.app:
            await self._check_image(engine, launch, image, listings)
        if any(mount.subpath for mount in launch.mounts):
            check_subpaths(launch, (await engine.facts())["api_version"])
        launch = with_secret_options(without_missing_time_zone(launch))
        owner = await self._owner(engine, launch, image)
        is_prepared = any(
            is_file_volume(one) or has_own_owner(one) or inner_paths(one, launch.mounts)
            for one in launch.mounts
        )
        if listings:
            launch = await self.bundles.mount(engine, launch, image, owner or (0, 0), listings)
        if any(mount.copy_to for mount in launch.mounts):
            launch = await self.bundles.copy(
                engine, self._node_labels, launch, image, owner or (0, 0), listings
            )
        elif is_prepared or any(file.copy_to for file in launch.files):
            copy = partial(
                copy_files,
                node_labels=self._node_labels,
                launch=launch,
                image=image,
                owner=owner or (0, 0),
            )
            async with self.scratch_lock:
                launch = await engine.call(copy)
        # All attempts use the same paths, because they share a container.
        first = msgspec.structs.replace(launch, attempt=1)
        written = await asyncio.to_thread(
            lambda: self._files.write(
                first, owner, mode=TRAVERSE_OWNER, engine_uid=engine_uid(facts)
            )
        )
        mounts = tuple(
            MountSpec(MountType.BIND, file.target, str(path), read_only=not file.is_writable)
            for file, path in written
        )
        return msgspec.structs.replace(launch, mounts=launch.mounts + mounts)

    async def unpack(self, engine: Engine, launch: Launch, image: str) -> None:
        """Unpack the read-only bundles now, so that the start does not have to."""
        listings = await self.bundles.listings(launch)
        if launch.app:
            await self._check_image(engine, launch, image, listings)
        owner = await self._owner(engine, launch, image)
        await self.bundles.mount(engine, launch, image, owner or (0, 0), listings)

    async def _check_image(
        self, engine: Engine, launch: Launch, image: str, listings: Mapping[str, Listing]
    ) -> None:
        """Run check_image, unless the image has already passed with the same volumes."""
        inspected = await engine.call(partial(_inspect, image=image))
        volumes = [mount for mount in launch.mounts if mount.is_engine_volume]
        volumes += [MountSpec(MountType.VOLUME, path) for path in launch.docker.volumes]
        sealed = tuple(
            mount.target
            for mount in launch.mounts
            if mount.type is MountType.FILES and not mount.copy_to
            if not listings[mount.source].is_file
        )
        key = (inspected["Id"], *volumes, *sealed)
        if key in self._checked:
            return
        check = partial(
            check_image, node_id=launch.node_id, image=inspected, volumes=volumes, sealed=sealed
        )
        async with self.scratch_lock:
            await engine.call(check)
        if len(self._checked) >= CHECKED_CACHED_MAX:
            self._checked.clear()
        self._checked.add(key)

    async def _owner(self, engine: Engine, launch: Launch, image: str) -> Owner | None:
        """Return the user that the task runs as, or None if it is root or ownership is irrelevant."""
        if owner := numeric_owner(launch.user):
            return owner
        has_own_files = any(file.copy_to or not file.mode & 0o004 for file in launch.files)
        if (
            not has_own_files
            and not has_bundles(launch)
            and not any(map(has_own_owner, launch.mounts))
        ):
            return None
        inspected = await engine.call(partial(_inspect, image=image))
        user = launch.user or (inspected.get("Config") or {}).get("User") or ""
        if user in ("", "root"):
            return None
        key = (inspected["Id"], user)
        async with self.scratch_lock:
            if key not in self._owners:
                owner = await engine.call(partial(_look_up, node_id=launch.node_id, key=key))
                if len(self._owners) >= OWNERS_CACHED_MAX:
                    self._owners.clear()
                self._owners[key] = owner
            return self._owners[key]


def engine_uid(facts: Mapping[str, str]) -> int:
    """Return the host's uid of the containers' root user, or 0 if it cannot be found."""
    # With userns-remap, the engine's directory is named UID.GID. A rootless engine owns it.
    if facts["userns"] == "userns" and (ids := re.search(r"/([0-9]+)\.[0-9]+$", facts[ROOT_FACT])):
        return int(ids[1])
    if facts["userns"] == "rootless":
        with contextlib.suppress(OSError):
            return os.stat(facts[ROOT_FACT]).st_uid
    return 0


def _inspect(client: Client, image: str) -> Raw:
    inspected: Raw = client.inspect_image(image)  # type: ignore[no-untyped-call]
    return inspected


def _look_up(client: Client, node_id: str, key: tuple[str, str]) -> Owner:
    image, user = key
    with scratch_container(client, node_id, image) as scratch:
        owner = owner_of(user, partial(read_accounts, client, scratch))
    return owner.uid, owner.gid


def numeric_owner(user: str) -> Owner | None:
    """Return the ids in `UID` or `UID:GID`, or None if `user` has another form."""
    ids = _IDS.fullmatch(user)
    if ids is None:
        return None
    owner = (int(ids[1]), int(ids[2] or 0))
    # leave it to the engine to report ids that are out of range
    return owner if max(owner) <= ID_MAX else None
