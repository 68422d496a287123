"""Keep images that a power cut has torn from being used.

The engine flushes its records of a new image, but not the files that it unpacks. After a power cut
it lists an image whose files are empty, and reuses such layers in later pulls. Therefore:

- The engine's disk is flushed before an image is first used, wherever that came from.
- A durable mark covers each download until that flush, and names the image once it has arrived. A
  mark from an earlier boot means that this image may be torn. No task has used it yet, so it is
  removed, and fetched again when it is needed. Other images are never removed.
- An interrupted download also leaves layers without an image. containerd frees them once the
  download's lease is deleted. In the old image store, only the removal of an image frees them, so
  until the download has been repeated, every new image is downloaded, removed and downloaded again.
"""

import asyncio
import contextlib
import ctypes
import datetime
import hashlib
import logging
import os
import secrets
import subprocess
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from cube.asyncutil.timeouts import within
from cube.drivers.docker import image_store
from cube.drivers.docker.engine.containerd import address_in_options
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.process.host import boot_id
from cube.host.file_disk import sync_directory, write_atomically
from cube.model.errors import DriverFailed
from cube.model.images.references import canonical, digest_in, repository
from cube.model.launch import IMAGE_ROOT_FACT, ROOT_FACT

log = logging.getLogger(__name__)

DIRECTORY = "arriving-images"  # inside the data directory
OWN_TAGS = "cube.invalid/"  # the prefix of the tags in which Cube keeps notes about an image
# A flush also waits for everything else on the disk. After these times it goes on in the background.
DOWNLOAD_FLUSH_S = 60.0
OTHER_FLUSH_S = 2.0
DOUBT_S = 30 * 86_400  # how long to expect an interrupted download to be repeated
TURN_WAIT_S = 15.0  # how long a stalled download may hold up the others meanwhile
FLUSHED_MAX = 1_000  # images remembered as flushed
REMOVAL_TIMEOUT_MS = 300_000
REGISTRY_TIMEOUT_MS = 5_000
CTR_TIMEOUT_S = 60

_flusher = ThreadPoolExecutor(1, "docker-flush")  # so that a hung disk takes no other threads


class Mark(msgspec.Struct, frozen=True):
    """A download of the image `name`. `known_ids` are the images that the engine had before it.

    `image_id` is the image that it has brought. It is empty until then, or if that was not new.
    """

    name: str
    known_ids: frozenset[str]
    boot: str
    pid: int
    image_id: str = ""


