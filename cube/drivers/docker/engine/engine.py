"""Access to one Docker Engine, with thread pools, deadlines and health tracking.

All blocking calls run on dedicated threads through the Docker SDK's low-level client. If the engine
does not respond, the socket timeout ends the call, so no thread stays stuck. After such a failure,
each call first pings the engine to check that it is back. Concurrent callers share one ping.
"""

import asyncio
import contextlib
import logging
import math
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import docker
import docker.errors

from cube.drivers.docker.engine.containerd import containerd_root
from cube.drivers.docker.engine.emulators import emulated_platforms
from cube.drivers.docker.engine.failures import (
    ENGINE_ERRORS,
    NO_RUNTIME,
    engine_down,
    refused,
    shorten,
)
from cube.drivers.docker.engine.hangs import Hangs
from cube.drivers.docker.engine.operations import timed
from cube.drivers.docker.engine.settings import DEFAULT_SOCKET, DockerSettings
from cube.drivers.docker.engine.transport import connect
from cube.model.errors import DriverFailed
from cube.model.images.platforms import EMULATES
from cube.model.launch import IMAGE_ROOT_FACT, ROOT_FACT

log = logging.getLogger(__name__)


STREAMS_MAX = 64  # maximum number of concurrent execs and pulls; each uses its own connection
STREAM_WAIT_S = 10.0  # how long to wait for a free stream slot
CONNECT_S = 5.0  # a listening engine accepts connections immediately
# How often to refresh the engine's attributes. Polling is needed because the engine can reload its
# settings (on SIGHUP) without dropping connections.
FACTS_S = 60.0
PING_REUSE_S = 1.0  # how long the result of a failed ping is reused

_NO_SOCKET = ("FileNotFoundError", "No such file or directory")
_REFUSED = ("ConnectionRefusedError", "Connection refused")
_CONTAINERD_STORE = ["driver-type", "io.containerd.snapshotter.v1"]

Client = docker.APIClient


