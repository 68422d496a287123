"""Run the real command line against the simulated API, in virtual time.

The command line is synchronous, so each command runs in a thread. That thread and the simulation
take turns, which keeps a run deterministic.
"""

import asyncio
import contextlib
import datetime
import functools
import io
import json
import os
import queue
import random
import re
import shlex
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from cube.cli import root
from cube.cli.commands.volumes import listing
from cube.cli.exits import USAGE
from cube.client import base, clustertime
from cube.client.errors import NoAgent
from cube.client.transport import Address, Answer, Request, Transport
from cube.model.errors import Unavailable
from tests.simulation.cluster import CLIENT_HOST, Cluster
from tests.simulation.host import wall_ms

POLL_S_MIN = 2.0  # a command that waits would otherwise take most of the processor time
CONNECT_S = 3.0
READ_TIMEOUT_S = 10.0
RETRY_S = 1.0
# A suggested command ends with its column or its clause.
_SUGGESTION = re.compile(r"(?<![\w-])cube(?: (?!(?:and|or|if|to|shows|lists)\b)[\w@/=.:-]*[\w=])+")
Reply = tuple[Any, BaseException | None]  # a result, or the error to raise


class Result(NamedTuple):
    code: int
    output: str
    progress: tuple[tuple[float, int], ...] = ()  # times, with the length of the output by then

    def printed_s(self, text: str) -> float:
        """Return the time at which the command first printed the text."""
        end = self.output.index(text) + len(text)
        return next(at_s for at_s, length in self.progress if length >= end)

    @property
    def is_question(self) -> bool:
        """Return True if the command would have asked for confirmation on a terminal."""
        return self.code == USAGE and "confirmation is required" in self.output


class Terminal:
    """A shell without a terminal device, in an empty directory. It runs one command at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._requests: queue.SimpleQueue[Callable[[], Awaitable[Any]] | int | Exception] = (
            queue.SimpleQueue()
        )
        self._replies: queue.SimpleQueue[Reply] = queue.SimpleQueue()
        self.commands = 0
        self.open_requests = 0
        self._thread: threading.Thread | None = None
        self.patch = pytest.MonkeyPatch()  # undone when the terminal is closed

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Give the command line the simulation's network, clocks and randomness."""
        clock = self._cluster.time
        rng = random.Random(f"terminal/{self._cluster.seed}")
        with (
            tempfile.TemporaryDirectory() as directory,
            contextlib.chdir(directory),
            pytest.MonkeyPatch.context() as patch,
        ):
            self.patch = patch
            patch.setattr(os, "environ", {"HOME": directory})
            patch.setattr(sys, "stdin", io.StringIO())
            patch.setattr(time, "monotonic", lambda: clock.now_s)
            patch.setattr(time, "sleep", self._sleep)
            patch.setattr(clustertime, "_local_now", lambda: _datetime(wall_ms(clock)))
            patch.setattr(base, "random_key", lambda: f"{rng.getrandbits(128):032x}")
            patch.setattr(base, "Transport", lambda *given: _Transport(self, *given))
            patch.setattr(listing, "threading", SimpleNamespace(Thread=_Inline))
            try:
                yield
            finally:
                if self._thread is not None:  # the run has failed during a command
                    self._replies.put((None, SystemExit()))
                    with contextlib.redirect_stderr(io.StringIO()):
                        self._thread.join(timeout=1.0)

    async def run(self, command: str, until: str = "") -> Result:
        """Run a command that begins with `cube`, and press Ctrl-C once it has printed `until`."""
        self._cluster.note(f"$ {command}")
        self.commands += 1
        os.environ["CUBE_ADDR"] = ",".join(f"http://{name}:7700" for name in self._cluster.hosts)
        self._thread = threading.Thread(target=self._main, args=(command,), daemon=True)
        printed = io.BytesIO()
        output = io.TextIOWrapper(printed, encoding="utf-8", write_through=True)
        resume = self._thread.start
        progress = []
        while True:
            with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
                resume()
                request = self._requests.get()
            text = printed.getvalue().decode().replace(os.getcwd(), ".")
            progress.append((self._cluster.time.now_s, len(text)))
            if isinstance(request, int | Exception):
                break
            if until and until in text:
                until = ""
                resume = functools.partial(self._replies.put, (None, KeyboardInterrupt()))
                continue
            try:
                reply: Reply = await request(), None
            except OSError as error:
                reply = None, error
            resume = functools.partial(self._replies.put, reply)
        self._thread = None
        if isinstance(request, Exception):
            raise request
        self._cluster.note(f"exit code {request}:\n{text.rstrip()}")
        return Result(request, text, tuple(progress))

    def _main(self, command: str) -> None:
        try:
            self._requests.put(root.run(shlex.split(command)[1:]))
        except Exception as error:  # noqa: BLE001 - raised again in the simulation
            self._requests.put(error)

    def wait_for(self, request: Callable[[], Awaitable[Any]]) -> Any:
        """Let the simulation run until the request is done. Call this in the command's thread."""
        self._requests.put(request)
        result, error = self._replies.get()
        if error is not None:
            raise error
        return result

    def _sleep(self, duration_s: float) -> None:
        if threading.current_thread() is self._thread:  # agents sleep only to yield to their loop
            self.wait_for(lambda: asyncio.sleep(max(duration_s, POLL_S_MIN)))

    async def read(self, path: str) -> Any:
        """Return an up-to-date response of the API, as soon as some agent can give one."""
        request = Request("GET", path, {"consistent": "1"})
        while True:
            for name in sorted(self._cluster.agents):
                with contextlib.suppress(OSError):
                    answer = await self.send(name, request, READ_TIMEOUT_S)
                    if answer.status == 200:
                        return json.loads(answer.body)
                    assert answer.status >= 500, f"GET {path}: {answer.body!r}"
            await asyncio.sleep(RETRY_S)

    async def send(self, name: str, request: Request, timeout_s: float) -> Answer:
        """Send a request to a host's agent. Raise OSError if it does not respond."""
        assert isinstance(request.body, bytes | None)
        target = f"{request.path}?{urlencode(request.query)}"
        data = request.body or b""
        cluster = self._cluster
        if not cluster.network.joins(CLIENT_HOST, name):
            await asyncio.sleep(CONNECT_S)
            raise ConnectionRefusedError
        self.open_requests += 1
        try:
            answer = await cluster.ask(
                name,
                lambda agent: agent.served.send(request.method, target, request.headers, data),
                timeout_s,
            )
        except Unavailable:
            raise TimeoutError from None
        finally:
            self.open_requests -= 1
        if answer.status == 500:
            cluster.fail(f"{request.method} {target} has crashed")
        return answer