class Arrivals:
    """The new images of one engine. Use it from a single event loop."""

    def __init__(self, engine: Engine, data_dir: str) -> None:
        """Create the object. Without `data_dir`, it neither marks nor flushes anything."""
        self._engine = engine
        self._directory = Path(data_dir, DIRECTORY) if data_dir else None
        self._reviewing = asyncio.Lock()
        self._turn = asyncio.Lock()
        # By image id. Each lock is held while its image is removed and downloaded again.
        self._repairs: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._flushed: set[str] = set()
        # These are as of review(), because a flush must not depend on the engine.
        self._roots: tuple[str, ...] = ()

    async def review(self) -> None:
        """Deal with the downloads that an earlier agent left unfinished. Later calls do nothing."""
        async with self._reviewing:
            if self._roots or self._directory is None:
                return
            roots = store_roots(await self._engine.facts())
            marks = await asyncio.to_thread(self._read_marks)
            names = {mark.name for _, mark in marks}  # several downloads can bring the same image
            for path, mark in marks:
                if mark.boot != boot_id():
                    log.warning("docker_download_interrupted_by_reboot image=%s", mark.name)
                    await self._discard(mark.image_id or await self._unmarked_image(mark), names)
                    is_containerd = await self._engine.has_containerd_store()
                    socket_path = self._engine.socket_path
                    are_layers_freed = is_containerd and await asyncio.to_thread(
                        _drop_leases, socket_path
                    )
                    with contextlib.suppress(OSError):
                        if are_layers_freed:
                            path.unlink()
                        else:
                            path.rename(path.with_name(f"{_key(mark.name)}.torn"))
                elif mark.pid != os.getpid():
                    _flusher.submit(_flush_and_unmark, roots, path)
            self._roots = roots

    async def _unmarked_image(self, mark: Mark) -> str:
        """Return the id of an image that arrived just before its mark could say so, or "".

        It could also have been loaded by hand, so it counts only if it can be fetched again.
        """
        try:
            image_id = await self._id_of(mark.name)
            if not image_id or image_id in mark.known_ids:
                _, ids = await self._engine.call(image_store.ids_by_name)
                return _untagged_arrival(mark, ids)
            ask = partial(_is_in_registry, name=mark.name, image_id=image_id)
            if bool(digest_in(mark.name)) or await self._engine.call(ask, REGISTRY_TIMEOUT_MS):
                return image_id
        except DriverFailed as failure:
            log.warning("docker_doubtful_image_kept image=%s cause=%r", mark.name, failure.message)
        return ""

    async def fetch[T](self, name: str, download: Callable[[], Awaitable[T]]) -> T:
        """Call `download`, which gives the engine the image with this canonical name."""
        if self._directory is None:
            return await download()
        await self.review()
        path = self._directory / f"{secrets.token_hex(8)}.mark"
        try:
            if await asyncio.to_thread(self._is_in_doubt):
                return await self._download_twice(name, path, download)
            result, _ = await self._download(name, path, download)
            return result
        finally:
            task = asyncio.current_task()
            await self._flush(0 if task and task.cancelling() else DOWNLOAD_FLUSH_S, path)

    async def _download[T](
        self, name: str, path: Path, download: Callable[[], Awaitable[T]]
    ) -> tuple[T, Mark]:
        """Call `download` while a mark at `path` covers it."""
        known_ids, named = await self._engine.call(image_store.ids_by_name)
        if await asyncio.to_thread(self._is_in_doubt):
            known_ids = set(named.values())  # the cut may have left a torn image without a name
        known_ids.add(await self._id_of(name))
        mark = Mark(name, frozenset(known_ids), boot_id(), os.getpid())
        await asyncio.to_thread(_write_mark, path, mark)
        result = await download()
        if (image_id := await self._id_of(name)) not in known_ids:
            mark = msgspec.structs.replace(mark, image_id=image_id)
            await asyncio.to_thread(_write_mark, path, mark)
        return result, mark

    async def _id_of(self, name: str) -> str:
        # The engine may be unable to inspect a torn image, and its list can be incomplete.
        _, ids = await self._engine.call(image_store.ids_by_name)
        if name in ids:
            return ids[name]
        inspected = await self._engine.call(partial(image_store.inspect, reference=name))
        return inspected["Id"] if inspected else ""

    async def _download_twice[T](
        self, name: str, path: Path, download: Callable[[], Awaitable[T]]
    ) -> T:
        async with contextlib.AsyncExitStack() as stack:
            # One at a time, or two images could keep a shared layer from being freed.
            await within(TURN_WAIT_S, stack.enter_async_context(self._turn))
            result, mark = await self._download(name, path, download)
            await stack.enter_async_context(self._repairs.setdefault(mark.image_id, asyncio.Lock()))
            if await self._discard(mark.image_id, {name}):
                result, _ = await self._download(name, path, download)
        with contextlib.suppress(OSError):
            path.with_name(f"{_key(name)}.torn").unlink()
        return result

    async def settle(self, image_id: str) -> None:
        """Wait until a power cut can no longer tear this image, unless that takes too long."""
        if self._directory is None or image_id in self._flushed:
            return
        if repair := self._repairs.get(image_id):
            async with repair:
                pass
        marks = await asyncio.to_thread(self._read_marks)
        may_be_downloaded = any(image_id not in mark.known_ids for _, mark in marks)
        await self._flush(DOWNLOAD_FLUSH_S if may_be_downloaded else OTHER_FLUSH_S)
        if len(self._flushed) >= FLUSHED_MAX:
            self._flushed.clear()
        self._flushed.add(image_id)

    async def _flush(self, wait_s: float, mark_path: Path | None = None) -> None:
        """Flush the engine's disk and then remove the mark, even if the caller stops waiting."""
        flushing = _flusher.submit(_flush_and_unmark, self._roots, mark_path)
        await asyncio.wait([asyncio.wrap_future(flushing)], timeout=wait_s)

    async def _discard(self, image_id: str, own_names: Collection[str]) -> bool:
        """Remove a downloaded image, and return True, unless it is in use or has a user's tag."""
        remove = partial(_remove_image, image_id=image_id, own_names=own_names)
        try:
            return await self._engine.call(remove, REMOVAL_TIMEOUT_MS)
        except DriverFailed as failure:
            if failure.code == "engine_down":
                raise
            log.warning("docker_doubtful_image_kept image=%s cause=%r", image_id, failure.message)
            return False

    def _read_marks(self) -> list[tuple[Path, Mark]]:
        found = []
        for path in self._directory.glob("*.mark") if self._directory else ():
            with contextlib.suppress(OSError, msgspec.DecodeError):
                found.append((path, msgspec.json.decode(path.read_bytes(), type=Mark)))
        return found

    def _is_in_doubt(self) -> bool:
        """Return True if the engine may have torn layers that belong to no image."""
        is_in_doubt = False
        for path in self._directory.glob("*.torn") if self._directory else ():
            with contextlib.suppress(OSError):
                if time.time() - path.stat().st_mtime > DOUBT_S:
                    path.unlink()
                else:
                    is_in_doubt = True
        return is_in_doubt


