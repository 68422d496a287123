"""Track the images that Cube pulled on this node, and remove those that it no longer needs.

The records are stored on the node's disk. cube.images.core.image_gc makes the decisions.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from cube.data.volumes.sets import set_or_alone, tasks_of_set
from cube.images.core.image_gc import (
    NEVER_PERCENT,
    ImageMemory,
    ImageRecord,
    ImageSettings,
    free_space_target_bytes,
)
from cube.model.cluster import ClusterState
from cube.model.diagnostics.node_gc import DiskSpace, ImageVerdict
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import NodeId
from cube.model.images.references import ImagePulled, canonical
from cube.model.units import format_size
from cube.ports.clock import Clock
from cube.ports.disk import Disk
from cube.ports.driver import Driver
from cube.ports.images import ImageStore

FILE = "images.json"
# Image use that is briefer than this interval may go unnoticed. That is acceptable, because unused
# images are kept for a day, unless no task can ask for them again.
POLL_INTERVAL_S = 60.0
REMOVALS_PER_PASS_MAX = 20  # limits removals per pass, so the engine stays available for other work
REFUSED_PAUSE_MS = 3_600_000  # delay before retrying an image that the engine declined to remove
RETRY_LATER_CODES = ("image_in_use", "image_renamed")

_log = logging.getLogger(__name__)


def read_records(disk: Disk) -> dict[str, list[ImageRecord]]:
    """Load the saved image records.

    If the file is unreadable, the images recorded in it become untracked and are never removed.
    """
    try:
        data = disk.read(FILE)
        if data is None:
            return {}
        return msgspec.json.decode(data, type=dict[str, list[ImageRecord]])
    except (Unavailable, msgspec.MsgspecError, UnicodeDecodeError) as error:
        _log.warning("images_forgotten file=%s cause=%s", FILE, error)
        return {}


class ImageGc:
    """The image garbage collector.

    Create the collector before opening the drivers, so that it is notified of every pull.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        disk: Disk,
        clock: Clock,
        state: Callable[[], ClusterState],
        is_caught_up: Callable[[], bool],
        drivers: Mapping[str, Driver],
        path_of: Callable[[str], str],
        disk_space: Callable[[str], DiskSpace | None],
        settings: ImageSettings,
    ) -> None:
        """Load the saved records and subscribe to the drivers' pull notifications.

        `path_of` returns a driver's image directory, or "" if the engine has not reported the
        directory yet.
        """
        self._node_id = node_id
        self._disk = disk
        self._clock = clock
        self._state = state
        self._is_caught_up = is_caught_up
        self._drivers = drivers
        self._path_of = path_of
        self._disk_space = disk_space
        self._settings = settings
        self._memories: dict[str, ImageMemory] = {}
        self._changed = asyncio.Event()
        self._saved = b""
        self._is_failing = False
        # maps each image id to the monotonic time of its next removal attempt
        self._retry_at_ms: dict[str, int] = {}
        # maps each driver name to the error code from the last collection pass
        self._failures: dict[str, str] = {}
        self._removing = asyncio.Lock()
        known = read_records(disk)
        for name in sorted(drivers):
            driver = drivers[name]
            if isinstance(driver, ImageStore):
                memory = ImageMemory(known.get(name, ()), settings.unused_for_ms)
                self._memories[name] = memory
                driver.report_pulls(partial(self._on_pulled, memory))

    def set(self, settings: ImageSettings) -> None:
        """Replace the settings. The new settings take effect from the next collection pass."""
        self._settings = settings
        for memory in self._memories.values():
            memory.unused_for_ms = settings.unused_for_ms

    def _on_pulled(self, memory: ImageMemory, pulled: ImagePulled) -> None:
        memory.pulled(pulled, self._clock.now_ms())
        self._changed.set()

    async def run(self) -> None:
        """Run garbage collection and save changed records until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.watch())
            while True:
                await self._changed.wait()
                await self.save()

    async def watch(self) -> None:
        """Run a collection pass every `POLL_INTERVAL_S` seconds until cancelled."""
        while True:
            if self._is_caught_up():
                await self.run_once()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def save(self) -> None:
        """Try to save the records if they have changed. Calls must not overlap.

        The write runs in a thread, so a hung disk blocks neither the event loop nor a task that has
        just pulled its image.
        """
        self._changed.clear()
        memories = sorted(self._memories.items())
        data = msgspec.json.encode({name: list(memory.records) for name, memory in memories})
        if data == self._saved:
            return
        try:
            await asyncio.to_thread(self._disk.replace, FILE, data)
        except Unavailable as error:
            if not self._is_failing:
                _log.error("images_not_written cause=%s", error)
            self._is_failing = True
        else:
            self._is_failing = False
            self._saved = data

    # Image inspection

    def wanted(self) -> frozenset[str]:
        """Return the image names and digests that tasks on this host refer to.

        This covers all nodes with the same address, because they may share an engine.
        """
        return wanted_images(self._state(), self._node_id)

    async def verdicts(self, driver: str) -> list[ImageVerdict]:
        """Decide which of the driver's images can be removed, listing removable images first.

        May raise DriverFailed.
        """
        store = self._drivers[driver]
        assert isinstance(store, ImageStore)
        asked_at_ms = self._clock.now_ms()
        memory = self._memories[driver]
        images = await store.images([record.id for record in memory.records])
        repositories = self._state().repositories.values()
        stored = {image.digest for repository in repositories for image in repository.images}
        found = memory.assess(images, self.wanted(), stored, asked_at_ms, self._clock.now_ms())
        self._changed.set()
        return found

    @property
    def drivers(self) -> list[str]:
        """Return the names of the drivers that store images."""
        return sorted(self._memories)

    def is_known(self, driver: str) -> bool:
        """Return True if the driver's engine is or once was present on this host."""
        return bool(self._memories[driver].records or self._path_of(driver))

    def space(self, driver: str) -> tuple[str, DiskSpace | None, int]:
        """Return the driver's image directory, its disk space and the cleanup threshold.

        Unused images are removed while the free space is below the threshold.
        """
        path = self._path_of(driver)
        space = self._disk_space(path) if path else None
        return path, space, 0 if space is None else free_space_target_bytes(space, self._settings)

    def _is_due(self, driver: str, image_id: str) -> bool:
        if self._settings.disk_percent >= NEVER_PERCENT:
            return False
        return self._memories[driver].is_obsolete(image_id) or self._is_low_on_space(driver)

    def _is_low_on_space(self, driver: str) -> bool:
        _, space, wanted_bytes = self.space(driver)
        if space is None or not wanted_bytes:
            return False
        # The blob store has limits of its own, and usually shares the engine's disk.
        node = self._state().nodes.get(self._node_id)
        return space.free_bytes < wanted_bytes or bool(node and node.facts.images_full)

    # Image removal

    async def run_once(self) -> int:
        """Record image usage, remove the images that are due, and return the number removed."""
        count = 0
        for name in self.drivers:
            if not self._memories[name].records:
                continue  # no tracked images, so there is no need to query the engine
            try:
                count += await self._collect(name)
            except DriverFailed as failed:
                if failed.code != self._failures.get(name):
                    _log.info("images_not_seen driver=%s code=%s", name, failed.code)
                self._failures[name] = failed.code
            else:
                self._failures.pop(name, None)
        return count

    async def _collect(self, driver: str) -> int:
        now_ms = self._clock.monotonic_ms()
        self._retry_at_ms = {
            key: until for key, until in self._retry_at_ms.items() if until > now_ms
        }
        count = tried = 0
        for verdict in await self.verdicts(driver):
            if verdict.keep or tried == REMOVALS_PER_PASS_MAX:
                break
            if verdict.id in self._retry_at_ms or not self._is_due(driver, verdict.id):
                continue
            tried += 1
            count += await self.remove(driver, verdict)
        return count

    async def remove(self, driver: str, verdict: ImageVerdict) -> bool:
        """Remove an image. Return False if it is now in use or already gone. May raise DriverFailed."""
        store, memory = self._drivers[driver], self._memories[driver]
        assert isinstance(store, ImageStore)
        async with self._removing:
            if not self._is_caught_up():
                return False
            if not memory.may_remove(verdict, self.wanted(), self._clock.now_ms()):
                return False
            try:
                is_gone = await store.remove_image(verdict.id, verdict.names)
            except DriverFailed as failed:
                if failed.code not in RETRY_LATER_CODES:
                    raise
                self._retry_at_ms[verdict.id] = self._clock.monotonic_ms() + REFUSED_PAUSE_MS
                _log.info("image_kept id=%s code=%s %s", verdict.id, failed.code, failed.message)
                return False
            memory.removed(verdict.id)
            self._changed.set()
        if is_gone:
            _log.info(
                "image_removed names=%s id=%s size=%r unused_s=%d",
                ",".join(verdict.names),
                verdict.id,
                format_size(verdict.size_bytes),
                (self._clock.now_ms() - verdict.used_at_ms) // 1000,
            )
        return is_gone


def wanted_images(state: ClusterState, node_id: NodeId) -> frozenset[str]:
    """Return the image names and digests used by this host's tasks, including finished ones.

    The tasks that would fail over to this host count too.
    """
    own_node = state.nodes.get(node_id)
    local_nodes = {node_id}
    if own_node is not None:
        local_nodes |= {
            node.id
            for node in state.nodes.values()
            if node.facts.advertise == own_node.facts.advertise
        }
    names: set[str] = set()
    tasks = [task for local_node in local_nodes for task in state.tasks_of_node(local_node)]
    for standby in state.storage.standbys:
        if any(holder in local_nodes for holder, _, _ in standby.docker_volumes()):
            tasks += tasks_of_set(state, set_or_alone(state, *standby.key))
    for task in tasks:
        group = state.group_of(task)
        if group is None or not group.image:
            continue
        names.add(canonical(group.image))
        if digest := state.digest_for(task):
            names.add(digest)
    return frozenset(names)
