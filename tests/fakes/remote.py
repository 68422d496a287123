"""Scripted stand-ins for the other nodes of a cluster."""

from collections.abc import Awaitable, Callable, Mapping

from cube.model.autoscaling import CpuSample
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest, LogRequest
from cube.ports.log import Progress


class FakeRemote:
    """A fake cube.ports.remote.RemoteNodes.

    Tests register a handler for each address, and all other addresses are unreachable. `asked`
    records every call as (verb, address).
    """

    def __init__(self) -> None:
        self.joins: dict[str, Callable[[JoinRequest], JoinGrant]] = {}
        self.beats: dict[str, Callable[[NodeId], None]] = {}
        # Maps each node address to the log index that the node returns when it grants a lease.
        self.leases: dict[str, int] = {}
        # the log index that was sent with the last heartbeat
        self.reported_log_index: int | None = None
        self.logs: dict[str, Callable[[LogRequest], Awaitable[bytes]]] = {}
        self.states: dict[str, Callable[[], bytes]] = {}
        self.views: dict[str, Callable[[], BootstrapView]] = {}
        self.transfers: dict[str, Callable[[NodeId | None], None]] = {}
        self.progresses: dict[str, Callable[[], tuple[Progress, ...]]] = {}
        self.samples: dict[str, Callable[[], tuple[CpuSample, ...]]] = {}
        self.asked: list[tuple[str, str]] = []

    def _handler_for[T](self, verb: str, address: str, answers: Mapping[str, T]) -> T:
        self.asked.append((verb, address))
        if address not in answers:
            raise Unavailable(f"cannot reach {address}")
        return answers[address]

    async def join(self, address: str, request: JoinRequest) -> JoinGrant:
        return self._handler_for("join", address, self.joins)(request)

    async def remove_vote(self, address: str, node_id: NodeId) -> None:
        self._handler_for("remove_vote", address, self.beats)

    async def transfer(self, address: str, node_id: NodeId | None) -> None:
        self._handler_for("transfer", address, self.transfers)(node_id)

    async def progress(self, address: str) -> tuple[Progress, ...]:
        return self._handler_for("progress", address, self.progresses)()

    async def cpu_samples(self, address: str) -> tuple[CpuSample, ...]:
        return self._handler_for("cpu", address, self.samples)()

    async def heartbeat(
        self, address: str, node_id: NodeId, log_index: int, *, wants_lease: bool = False
    ) -> int | None:
        self.reported_log_index = log_index
        self._handler_for("heartbeat", address, self.beats)(node_id)
        return self.leases.get(address) if wants_lease else None

    async def log(self, address: str, request: LogRequest) -> bytes:
        return await self._handler_for("log", address, self.logs)(request)

    async def state(self, address: str) -> bytes:
        return self._handler_for("state", address, self.states)()

    async def bootstrap(self, address: str) -> BootstrapView:
        return self._handler_for("bootstrap", address, self.views)()

    async def close(self) -> None:
        pass
