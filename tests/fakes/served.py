"""The real API, served on a real socket and backed by a fake cluster."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import msgspec
from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer
from aiohttp.web import Application, BaseRunner, Request

from cube.api.app import make_app
from cube.api.call import Api, ApiSettings
from cube.api.security.auth import Access
from cube.host import entropy
from cube.model import commands as c
from cube.ports.blobs import ClusterBlobs
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import seal_envelope
from cube.trust.joining.token_issuer import KeyringTokenIssuer
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster, FakeLocalTasks, FakeNodeGc, FakePeers
from tests.fakes.dns_provider import FakeDnsProvider
from tests.fakes.document import FAULTS, check_response
from tests.fakes.keys import keyring, stored_values
from tests.fakes.sender import FakeSender
from tests.support.builders import Machine, World

# The servers share the test's process, which can pause for seconds on a busy machine. A test that
# wants a transfer to time out sets its own limit.
SETTINGS = ApiSettings(
    min_index_timeout_ms=50,
    heartbeat_ms=50,
    first_chunk_ms=20,
    stream_poll_ms=20,
    connect_timeout_ms=10_000,
)


@dataclass
class Served:
    """One node's running API, with its fakes and an HTTP client.

    `client` keeps no cookies and follows redirects only if a test requests it.
    """

    world: Machine
    cluster: FakeCluster
    local_tasks: FakeLocalTasks
    peers: FakePeers
    clock: FakeClock
    server: TestServer
    client: TestClient[Request, Application]
    shared: Api
    node_gc: FakeNodeGc

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server.port}"

    async def get(self, path: str, status: int = 200, **headers: str) -> object:
        """Send a GET request, assert its status and return the parsed JSON body."""
        async with self.client.get(path, headers=headers) as response:
            return await read(response, status)

    async def post(self, path: str, body: object = None) -> Any:
        """Send a POST request that must succeed, and return the parsed JSON body."""
        async with self.client.post(path, json=body) as response:
            return await read(response)

    async def problem(
        self, method: str, path: str, status: int, **sent: object
    ) -> dict[str, object]:
        """Send a request that must fail with `status`, and return the problem document.

        Also assert that the request changed no jobs, tasks or nodes.
        """
        before = self.world.state
        async with self.client.request(method, path, **sent) as response:  # type: ignore[arg-type]
            found = await read(response, status)
        assert response.content_type == "application/problem+json"
        assert isinstance(found, dict)
        assert {"type", "title", "status", "detail", "code", "hint", "errors", "request_id"} <= set(
            found
        )
        assert found["status"] == status
        now = self.world.state
        assert (now.jobs, now.tasks, now.nodes) == (before.jobs, before.tasks, before.nodes)
        return found


async def read(response: ClientResponse, status: int = 200) -> object:
    body = await response.read()
    assert response.status == status, (response.status, body)
    assert "X-Cube-Node" in response.headers and "X-Cube-Index" in response.headers
    return msgspec.json.decode(body) if body else None


class PlainServer(TestServer):
    """A test server that is configured like an agent's API server.

    Unlike aiohttp's test server, it does not cancel a handler when the client disconnects. On
    shutdown, it waits only briefly for pending handlers.
    """

    async def _make_runner(self, **options: Any) -> BaseRunner:
        agent_options = {"handler_cancellation": False, "shutdown_timeout": 0.1}
        return await super()._make_runner(**{**options, **agent_options})

    async def close(self) -> None:
        for site in self.runner.sites if self.runner else ():
            assert isinstance(site._server, asyncio.Server)
            await stop_accepting(site._server)
        await super().close()


async def stop_accepting(server: asyncio.Server) -> None:
    """Stop accepting connections, and wait until those already accepted are set up.

    asyncio leaks a connection if its server closes between accepting it and setting it up.
    """
    for sock in server.sockets:
        asyncio.get_running_loop().remove_reader(sock.fileno())
    await asyncio.sleep(0)  # creates the transports
    await asyncio.sleep(0)  # calls connection_made()


def token_issuer(world: Machine) -> KeyringTokenIssuer:
    """Return a real token issuer that uses the shared test keys."""
    return KeyringTokenIssuer(
        state=lambda: world.state,
        keyring=keyring(),
        certificates=X509Certificates(),
        seal_envelope=seal_envelope,
        random_bytes=entropy.secret,
    )


@contextlib.asynccontextmanager
async def served(
    world: Machine | None = None,
    node: str = "n1",
    settings: ApiSettings = SETTINGS,
    access: Access | None = None,
    cluster_type: type[FakeCluster] = FakeCluster,
    blobs: ClusterBlobs | None = None,
) -> AsyncIterator[Served]:
    world = world or World()
    cluster = cluster_type(world, node)
    peers, clock = FakePeers(), FakeClock()
    numbers = itertools.count(1)
    api = Api(
        cluster=cluster,
        peers=peers,
        tokens=token_issuer(world),
        seal=stored_values(lambda: world.state).seal,
        read_secret=stored_values(lambda: world.state).kept,
        settings=settings,
        access=access,
        clock=clock,
        new_id=lambda: f"{node}-id-{next(numbers)}",
        blobs=blobs,
        sender=FakeSender(),
        dns=FakeDnsProvider(),
    )
    app = make_app(api)
    app[FAULTS] = []
    app.on_response_prepare.append(check_response)
    server = PlainServer(app)
    async with TestClient(server) as client:
        found = Served(
            world,
            cluster,
            cluster.local_tasks,
            peers,
            clock,
            server,
            client,
            api,
            cluster.node_gc,
        )
        # Register the actual listening address so that other nodes can reach this node.
        known = world.state.nodes[cluster.node_id()].facts
        facts = msgspec.structs.replace(known, http_address=found.address)
        world.do(c.RegisterNode(facts))
        yield found
    assert not app[FAULTS], f"not as /v1/openapi.json says: {app[FAULTS]}"
