"""Give containers the files of bundles. See cube.model.storage.bundles.

A read-only bundle is unpacked into a volume, which all of the node's tasks with the same files
share. The engine does the unpacking, inside a scratch container, and keeps the volume from other
accounts. The volume is not the cluster's, so it is never listed, moved or backed up. It is removed
once no container uses it.
"""

import asyncio
import concurrent.futures
import contextlib
import hashlib
import os
import secrets
import shutil
import tarfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial

import docker.errors
import msgspec

from cube.data.deploys.surveys import parents_of
from cube.data.specs.anonymous_volumes import clean_path
from cube.data.specs.project_files import FILE_VOLUMES, is_file_volume, volume_at
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.settings import OwnRegistry
from cube.drivers.docker.labels import NodeLabels
from cube.drivers.docker.storage.copies import OpenBundle, copy_files
from cube.drivers.docker.storage.scratch import read_entry, scratch_container
from cube.drivers.docker.storage.tar_writing import CHUNK_BYTES, Member, Pieces, archive_of
from cube.drivers.task_files import Owner
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.images.manifests import parse_manifest
from cube.model.images.repository import Blob
from cube.model.job import MountSpec, MountType
from cube.model.launch import ROOT_FACT, Launch
from cube.model.storage import bundles
from cube.model.storage.bundles import Entry, EntryKind, Listing
from cube.model.units import format_size

LABEL_BUNDLE = "cube.bundle"  # holds the id of the node that unpacked the volume
CONTENT, COMPLETE = "files", "complete"  # the two entries at the top of a volume
UNPACK_TIMEOUT_MS = 1_800_000
PIECE_TIMEOUT_S = 120.0
FREE_BYTES_MIN = 256 << 20  # what unpacking must leave free on the engine's disk
ENTRY_BYTES = 4096  # the disk space that an entry takes besides its contents


def has_bundles(launch: Launch) -> bool:
    return any(mount.type is MountType.FILES for mount in launch.mounts)