def _untagged_arrival(mark: Mark, ids_by_name: Mapping[str, str]) -> str:
    """Return a new image of the mark's repository that has a digest, or "".

    The old image store records the digest before the tag, so a cut can lose only the latter.
    """
    prefix = f"{repository(mark.name)}@"
    pulled = {image_id for name, image_id in ids_by_name.items() if name.startswith(prefix)}
    return min(pulled - mark.known_ids, default="")


def _key(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()


def _write_mark(path: Path, mark: Mark) -> None:
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)
        write_atomically(path, msgspec.json.encode(mark))
    except OSError as error:
        log.warning("docker_download_not_marked image=%s cause=%s", mark.name, error)


def _is_in_registry(client: Client, name: str, image_id: str) -> bool:
    found = client.inspect_distribution(name)  # type: ignore[no-untyped-call]
    digest = found["Descriptor"]["digest"]
    listed = (image for image in client.images() if image["Id"] == image_id)
    references = (reference for image in listed for reference in image.get("RepoDigests") or ())
    return digest in (image_id, *map(digest_in, references))


def is_tagged_by_user(names: Collection[str], own_names: Collection[str]) -> bool:
    """Return True if an image's `names` include a tag that no download has given it."""
    tags = (canonical(name) for name in names if not name.startswith(OWN_TAGS))
    return any(tag not in own_names and not digest_in(tag) for tag in tags)


def _remove_image(client: Client, image_id: str, own_names: Collection[str]) -> bool:
    if not image_id:
        return False
    if any(found.get("ImageID") == image_id for found in client.containers(all=True)):
        return False
    # Prefer the list, because the engine may be unable to inspect a torn image.
    listed = (image for image in client.images() if image["Id"] == image_id)
    if (image := next(listed, None) or image_store.inspect(client, image_id)) is None:
        return False
    names = image_store.names_of(image)
    if is_tagged_by_user(names, own_names):
        return False
    for name in (*names, image_id):
        image_store.remove_reference(client, name)
    return True


def _drop_leases(socket_path: str) -> bool:
    """Delete the leases by which containerd would keep the layers of dead downloads for a day.

    Return True on success. Docker's API cannot do this. Leases that expire belong to operations, and
    those that are older than the engine's socket have ended.
    """

    ctr = ["ctr", "--namespace", "moby"]
    if address := address_in_options(socket_path):
        ctr += ["--address", address]

    def leases(*args: str) -> str:
        command = [*ctr, "leases", *args]
        return subprocess.run(
            command, check=True, capture_output=True, text=True, timeout=CTR_TIMEOUT_S
        ).stdout

    try:
        started_s = int(os.stat(socket_path).st_mtime)
        for line in leases("list", 'labels."containerd.io/gc.expire"').splitlines()[1:]:
            lease, created, _ = line.split(maxsplit=2)
            if datetime.datetime.fromisoformat(created).timestamp() <= started_s:
                leases("delete", "--sync", lease)
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        hint = f"as root, delete the leases that expire: {' '.join(ctr)} leases list"
        log.warning("docker_doubtful_layers_kept cause=%s hint=%r", error, hint)
        return False
    return True


def store_roots(facts: Mapping[str, str]) -> tuple[str, ...]:
    """Return the directories in which an engine with these facts keeps its images and their records."""
    roots = (facts[ROOT_FACT] or "/", facts.get(IMAGE_ROOT_FACT))
    return tuple(filter(None, roots))


def _flush_and_unmark(roots: Collection[str], mark_path: Path | None) -> None:
    if flush_store(roots) and mark_path is not None:
        with contextlib.suppress(OSError):
            mark_path.unlink()
            sync_directory(mark_path.parent)


def flush_store(roots: Collection[str]) -> bool:
    """Flush the file systems that hold these directories, and return True on success. This blocks."""
    libc = ctypes.CDLL(None, use_errno=True)
    try:
        # Only root may open the engine's directories.
        readable = {os.stat(path).st_dev: path for path in map(_nearest_readable, roots)}
        for path in readable.values():
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                if libc.syncfs(fd):
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            finally:
                os.close(fd)
    except OSError as error:
        log.warning("docker_images_not_flushed cause=%s", error)
        return False
    return True


def _nearest_readable(name: str) -> Path:
    path = Path(name)
    return next((above for above in (path, *path.parents) if os.access(above, os.R_OK)), path)