class Engine:
    """A handle to a Docker Engine. Create and use it on one running event loop."""

    def __init__(
        self,
        settings: DockerSettings,
        on_answer: Callable[[str, float], None] = lambda _operation, _seconds: None,
    ) -> None:
        """Create the handle. `on_answer` receives each request's duration, on any thread."""
        self._settings = settings
        self.on_answer = on_answer
        host = settings.host or os.environ.get("DOCKER_HOST", "")
        self.address = host or "the default socket"
        self.socket_path = os.path.join("/", host.removeprefix("unix://") or DEFAULT_SOCKET)
        self._loop = asyncio.get_running_loop()
        self._pool = ThreadPoolExecutor(settings.pool_size, "docker")
        self._prober = ThreadPoolExecutor(1, "docker-ping")
        self._slots = asyncio.Semaphore(settings.pool_size)
        self._stream_slots = asyncio.Semaphore(STREAMS_MAX)
        # total memory currently used by all readers of log tails; see output.py
        self.tail_bytes = 0
        self._client: Client | None = None
        self._client_lock = threading.Lock()
        self._facts: dict[str, str] = {}  # attributes of the engine that _client is connected to
        self._facts_at = 0.0
        # The reason the engine may be unhealthy, or an empty string. Any thread may set this value,
        # and reading a stale value costs only one extra ping.
        self._down = "not checked yet"
        self._probe: asyncio.Task[str] | None = None
        self._probed_at = 0.0
        self.is_absent = False  # the last ping found nothing listening at the address
        self._lacks_runtime = False  # the engine answers pings even without containerd
        self._is_closed = False
        # Ids of the execs that this process manages. Any other exec with the agent's detach keys
        # (see exec.py) was left behind by an agent that was killed.
        self.commands: set[str] = set()
        self.hangs = Hangs(settings)

    def report_hangs_over(self, on_over: Callable[[], None]) -> None:
        """Call `on_over` on the event loop whenever a hung container responds again."""
        self.hangs.on_over = partial(_soon, self._loop, on_over)

    async def call[T](self, function: Callable[[Client], T], timeout_ms: int = 0) -> T:
        """Run `function` on a pool thread and return its result. All errors become DriverFailed.

        `timeout_ms` covers all requests that `function` makes, and 0 selects the configured call
        timeout. The timeout does not include the wait for a free thread. That wait is bounded
        because every other call has a timeout.
        """
        await self.check()
        await self._slots.acquire()
        try:
            # check again, because the engine may have hung while this call waited for a slot
            await self.check()
            future = self._pool.submit(self._run, function)
        except BaseException:
            self._slots.release()
            raise
        # Hold the slot until the thread is free, even if the caller gives up, so that a new call is
        # never assigned to a stuck thread.
        future.add_done_callback(lambda _: _soon(self._loop, self._slots.release))
        timeout_s = (timeout_ms or self._settings.call_timeout_ms) / 1000
        try:
            # Wait slightly longer than the socket timeout, because the socket timeout produces a
            # more specific error.
            async with asyncio.timeout(timeout_s + 1):
                return await asyncio.wrap_future(future)
        except TimeoutError:
            if future.done() and not future.cancelled():  # the event loop was slow, not the engine
                return future.result()
            raise self._failed(None, f"no response within {timeout_s:g}s") from None

    async def check(self) -> None:
        """Raise DriverFailed if the engine is down.

        The engine is pinged only if the last call failed.
        """
        if self._is_closed:
            raise engine_down("the driver is closed")
        if not self._down:
            return
        is_fresh = self._loop.time() - self._probed_at < PING_REUSE_S
        reason = self._down if is_fresh else await self.ping()
        if reason:
            raise engine_down(reason)

    async def ping(self) -> str:
        """Ping the engine and return "" if it responds in time, or the reason for the failure.

        This method never raises an exception.
        """
        if self._is_closed:
            return "the driver is closed"
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._ping(), name="docker ping")
        return await asyncio.shield(self._probe)

    async def facts(self) -> dict[str, str]:
        """Return the engine's attributes, for use in placement constraints.

        They are refreshed once a minute and after each reconnection.
        """
        if not self._facts or self._loop.time() - self._facts_at >= FACTS_S:
            self._facts_at = self._loop.time()
            self._facts = await self.call(partial(_read_facts, socket_path=self.socket_path))
        return self._facts

    async def has_containerd_store(self) -> bool:
        return IMAGE_ROOT_FACT in await self.facts()

    @contextlib.asynccontextmanager
    async def stream_slot(self) -> AsyncIterator[None]:
        """Check that the engine is up, and reserve a stream slot for the duration of the block.

        Raise DriverFailed("too_many_streams") if no slot becomes free in time. Log streams need no
        slot, because the API already limits their number.
        """
        await self.check()
        try:
            async with asyncio.timeout(STREAM_WAIT_S):
                await self._stream_slots.acquire()
        except TimeoutError:
            raise DriverFailed(
                "too_many_streams",
                f"this node is already running {STREAMS_MAX} commands and pulls",
                transient=True,
            ) from None
        try:
            yield
        finally:
            self._stream_slots.release()

    async def connected_client(self) -> Client:
        """Return the SDK client, like client(), but without blocking the event loop.

        Connection errors are not converted to DriverFailed.
        """
        if self._is_closed:
            raise engine_down("the driver is closed")
        if (client := self._client) is not None:
            return client
        return await self._loop.run_in_executor(self._prober, self.client)

    def client(self) -> Client:
        """Return the SDK client, connecting if necessary.

        This method may be called from any thread, and blocks for at most a few times the ping
        timeout. Connection errors are not converted to DriverFailed.
        """
        with self._client_lock:
            if self._client is None:
                ping_s = self._settings.ping_timeout_ms / 1000
                client = connect(self.socket_path, ping_s)
                client.timeout = math.ceil(self._settings.call_timeout_ms / 1000)
                client.hooks["response"].append(timed(self.on_answer))
                client.send = partial(self.hangs.send, client, client.send)  # type: ignore[method-assign]
                self._client = client
            return self._client

    def lose(self, client: Client | None) -> None:
        """Discard the client, so that the next call negotiates the API version again.

        The next connection may reach a different engine.
        """
        if client is None or self._client is not client:
            return  # Do not take the lock, because a connecting thread may hold it for seconds.
        with self._client_lock:
            if self._client is not client:
                return
            self._client = None
            self._facts = {}
        client.close()

    async def close(self) -> None:
        """Stop accepting calls. Calls in progress are left to finish."""
        self._is_closed = True
        if self._probe is not None:
            await asyncio.wait({self._probe})
        self._pool.shutdown(wait=False)
        self._prober.shutdown(wait=False)
        self.lose(self._client)

    # -- run on worker threads ---------------------------------------------------------------------

    def _run[T](self, function: Callable[[Client], T]) -> T:
        client: Client | None = None
        try:
            client = self.client()
            result = function(client)
        except docker.errors.APIError as error:
            failure = refused(error)
            self._lacks_runtime |= failure.code == "engine_down" and "dial" in failure.message
            if failure.code == "engine_down":
                self.lose(client)
            raise failure from error
        except ENGINE_ERRORS as error:
            raise self._failed(client, describe(error)) from error
        self._down = ""
        return result

    def _failed(self, client: Client | None, reason: str) -> DriverFailed:
        reason = f"the Docker Engine at {self.address}: {reason}"
        if not self._down and not self._is_closed:
            log.warning("docker_engine_down reason=%r", reason)
        self._down = reason
        self.lose(client)
        return engine_down(reason)

    def _ping_blocking(self) -> tuple[str, bool]:
        """Ping the engine. Return why that failed (or ""), and whether the engine is absent."""
        client: Client | None = None
        try:
            client = self.client()
            response = client.get(
                f"{client.base_url}/_ping", timeout=self._settings.ping_timeout_ms / 1000
            )
            response.raise_for_status()
            if self._lacks_runtime:
                self._lacks_runtime = client.info().get("ContainerdCommit", {}).get("ID") == "N/A"
        except ENGINE_ERRORS as error:
            self.lose(client)
            return describe(error), _is_absent(error)
        return (NO_RUNTIME if self._lacks_runtime else ""), False

    async def _ping(self) -> str:
        future = self._prober.submit(self._ping_blocking)
        timeout_s = self._settings.ping_timeout_ms / 1000
        try:
            # allow time for two requests, because connecting needs a request of its own
            async with asyncio.timeout(2 * timeout_s + 1):
                reason, self.is_absent = await asyncio.wrap_future(future)
        except TimeoutError:
            # the event loop was slow, not the engine
            is_done = future.done() and not future.cancelled()
            reason, self.is_absent = future.result() if is_done else ("not responding", False)
        self._probed_at = self._loop.time()
        if reason:
            self._failed(None, reason)
        elif self._down:
            log.info("docker_engine_up address=%s", self.address)
            self._down = ""
        return self._down