class Bundles:
    """The bundles of one node's containers. Use it from a single event loop."""

    def __init__(self, node_id: NodeId, registry: OwnRegistry, boot: str) -> None:
        self._node_id = node_id
        self._registry = registry
        # The engine does not sync what it unpacks, so the files are trusted only until a reboot.
        self._boot = boot.encode()
        # Bundles have a scratch container of their own, so that other tasks need not wait for them.
        self._lane = f"{node_id}.bundles"
        self._lock = asyncio.Lock()
        self._held: dict[TaskId, set[str]] = {}  # volumes that may have no container yet
        self._complete: set[tuple[str, str]] = set()  # names and creation times of volumes
        self._may_have_volumes = True
        self.filling: frozenset[str] = frozenset()  # the volumes that a copy is writing to

    async def listings(self, launch: Launch) -> dict[str, Listing]:
        """Return the listings of the task's bundles by their source. May raise DriverFailed."""
        sources = {mount.source for mount in launch.mounts if mount.type is MountType.FILES}
        return {source: await self._listing(source) for source in sources}

    async def _listing(self, source: str) -> Listing:
        image = self._registry.image_at(*bundles.split_source(source))
        try:
            if image is None:
                raise ValueError("they are not stored in the cluster")
            layers = parse_manifest(await self._whole(image.manifest), image.media_type).blobs[1:]
            if not layers or layers[0].blob not in image.blobs:
                raise ValueError("the file list is missing")
            data = await self._whole(layers[0].blob)
            return await asyncio.to_thread(bundles.parse_listing, data, image.blobs)
        except ValueError as error:
            message = f"cannot mount the project's files: {error}; run the compose file again"
            raise DriverFailed("bad_files", message, transient=False) from None

    async def _whole(self, blob: Blob) -> bytes:
        if blob.size_bytes > bundles.LISTING_BYTES_MAX:
            raise ValueError("the file list is too large")
        return b"".join([piece async for piece in self._read(blob)])

    async def _read(self, blob: Blob) -> AsyncIterator[bytes]:
        assert self._registry.read is not None
        try:
            async for piece in self._registry.read(blob.digest):
                yield piece
        except (KeyError, Unavailable, OSError) as error:
            why = "no reachable node has them" if isinstance(error, KeyError) else error
            message = f"cannot get the project's files: {why}"
            raise DriverFailed("files_unavailable", message, transient=True) from None

    async def mount(
        self,
        engine: Engine,
        launch: Launch,
        image: str,
        owner: Owner,
        listings: Mapping[str, Listing],
    ) -> Launch:
        """Unpack the read-only bundles, and return the spec with bind mounts in their place."""
        mounts: list[MountSpec] = []
        for mount in launch.mounts:
            if mount.type is not MountType.FILES or mount.copy_to:
                mounts.append(mount)
                continue
            listing = listings[mount.source]
            points = _mount_points(launch, mount, listings)
            key = repr((self._node_id, mount.source, owner, points)).encode()
            name = f"{bundles.VOLUME_PREFIX}{hashlib.sha256(key).hexdigest()[:24]}"
            self._held.setdefault(launch.task_id, set()).add(name)
            self._may_have_volumes = True
            path = await engine.call(partial(self._unpacked, name=name))
            if not path:
                fill = partial(
                    self._fill, name, image, owner, points, (await engine.facts())[ROOT_FACT]
                )
                path = await self._call(
                    engine, {mount.source: listing}, partial(fill, mount.source)
                )
            mounts.append(MountSpec(MountType.BIND, mount.target, f"{path}/{CONTENT}", True))
            # The engine does not remove a volume that a container mounts.
            aside = MountSpec(MountType.VOLUME, f"{FILE_VOLUMES}/{name}", name, True, no_copy=True)
            mounts += [] if aside in mounts else [aside]
        return msgspec.structs.replace(launch, mounts=tuple(mounts))

    async def copy(
        self,
        engine: Engine,
        node_labels: NodeLabels,
        launch: Launch,
        image: str,
        owner: Owner,
        listings: Mapping[str, Listing],
    ) -> Launch:
        """Run copy_files() for a task that has writable bundles."""

        def copy(client: Client, open_bundle: Callable[[str], OpenBundle]) -> Launch:
            volumes = (volume_at(one.copy_to, launch.mounts) for one in launch.mounts)
            self.filling = frozenset(launch.copy_of(v.source).engine_name for v in volumes if v)
            try:
                return copy_files(
                    client, node_labels, launch, image, owner, open_bundle, self._lane
                )
            finally:
                self.filling = frozenset()

        return await self._call(engine, listings, copy)

    async def _call[T](
        self,
        engine: Engine,
        listings: Mapping[str, Listing],
        work: Callable[[Client, Callable[[str], OpenBundle]], T],
    ) -> T:
        """Run `work` on a thread, from which it can read the bundles until this call ends."""
        loop = asyncio.get_running_loop()
        is_over = False

        async def next_piece(source: AsyncIterator[bytes]) -> bytes | None:
            return await anext(source, None)

        def pieces(blob: Blob) -> Iterator[bytes]:
            source = self._read(blob)
            while not is_over:
                future = asyncio.run_coroutine_threadsafe(next_piece(source), loop)
                try:
                    piece = future.result(PIECE_TIMEOUT_S)
                except TimeoutError, concurrent.futures.CancelledError:
                    future.cancel()
                    break
                if piece is None:
                    return
                yield piece
            message = "cannot get the project's files: the transfer was interrupted"
            raise DriverFailed("files_unavailable", message, transient=True)

        def open_bundle(source: str) -> OpenBundle:
            return OpenBundle(listings[source], PackReader(listings[source], pieces).read)

        async with self._lock:
            try:
                return await engine.call(lambda one: work(one, open_bundle), UNPACK_TIMEOUT_MS)
            finally:
                is_over = True

    def _unpacked(self, client: Client, name: str) -> str:
        """Return the path of a volume that is known to be complete, or ""."""
        with contextlib.suppress(docker.errors.NotFound):
            volume = client.inspect_volume(name)
            if (name, volume.get("CreatedAt", "")) in self._complete:
                return str(volume["Mountpoint"])
        return ""

    def _fill(
        self,
        name: str,
        image: str,
        owner: Owner,
        points: tuple[Entry, ...],
        engine_root: str,
        source: str,
        client: Client,
        open_bundle: Callable[[str], OpenBundle],
    ) -> str:
        """Unpack a bundle into a volume unless it is complete, and return the volume's path."""
        volume = client.create_volume(name, labels={LABEL_BUNDLE: self._node_id})
        # A task could have put a link into any other volume, and the engine would follow it.
        if LABEL_BUNDLE not in (volume.get("Labels") or {}):
            message = f"this node has a volume {name} that Cube did not create; remove it"
            raise DriverFailed("not_allowed", message, transient=False)
        root = f"/cube-{secrets.token_hex(16)}"  # unpredictable, so the image has no link there
        mount = {
            "Type": "volume",
            "Source": name,
            "Target": root,
            "VolumeOptions": {"NoCopy": True},
        }
        with scratch_container(client, self._lane, image, [mount]) as scratch:
            marker = read_entry(client, scratch, f"{root}/{COMPLETE}", len(self._boot))
            if marker is None or marker.data != self._boot:
                listing, read = open_bundle(source)
                names = ("", *(entry.name for entry in listing.entries))
                kept = dict(zip(names, listing.all_owners, strict=True))
                if marker is None:
                    _check_room(engine_root, listing)
                top = Entry("", EntryKind.DIRECTORY, listing.mode)
                entries = listing.entries if listing.is_file else (top, *listing.entries, *points)
                owners = {name: bundles.resolve_owner(ids, owner) for name, ids in kept.items()}
                members = [
                    Member.of(entry, owners.get(entry.name, owner), partial(read, entry))
                    for entry in entries
                ]
                members = [one._replace(name=f"{CONTENT}/{one.name}") for one in members]
                boot = self._boot
                last = Member(COMPLETE, tarfile.REGTYPE, 0o400, (0, 0), len(boot), lambda: [boot])
                client.put_archive(scratch, "/", archive_of(root, [*members, last]))
        self._complete.add((name, volume.get("CreatedAt", "")))
        return str(volume["Mountpoint"])

    async def release(self, engine: Engine, task_id: TaskId) -> None:
        """Forget a removed task, and remove the volumes that are no longer used."""
        self._held.pop(task_id, None)
        # A sweep that is skipped happens when the next task is removed.
        if self._may_have_volumes and not self._lock.locked():
            with contextlib.suppress(DriverFailed):
                await self.sweep(engine)

    async def sweep(self, engine: Engine) -> None:
        """Remove the volumes that no container uses and no task is about to use."""

        def remove(client: Client) -> bool:
            listed = client.volumes(filters={"label": f"{LABEL_BUNDLE}={self._node_id}"})
            names = {volume["Name"] for volume in listed.get("Volumes") or ()}
            for name in names:
                if not any(name in held for held in list(self._held.values())):
                    self._complete -= {one for one in set(self._complete) if one[0] == name}
                    with contextlib.suppress(docker.errors.APIError):  # a container uses it
                        client.remove_volume(name)
            return bool(names)

        async with self._lock:
            self._may_have_volumes = await engine.call(remove) or bool(self._held)