class _Transport(Transport):
    """The client's transport, with its choice of agents and its retries, but without sockets."""

    def __init__(self, terminal: Terminal, *given: Any) -> None:
        super().__init__(*given)
        self._terminal = terminal

    def _reach(self, **_: object) -> Iterator[tuple[Address, Any]]:
        return ((address, None) for address in self.addresses)

    def _try(self, address: Address, _reached: object, request: Request) -> Answer:
        if request.fresh and (request.method == "GET" or request.reads) and self.index:
            request = replace(request, query={**request.query, "min_index": str(self.index)})
        answer: Answer = self._terminal.wait_for(
            lambda: self._terminal.send(address.host, request, self._timeout_s)
        )
        self.note_index(answer.headers)
        return answer

    def open_stream(self, request: Request, idle_timeout_s: float | None) -> Any:
        if "follow" in request.query or not request.path.endswith("/logs"):
            raise NoAgent([(str(self.first), "only logs that end are simulated")])
        return io.BytesIO(), _Body(self.send(request).body)


class _Body(io.BytesIO):
    """A stand-in for a streamed response."""

    length = None


class _Inline:
    """A stand-in for a further thread of the command, which runs at once."""

    def __init__(self, target: Callable[..., None], args: tuple[object, ...], daemon: bool) -> None:
        self.start = functools.partial(target, *args)

    def join(self, _timeout_s: float) -> None: ...


def _datetime(at_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)


def suggestions(output: str) -> list[str]:
    """Return the commands in a command's output that can be typed as they are."""
    found = (match[0] for match in _SUGGESTION.finditer(output))
    return [command for command in dict.fromkeys(found) if not re.search(r"\b[A-Z]{2}", command)]
