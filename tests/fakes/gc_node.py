"""A node with a fake container engine, for testing garbage collection as the disk fills up."""

from typing import Any

from cube.images.core.image_gc import ImageSettings
from cube.images.image_gc_loop import ImageGc
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.ids import ClusterId, TaskId
from cube.model.launch import Launch
from cube.ports.clock import Clock
from cube.worker.node_gc import GarbageCollector
from cube.worker.output_gc import OutputGc
from tests.fakes.clock import FakeClock
from tests.fakes.disk import FakeDisk
from tests.fakes.driver import FakeDriver, FakeHost
from tests.fakes.images import SIZE_BYTES
from tests.support.builders import World, node_facts

CLUSTER = ClusterId("cluster-1")
N1 = node_facts("n1", 1).id
# This is the size of the fake disk. By default, 20% of it must stay free.
FULL_BYTES = 100 * SIZE_BYTES


class GcNode:
    """A node with real garbage collectors, a fake engine and a fake disk.

    `others_bytes` is the disk space used by anything other than images. `path` is where the node
    believes the engine stores its data.
    """

    def __init__(
        self, *, world: World | None = None, path: str = "/engine", **settings: int
    ) -> None:
        self.world = world or World()
        self.host = FakeHost()
        self.disk = FakeDisk()
        self.clock = FakeClock()
        self.path = path
        self.others_bytes = 0
        self.caught_up = True
        self.settings = ImageSettings(**({"free_min_bytes": 0} | settings))
        self.start()

    def start(self, driver: Any = None, clock: Clock | None = None) -> None:
        """Start a new agent, as if the previous one had been killed."""
        clock = clock or self.clock
        self.driver = driver or FakeDriver(CLUSTER, N1, self.host, clock)
        drivers = {"fake": self.driver}
        state, is_caught_up = lambda: self.world.state, lambda: self.caught_up
        self.images = ImageGc(
            node_id=N1,
            disk=self.disk,
            clock=clock,
            state=state,
            is_caught_up=is_caught_up,
            drivers=drivers,
            path_of=lambda _: self.path,
            disk_space=self.free_space,
            settings=self.settings,
        )
        output = OutputGc(state, is_caught_up, drivers)
        self.node_gc = GarbageCollector(self.images, output, state, is_caught_up)

    def free_space(self, path: str) -> DiskSpace | None:
        if path != "/engine":
            return None
        used = self.others_bytes + SIZE_BYTES * len(self.host.images.names)
        return DiskSpace(total_bytes=FULL_BYTES, free_bytes=max(0, FULL_BYTES - used))

    def launch(self, task_id: str, image: str = "") -> Launch:
        return Launch(
            cluster_id=CLUSTER,
            node_id=N1,
            task_id=TaskId(task_id),
            task_name="t",
            job="j",
            group="g",
            attempt=1,
            image=image,
        )

    async def pull(self, *images: str) -> None:
        """Pull the images one second apart."""
        for image in images:
            await self.driver.prepare(self.launch("t", image))
            self.clock.advance(1000)