def describe(error: BaseException) -> str:
    """Return a readable reason for a connection error, which the libraries wrap in many layers."""
    if is_timeout(error):
        return "not responding (timed out)"
    if _mentions(error, _NO_SOCKET):
        return "socket not found; is Docker installed and running?"
    if _mentions(error, ("PermissionError", "Permission denied")):
        return "permission denied; add the agent's user to the docker group"
    if _mentions(error, _REFUSED):
        return "connection refused; the engine is not running"
    return shorten(str(error)) or type(error).__name__


def _is_absent(error: BaseException) -> bool:
    """Return True if a connection error means that no engine listens at the address."""
    return not is_timeout(error) and _mentions(error, _NO_SOCKET + _REFUSED)


def _mentions(error: BaseException, phrases: tuple[str, ...]) -> bool:
    return any(phrase in f"{type(error).__name__} {error}" for phrase in phrases)


def is_timeout(error: BaseException) -> bool:
    """Return True if a connection error, however it is wrapped, is a timeout."""
    return isinstance(error, TimeoutError) or "timed out" in str(error).lower()


def _soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedule a callback on the loop from any thread. Do nothing if the loop is closed."""
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        log.debug("docker_thread_outlived_loop")


def _userns(security: Iterable[str]) -> str:
    """Return "userns" or "rootless" if the engine remaps the root user, or "" if it does not."""
    names = (option.removeprefix("name=").partition(",")[0] for option in security)
    return next((name for name in names if name in ("userns", "rootless")), "")


def _read_facts(client: Client, socket_path: str) -> dict[str, str]:
    info = client.info()
    emulated = emulated_platforms()
    facts = {
        **({EMULATES: ",".join(emulated)} if emulated else {}),
        "version": str(info.get("ServerVersion", "")),
        "api_version": str(client.api_version),
        "cgroup": str(info.get("CgroupVersion", "")),
        "cgroup_driver": str(info.get("CgroupDriver", "")),
        "hostname": str(info.get("Name", "")),
        "storage": str(info.get("Driver", "")),
        "os": str(info.get("OSType", "")),
        "arch": str(info.get("Architecture", "")),
        "log_driver": str(info.get("LoggingDriver", "")),
        "userns": _userns(info.get("SecurityOptions") or ()),
        ROOT_FACT: str(info.get("DockerRootDir", "")),
        "runtimes": ",".join(sorted(info.get("Runtimes") or {})),
    }
    if _CONTAINERD_STORE in (info.get("DriverStatus") or ()):
        # Only API 1.46 and later report this, so ask for the engine's own version.
        newest = client.get(f"{client.base_url}/info", timeout=client.timeout).json()
        address = (newest.get("Containerd") or {}).get("Address", "")
        facts[IMAGE_ROOT_FACT] = containerd_root(socket_path, address) or facts[ROOT_FACT]
    return facts
