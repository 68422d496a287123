"""The process that freezes containers for a backup, and thaws them even if the agent dies.

The guard both freezes and thaws, so that no request to freeze can arrive after the thaw. It reads an
Order from standard input, and prints READY. After the next line, it freezes the containers and
prints FROZEN. It thaws them at the line after that, at the end of its input, or at the time limit,
and prints its verdict.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import docker
import docker.errors
import docker.utils
import msgspec

from cube.drivers.docker.engine.failures import ENGINE_ERRORS
from cube.drivers.docker.engine.transport import connect

READY = b"ready\n"
FROZEN = b"frozen\n"
IN_TIME = b"in time\n"  # the containers were frozen until the agent asked for the thaw
TOO_LONG = b"too long\n"
NOT_FROZEN = b"not frozen\n"  # the engine did not freeze a container, usually because it had exited
NOT_THAWED = b"not thawed\n"

REQUEST_TIMEOUT_S = 30.0
THAW_TRIES_MAX = 120
THAW_RETRY_S = 0.5
POLL_S = 0.005


class Order(msgspec.Struct, frozen=True):
    """The containers to freeze. An empty `host` selects the engine that the environment names."""

    host: str
    containers: tuple[str, ...]
    limit_ms: int


def thaw(client: docker.APIClient, container: str) -> None:
    """Thaw a container, unless it is gone or is not frozen."""
    with contextlib.suppress(docker.errors.NotFound):
        try:
            client.unpause(container)
        except docker.errors.APIError:
            if client.inspect_container(container)["State"]["Paused"]:
                raise


def _hold(
    client: docker.APIClient, container: str, frozen: Future[bool], release: threading.Event
) -> bool:
    """Keep one container frozen until `release` is set. Return True if it was thawed."""
    try:
        client.pause(container)
    except (docker.errors.APIError, *ENGINE_ERRORS):
        frozen.set_result(False)
    else:
        frozen.set_result(True)
    release.wait()
    for _ in range(THAW_TRIES_MAX):
        with contextlib.suppress(docker.errors.APIError, *ENGINE_ERRORS):
            thaw(client, container)
            return True
        time.sleep(THAW_RETRY_S)
    return False


def _watch(frozen: list[Future[bool]], deadline_s: float) -> bytes:
    """Announce the freeze once it is complete, and return the verdict when it must end."""
    is_announced = False
    while (left_s := deadline_s - time.monotonic()) > 0:
        if not is_announced and all(one.done() for one in frozen):
            if not all(one.result() for one in frozen):
                return NOT_FROZEN
            _say(FROZEN)
            is_announced = True
        if select.select([0], [], [], left_s if is_announced else POLL_S)[0]:
            return IN_TIME if is_announced else NOT_FROZEN
    return TOO_LONG


def _say(line: bytes) -> None:
    with contextlib.suppress(OSError):  # the agent has died
        os.write(1, line)


def guard(order: Order, wait_for_start: Callable[[], bytes]) -> None:
    """Freeze and thaw the containers, unless `wait_for_start` returns the end of the input."""
    where = {"base_url": order.host} if order.host else dict(docker.utils.kwargs_from_env())
    client = connect(where, REQUEST_TIMEOUT_S)
    _say(READY)
    if not wait_for_start():
        return
    deadline_s = time.monotonic() + order.limit_ms / 1000
    release = threading.Event()
    frozen: dict[str, Future[bool]] = {container: Future() for container in order.containers}
    # Each container has a thread, so one that hangs does not delay the thaw of the others.
    with ThreadPoolExecutor(max(1, len(frozen))) as pool:
        try:
            thawed = [pool.submit(_hold, client, *pair, release) for pair in frozen.items()]
            verdict = _watch(list(frozen.values()), deadline_s)
        finally:
            release.set()
    _say(verdict if all(one.result() for one in thawed) else NOT_THAWED)


def main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # it exits by itself, after the thaw
    with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as lines:
        if line := lines.readline():
            guard(msgspec.json.decode(line, type=Order), lines.readline)


if __name__ == "__main__":
    main()
