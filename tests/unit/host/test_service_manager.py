"""Tests for notifying the service manager through the sd_notify(3) protocol."""

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.agent.runtime.watchdog import notify_service_manager, service_status
from cube.host.service_manager import ServiceManager
from tests.fakes.cluster import FakeCluster
from tests.support.builders import World


class Agent:
    def __init__(self) -> None:
        self.listens = asyncio.Event()
        self.service_status = {"STATUS": "this node is starting"}
        self.raft_turns: int | None = None


@pytest.fixture
def notify_socket(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.settimeout(10)
        yield listener


def manager(notify_socket: socket.socket, **env: str) -> ServiceManager:
    return ServiceManager({"NOTIFY_SOCKET": notify_socket.getsockname(), **env})


def test_systemd_notification_is_sent_as_a_single_datagram(
    notify_socket: socket.socket,
) -> None:
    env = {
        "NOTIFY_SOCKET": notify_socket.getsockname(),
        "WATCHDOG_USEC": "30000000",
        "PATH": "/bin",
    }
    service_manager = ServiceManager(env)
    assert (env, service_manager.watchdog_s) == ({"PATH": "/bin"}, 30.0)
    service_manager.notify(READY="1", STATUS="no quorum:\n2 of 3 voters")
    assert notify_socket.recv(1_000) == b"READY=1\nSTATUS=no quorum: 2 of 3 voters"


def test_systemd_notification_reaches_an_abstract_unix_socket() -> None:
    name = f"cube-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}")
        ServiceManager({"NOTIFY_SOCKET": f"@{name}"}).notify(READY="1")
        assert listener.recv(100) == b"READY=1"


@pytest.mark.parametrize("env", [{}, {"NOTIFY_SOCKET": "vsock:2:9"}, {"NOTIFY_SOCKET": "/no/such"}])
def test_missing_or_unsupported_notify_socket_is_ignored(env: dict[str, str]) -> None:
    ServiceManager(env).notify(READY="1")


@pytest.mark.parametrize(
    ("env", "watchdog_s"),
    [
        ({}, 0.0),
        ({"WATCHDOG_USEC": "1500000", "WATCHDOG_PID": str(os.getpid())}, 1.5),
        # the watchdog is for another process
        ({"WATCHDOG_USEC": "1500000", "WATCHDOG_PID": "1"}, 0.0),
        ({"WATCHDOG_USEC": "soon"}, 0.0),
    ],
)
def test_systemd_watchdog_is_enabled_only_by_valid_environment_variables_for_this_pid(
    env: dict[str, str], watchdog_s: float
) -> None:
    assert ServiceManager(env).watchdog_s == watchdog_s


async def test_watchdog_pings_stop_while_the_raft_thread_is_stalled(
    notify_socket: socket.socket,
) -> None:
    agent = Agent()
    beating = asyncio.create_task(
        notify_service_manager(manager(notify_socket, WATCHDOG_USEC="60000"), agent)
    )

    async def next_message() -> str:
        return (await asyncio.to_thread(notify_socket.recv, 1_000)).decode()

    async def beats(count: int) -> None:
        for _ in range(count):
            assert await next_message() == "WATCHDOG=1"

    agent.listens.set()
    assert await next_message() == "READY=1"
    assert await next_message() == "STATUS=this node is starting"
    await beats(3)  # the Raft thread has not started yet
    agent.raft_turns, agent.service_status = 7, {"STATUS": "node n1 is ready"}
    # these messages are the last watchdog ping and the new status
    messages = [await next_message() for _ in range(2)]
    while "STATUS=node n1 is ready" not in messages:
        messages.append(await next_message())
    # The Raft thread's loop counter now stays at 7, as if the thread had stalled. At most one more
    # watchdog ping may follow, because the counter has just increased.
    agent.service_status = {"STATUS": "the first sentence after it"}
    while await next_message() != "STATUS=the first sentence after it":
        pass
    notify_socket.settimeout(0.3)
    with contextlib.suppress(TimeoutError):
        await next_message()
    with pytest.raises(TimeoutError):
        await next_message()
    notify_socket.settimeout(10)
    agent.raft_turns = 8
    await beats(1)
    beating.cancel()


def test_service_status_reflects_readiness_and_loss_of_leader() -> None:
    cluster = FakeCluster(World())
    assert service_status(cluster, "n1") == {"STATUS": "node n1 is ready", "ERRNO": "0"}
    cluster.leader = None
    assert service_status(cluster, "n1") == {
        "STATUS": "this node has no contact with a leader",
        "ERRNO": str(errno.EAGAIN),
    }
