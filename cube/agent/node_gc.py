"""Build a node's garbage collector, which runs both automatically and on request."""

from collections.abc import Callable, Mapping

from cube.cluster.state_feed import StateFeed
from cube.config.settings import GcSection
from cube.images.core.image_gc import ImageSettings
from cube.images.image_gc_loop import ImageGc
from cube.model.cluster import ClusterState
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.ports.disk import Disk
from cube.ports.driver import Driver
from cube.worker.core.retention import Retention
from cube.worker.driver_facts import DriverFacts
from cube.worker.failure_archive import FailureArchive
from cube.worker.node_gc import GarbageCollector
from cube.worker.output_gc import OutputGc


def make_node_gc(
    *,
    config: GcSection,
    node_id: NodeId,
    disk: Disk,
    clock: Clock,
    feed: StateFeed,
    drivers: Mapping[str, Driver],
    facts: DriverFacts,
    failures: FailureArchive,
    disk_space: Callable[[str], DiskSpace | None],
) -> GarbageCollector:
    """Create the node's garbage collector. Call this before the drivers are opened."""
    is_caught_up = feed.caught_up.is_set
    # caches each driver's image directory, because a stopped engine cannot be queried for it
    roots: dict[str, str] = {}

    def image_root(driver: str) -> str:
        info = facts.infos.get(driver)
        if info is not None and (root := info.image_root):
            roots[driver] = root
        return roots.get(driver, "")

    def state() -> ClusterState:
        return feed.state

    images = ImageGc(
        node_id=node_id,
        disk=disk,
        clock=clock,
        state=state,
        is_caught_up=is_caught_up,
        drivers=drivers,
        path_of=image_root,
        disk_space=disk_space,
        settings=image_settings(config),
    )
    output = OutputGc(state, is_caught_up, drivers)
    return GarbageCollector(images, output, state, is_caught_up, failures)


def retention_of(config: GcSection) -> Retention:
    return Retention(
        for_ms=config.failed_for_ms,
        size_bytes=config.failed_size_bytes,
        free_min_bytes=config.disk_free_min_bytes,
    )


def image_settings(config: GcSection) -> ImageSettings:
    return ImageSettings(
        unused_for_ms=config.image_unused_for_ms,
        disk_percent=config.image_disk_percent,
        free_min_bytes=config.disk_free_min_bytes,
    )
