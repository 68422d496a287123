"""Helpers for unit/volumes/test_locks.py, which other tests use too."""

from collections.abc import Callable

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import FailureCode, VolumeSettings
from cube.volumes.lock_loop import LockLoop
from tests.fakes.clock import FakeClock
from tests.support.builders import Machine


class Cluster(Machine):
    """The nodes a, b and c, and the loop of one of them, whose sweeps are only counted."""

    def __init__(self, node: str = "a") -> None:
        super().__init__("a", "b", "c")
        self.ids = dict(self.state.node_names)
        self.clock = FakeClock()
        self.sweeps = 0
        self.is_reachable = True
        self.on_barrier: Callable[[], object] = lambda: None
        self.configure()
        self.loop = LockLoop(
            node_id=self.ids[node],
            state=lambda: self.state,
            barrier=self._barrier,
            clock=self.clock,
            sweep=self._sweep,
        )

    def configure(self, *, is_read_only: bool = False, resumed_at_ms: int = 0) -> None:
        volumes = VolumeSettings(
            repository="/backups", is_read_only=is_read_only, resumed_at_ms=resumed_at_ms
        )
        self.do(c.ChangeSettings(volumes=volumes))

    def next_ms(self) -> int:
        return self.now_ms + 1

    def mark(self, node: str, status: NodeStatus = NodeStatus.DOWN) -> None:
        self.do(c.SetNodeStatus(self.term, self.ids[node], status, ""))

    def remove(self, node: str) -> None:
        self.mark(node)
        self.do(c.RemoveNode(self.ids[node]))
        assert self.ids[node] not in self.state.nodes

    def stop_engine(self, name: str) -> None:
        node = replace(self.state.nodes[self.ids[name]], engine_down_at_ms=self.next_ms())
        self.state = replace(self.state, nodes=self.state.nodes.set(node.id, node))

    async def sweeps_after(self, ms: int = 0) -> bool:
        before = self.sweeps
        self.clock.advance(ms)
        await self.loop.step()
        return self.sweeps > before

    async def expired_after(self, ms: int = 0) -> set[NodeId]:
        self.clock.advance(ms)
        return await self.loop.expired_nodes()

    async def _sweep(self) -> None:
        self.sweeps += 1
        if not self.is_reachable:
            raise VolumeFailed(FailureCode.UNREACHABLE)

    async def _barrier(self, _timeout_ms: int) -> int:
        self.on_barrier()
        return 0


def no_leader() -> None:
    raise Unavailable("no leader")