class PackReader:
    """A reader of a bundle's files, in the listing's order. It fetches only the packs with them."""

    def __init__(self, listing: Listing, pieces: Callable[[Blob], Iterator[bytes]]) -> None:
        self._packs = iter(listing.packs)
        self._pieces = pieces
        self._offsets: dict[str, int] = {}
        offset = 0
        for entry in listing.entries:
            self._offsets[entry.name], offset = offset, offset + entry.size_bytes
        self._pack = Pieces(iter(()))
        self._position = 0
        self._pack_end = 0

    def read(self, entry: Entry) -> Iterator[bytes]:
        """Yield a file's contents. Raise DriverFailed if they do not match its digest."""
        first = self._offsets[entry.name]
        end = first + entry.size_bytes
        digest = hashlib.sha256()
        last = b""
        while self._position < end:
            while self._pack_end <= max(first, self._position):
                pack = next(self._packs)
                self._pack = Pieces(self._pieces(pack))
                self._position = self._pack_end
                self._pack_end += pack.size_bytes
            is_before = self._position < first
            stop = min(first if is_before else end, self._pack_end)
            if not (piece := self._pack.read(min(stop - self._position, CHUNK_BYTES))):
                break
            self._position += len(piece)
            if not is_before:
                digest.update(piece)
                yield last  # the end is held back, so that a damaged file is never complete
                last = piece
        if self._position < end or digest.hexdigest() != entry.digest:
            message = f"the project's file {entry.name!r} is damaged; run the compose file again"
            raise DriverFailed("files_unavailable", message, transient=True)
        yield last


def _mount_points(
    launch: Launch, outer: MountSpec, listings: Mapping[str, Listing]
) -> tuple[Entry, ...]:
    """Return the entries that a bundle lacks for the mounts inside it.

    The runtime cannot create them, because the bundle is read-only.
    """
    targets = dict.fromkeys(launch.docker.volumes, False)  # maps each path to True for a file
    for mount in (one for one in launch.mounts if not one.copy_to):
        if mount.type is MountType.FILES:
            targets[mount.target] = listings[mount.source].is_file
        else:
            is_host_file = mount.type is MountType.BIND and _is_host_file(mount.source)
            targets[mount.target] = is_host_file or is_file_volume(mount)
    for file in (one for one in launch.files if not one.copy_to):
        targets.setdefault(file.target, True)
    top = f"{clean_path(outer.target)}/"
    kinds = {entry.name: entry.kind for entry in listings[outer.source].entries}
    points: list[Entry] = []
    for path, is_file in sorted((clean_path(path), is_file) for path, is_file in targets.items()):
        inner = path.removeprefix(top)
        for name in (*parents_of(inner), inner) if path.startswith(top) else ():
            if name not in kinds:
                kinds[name] = EntryKind.FILE if is_file and name == inner else EntryKind.DIRECTORY
                points.append(Entry(name, kinds[name], 0o755))
            elif kinds[name] is EntryKind.LINK and launch.app:  # it could lead to /dev
                message = (
                    f"the mount at {path} goes through symlink {top}{name}; mount it elsewhere"
                )
                raise DriverFailed("not_allowed", message, transient=False)
            elif kinds[name] is not EntryKind.DIRECTORY:
                break
    return tuple(points)


def _is_host_file(path: str) -> bool:
    return os.path.exists(path) and not os.path.isdir(path)


def _check_room(engine_root: str, listing: Listing) -> None:
    """Raise DriverFailed if the files would fill the engine's disk."""
    needed = listing.size_bytes + ENTRY_BYTES * len(listing.entries)
    with contextlib.suppress(OSError):  # the agent cannot see the engine's disk
        if (free := shutil.disk_usage(engine_root).free) < needed + FREE_BYTES_MIN:
            message = (
                f"the project's files need {format_size(needed)}, and Docker's disk has only "
                f"{format_size(free)} free"
            )
            raise DriverFailed("no_room_for_files", message, transient=False)
