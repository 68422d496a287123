"""Helpers for unit/network/test_resolver.py, which other tests use too."""

import asyncio

from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.network.core.dns_interface import Answer
from cube.network.resolver import Resolver
from tests.fakes.mesh_cluster import MeshCluster
from tests.fakes.network import World, networked


def question(name: str) -> bytes:
    labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split("."))
    return b"\0\7\1\0\0\1\0\0\0\0\0\0" + labels + b"\0\0\1\0\1"


class Server:
    """A fake cube.network.core.dns_interface.NameServer.

    If `refuses` is set, the server behaves as if another program were using its port. The upstream
    servers listed in `silent` do not answer.
    """

    def __init__(self) -> None:
        self.address = ""
        self.refuses = False
        self.silent: set[str] = set()
        self.asked: list[str] = []

    async def listen(self, address: str, answer: Answer) -> None:
        if self.refuses:
            raise Unavailable("port 53 is taken")
        self.address = address

    async def ask(self, server: str, packet: bytes, *, is_tcp: bool) -> bytes:
        self.asked.append(server)
        if server in self.silent:
            raise Unavailable("silent")
        return b"reply from " + server.encode()

    def upstreams(self) -> tuple[str, ...]:
        return ("10.0.0.53", "10.0.0.54")

    def search_domains(self) -> tuple[str, ...]:
        return ()

    async def close(self) -> None:
        self.address = ""


class ResolverWorld(World):
    def __init__(self, cluster: MeshCluster | None = None) -> None:
        super().__init__(cluster or networked("a", "b"))
        self.server = Server()
        self.resolver = Resolver(self.loop, self.server, self._state, ())
        self._answering = asyncio.get_running_loop().create_task(self.resolver.run())
        self.loop.on_caught_up()

    def _state(self) -> ClusterState:
        return self.machine.state

    def asker(self) -> str:
        assert self.loop.real is not None
        return next(iter(self.loop.real.clients))
