"""The guard process, which freezes containers for a copy and thaws them even if the agent dies.

One process does both, so that a freeze request can never arrive after the thaw. The guard reads an
Order from standard input and prints READY. When it receives another line, it freezes the containers
and prints FROZEN. It thaws them when a third line arrives, the input ends or the time limit
expires. Finally, it prints the outcome, such as IN_TIME, and waits for the next Order.
"""

import contextlib
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import docker
import docker.errors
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
PAUSE_TRIES_MAX = 20
THAW_TRIES_MAX = 120
THAW_RETRY_S = 0.5
POLL_S = 0.005
STUCK_S = 5.0
EXEC_WAIT_S = 2.0
EXEC_POLL_S = 0.02
EXECS_MAX = 20  # examined in each container
CGROUPS = Path("/sys/fs/cgroup")
CGROUP_DEPTH_MAX = 4
# The values that thaw and freeze a cgroup, in versions 1 and 2.
CGROUP_SWITCHES = {"freezer.state": ("THAWED", "FROZEN"), "cgroup.freeze": ("0", "1")}


class Order(msgspec.Struct, frozen=True):
    """The containers to freeze, and for how long."""

    engine_socket: str
    containers: tuple[str, ...]
    limit_ms: int


def set_cgroup(container: str, *, is_frozen: bool) -> None:
    """Freeze or thaw a container's cgroup directly, bypassing Docker. Errors are ignored."""
    for depth in range(CGROUP_DEPTH_MAX):
        for name, values in CGROUP_SWITCHES.items():
            for switch in CGROUPS.glob(f"{'*/' * depth}*{container}*/{name}"):
                with contextlib.suppress(OSError):
                    switch.write_text(values[is_frozen])


@contextlib.contextmanager
def _thawing_if_stuck(container: str) -> Iterator[threading.Event]:
    """Thaw the container's cgroup and set the yielded event if the block outlasts STUCK_S.

    If a container is frozen while an exec (such as a health check) is starting, Docker waits for
    the exec. Until then, it blocks all requests for that container, including a request to thaw it.
    """
    stuck = threading.Event()

    def rescue() -> None:
        stuck.set()
        set_cgroup(container, is_frozen=False)

    timer = threading.Timer(STUCK_S, rescue)
    timer.start()
    try:
        yield stuck
    finally:
        timer.cancel()
        timer.join()


def thaw(client: docker.APIClient, container: str) -> None:
    """Thaw a container, unless it is gone or is not frozen."""
    with contextlib.suppress(docker.errors.NotFound):
        with _thawing_if_stuck(container):
            with contextlib.suppress(docker.errors.APIError):
                client.unpause(container)
                return
            if not client.inspect_container(container)["State"]["Paused"]:
                return
        # The engine cannot clear its record of the pause unless the cgroup is frozen.
        set_cgroup(container, is_frozen=True)
        try:
            with _thawing_if_stuck(container):
                client.unpause(container)
        finally:
            set_cgroup(container, is_frozen=False)


def pause(client: docker.APIClient, container: str, release: threading.Event) -> None:
    """Freeze a container, and try again while runc gives up, unless `release` is set.

    With cgroup v1, runc waits only briefly for a process that is blocked in fsync.
    """
    for tries in range(1, PAUSE_TRIES_MAX + 1):
        try:
            client.pause(container)
        except docker.errors.APIError as error:
            if "unable to freeze" not in str(error) or tries == PAUSE_TRIES_MAX or release.is_set():
                raise
        else:
            return


def wait_for_execs(client: docker.APIClient, containers: tuple[str, ...]) -> None:
    """Wait briefly until no exec is starting, because a freeze would then last for STUCK_S."""
    deadline_s = time.monotonic() + EXEC_WAIT_S
    seen: set[str] = set()
    while time.monotonic() < deadline_s:
        execs: list[Any] = []
        for container in containers:
            with contextlib.suppress(docker.errors.APIError, *ENGINE_ERRORS):
                ids = client.inspect_container(container)["ExecIDs"] or []
                execs += map(client.exec_inspect, ids[:EXECS_MAX])
        # An exec that was created but refused stays in the list for good.
        if all(item["Pid"] or (item["ID"] in seen and not item["Running"]) for item in execs):
            return
        seen.update(item["ID"] for item in execs)
        time.sleep(EXEC_POLL_S)


def _hold(
    client: docker.APIClient, container: str, frozen: Future[bool], release: threading.Event
) -> bool:
    """Keep one container frozen until `release` is set. Return True if it was thawed."""
    try:
        with _thawing_if_stuck(container) as stuck:
            pause(client, container, release)
            client.inspect_container(container)  # this call hangs if Docker is stuck
    except (docker.errors.APIError, *ENGINE_ERRORS):
        frozen.set_result(False)
    else:
        frozen.set_result(not stuck.is_set())
    release.wait()
    for _ in range(THAW_TRIES_MAX):
        with contextlib.suppress(docker.errors.APIError, *ENGINE_ERRORS):
            thaw(client, container)
            return True
        time.sleep(THAW_RETRY_S)
    return False


def _watch(frozen: list[Future[bool]], deadline_s: float) -> bytes:
    """Print FROZEN once all containers are frozen, and return the outcome when it is time to thaw."""
    is_announced = False
    while (left_s := deadline_s - time.monotonic()) > 0:
        if not is_announced and all(one.done() for one in frozen):
            if not all(one.result() for one in frozen):
                return NOT_FROZEN
            _write_line(FROZEN)
            is_announced = True
        if select.select([0], [], [], left_s if is_announced else POLL_S)[0]:
            return IN_TIME if is_announced else NOT_FROZEN
    return TOO_LONG


def _write_line(line: bytes) -> None:
    with contextlib.suppress(OSError):  # the agent has died
        os.write(1, line)


def guard(order: Order, wait_for_start: Callable[[], bytes]) -> None:
    """Freeze and then thaw the containers. Do nothing if `wait_for_start` returns b"" (EOF)."""
    try:
        client = connect(order.engine_socket, REQUEST_TIMEOUT_S)
    except ENGINE_ERRORS:
        _write_line(NOT_FROZEN)
        return
    with contextlib.closing(client):
        wait_for_execs(client, order.containers)
        _write_line(READY)
        if wait_for_start():
            _freeze_and_thaw(client, order)


def _freeze_and_thaw(client: docker.APIClient, order: Order) -> None:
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
    _write_line(verdict if all(one.result() for one in thawed) else NOT_THAWED)


def main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # never exit while containers are still paused
    with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as lines:
        while line := lines.readline():
            if line.strip():  # the request for a thaw is an empty line
                guard(msgspec.json.decode(line, type=Order), lines.readline)


if __name__ == "__main__":
    main()
