"""Serves a simulated agent's full HTTP API within the test process, without a socket."""

import asyncio
import hashlib
import io
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlencode

import msgspec
from aiohttp import ClientError, StreamReader, web, web_app
from aiohttp.test_utils import make_mocked_request
from multidict import CIMultiDict
from yarl import URL

from cube.api.app import make_app
from cube.api.boundary import add_headers
from cube.api.call import Api
from cube.cli.commands.status import status
from cube.cli.context import Settings
from cube.client.client import Client
from cube.client.transport import Answer, Request
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId

if TYPE_CHECKING:
    from tests.simulation.agent import Agent

# HTTP status codes after which a client should retry
RETRYABLE_STATUSES = frozenset({408, 429, 503, 504, 507})
BODY_BYTES_MAX = 1 << 20
FORWARD_TIMEOUT_S = 3.0
# aiohttp would mock these for each request, which takes longer than most handlers do.
_PROTOCOL: Any = SimpleNamespace(
    peername=None, sockname=None, ssl_context=None, resume_reading=lambda **_: None
)
_TRANSPORT = SimpleNamespace(
    get_extra_info=lambda *_: None, get_protocol=lambda: None, is_closing=lambda: False
)
_CONNECTION: dict[str, Any] = {"protocol": _PROTOCOL, "transport": _TRANSPORT}


class _Writer:
    """A stand-in for aiohttp's writer, which keeps the body of a streamed response."""

    output_size = 0

    def __init__(self) -> None:
        self.body = b""

    def enable_chunking(self) -> None: ...

    def send_headers(self) -> None: ...

    async def write_headers(self, *_: object) -> None: ...

    async def write(self, data: bytes) -> None:
        self.body += data

    write_eof = write


class InProcessApi:
    """The HTTP API of one simulated agent."""

    def __init__(self, agent: Agent, agents: Mapping[str, Any]) -> None:
        api = Api(
            cluster=agent.view,
            peers=agent.peer_handler,
            tokens=cast("Any", None),
            seal=agent.values.seal,
            read_secret=agent.values.kept,
            volumes=agent.services,
            clock=agent.time,
            new_id=agent.new_id,
        )
        api.session = cast("Any", _Session(agent, agents))
        self._app = make_app(api)
        self._app.on_startup.freeze()
        self._app.freeze()

    async def ask(self, method: str, path: str, body: object, key: str) -> tuple[int, bytes]:
        """Handle a request and return its status and body.

        Raise Unavailable or OutcomeUnknown if the caller should retry with the same idempotency
        key.
        """
        data = b"" if body is NO_BODY else msgspec.json.encode(body)
        headers = {"Idempotency-Key": key}
        if data:
            headers["Content-Type"] = "application/json"
        answer = await self.send(method, path, headers, data)
        if answer.status == 504:
            raise OutcomeUnknown(answer.body.decode())
        if answer.status in RETRYABLE_STATUSES:
            raise Unavailable(answer.body.decode())
        return answer.status, answer.body

    async def send(self, method: str, path: str, headers: Mapping[str, str], data: bytes) -> Answer:
        """Handle a request, and return the response whatever its status. A stream must end."""
        headers = {"Host": "localhost", "Content-Length": str(len(data)), **headers}
        writer = _Writer()
        request = make_mocked_request(
            method,
            path,
            headers,
            payload=_stream(data),
            app=self._app,
            writer=writer,
            **_CONNECTION,
        )
        response = await self._app._handle(request)
        body = response.body if isinstance(response, web.Response) else writer.body
        await add_headers(request, response)
        sent = {name.lower(): value for name, value in response.headers.items()}
        return Answer(response.status, sent, cast("bytes", body or b""))


class _Session:
    """A stand-in for the aiohttp session with which the API reaches other nodes."""

    def __init__(self, agent: Agent, agents: Mapping[str, Agent]) -> None:
        self._agent, self._agents = agent, agents

    @asynccontextmanager
    async def request(self, method: str, url: URL, **options: Any) -> AsyncIterator[object]:
        path, name = url.with_query(options["params"]).path_qs, url.host or ""
        data = options["data"] or b""
        try:
            answer = await self._agent.network.ask(
                self._agent.host.name,
                name,
                lambda: self._agents[name].served.send(method, path, options["headers"], data),
                FORWARD_TIMEOUT_S,
            )
        except Unavailable as error:
            raise ClientError(str(error)) from None
        yield SimpleNamespace(
            status=answer.status, headers=CIMultiDict(answer.headers), content=_stream(answer.body)
        )


class _Replay:
    """A transport for the synchronous client, which has only the responses fetched so far."""

    def __init__(self) -> None:
        self.answers: dict[str, Answer] = {}

    def send(self, request: Request) -> Answer:
        target = f"{request.path}?{urlencode(request.query)}"
        if target not in self.answers:
            raise _NotFetched(target)
        return self.answers[target]


class _NotFetched(Exception):
    """The client needs the response for a path and query."""


async def cube_status(api: InProcessApi) -> str:
    """Return the output of `cube status`, by running it again after each response that it needs."""
    settings, replay = Settings(), _Replay()
    settings._client = Client(["localhost"])
    settings._client._transport = cast("Any", replay)
    while True:
        try:
            with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()):
                cast("Any", status).callback(settings, None)
        except _NotFetched as missing:
            code, body = await api.ask("GET", str(missing), NO_BODY, "status")
            replay.answers[str(missing)] = Answer(code, {}, body)
        else:
            return output.getvalue()


def forget_apps() -> None:
    """Clear aiohttp's cache of recently used applications.

    The cache holds up to a thousand applications and would keep whole clusters in memory.
    """
    web_app._cached_build_middleware.cache_clear()


NO_BODY = object()  # sentinel for "no body", because None is sent as `null`


def command_id(method: str, path: str, key: str) -> CommandId:
    """Return the command id under which the state records this request (see cube.api.call)."""
    text = "\0".join(("anonymous", method, path, key))
    return CommandId(hashlib.blake2b(text.encode(), digest_size=16).hexdigest())


def _stream(data: bytes) -> StreamReader:
    loop = asyncio.get_running_loop()
    content = StreamReader(_PROTOCOL, BODY_BYTES_MAX, loop=loop)
    content.feed_data(data)
    content.feed_eof()
    return content
