"""What a service manager hears: sd_notify(3)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.agent.runtime.watchdog import beat, is_ready, standing
from cube.host.service_manager import ServiceManager
from tests.fakes.cluster import FakeCluster
from tests.support.builders import World


class Agent:
    def __init__(self) -> None:
        self.listens = asyncio.Event()
        self.standing = "this node is starting"
        self.raft_turns: int | None = None


@pytest.fixture
def heard(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as one:
        one.bind(str(tmp_path / "notify"))
        one.settimeout(10)
        yield one


def manager(heard: socket.socket, **env: str) -> ServiceManager:
    return ServiceManager({"NOTIFY_SOCKET": heard.getsockname(), **env})


def test_words_go_in_one_datagram_and_the_variables_to_nobody_else(heard: socket.socket) -> None:
    env = {"NOTIFY_SOCKET": heard.getsockname(), "WATCHDOG_USEC": "30000000", "PATH": "/bin"}
    found = ServiceManager(env)
    assert (env, found.watchdog_s) == ({"PATH": "/bin"}, 30.0)
    found.tell(READY="1", STATUS="no quorum:\n2 of 3 voters")
    assert heard.recv(1_000) == b"READY=1\nSTATUS=no quorum: 2 of 3 voters"


def test_an_abstract_socket_is_reached() -> None:
    name = f"cube-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as one:
        one.bind(f"\0{name}")
        ServiceManager({"NOTIFY_SOCKET": f"@{name}"}).tell(READY="1")
        assert one.recv(100) == b"READY=1"


@pytest.mark.parametrize("env", [{}, {"NOTIFY_SOCKET": "vsock:2:9"}, {"NOTIFY_SOCKET": "/no/such"}])
def test_nobody_who_listens_is_no_obstacle(env: dict[str, str]) -> None:
    ServiceManager(env).tell(READY="1")


@pytest.mark.parametrize(
    ("env", "watchdog_s"),
    [
        ({}, 0.0),
        ({"WATCHDOG_USEC": "1500000", "WATCHDOG_PID": str(os.getpid())}, 1.5),
        ({"WATCHDOG_USEC": "1500000", "WATCHDOG_PID": "1"}, 0.0),  # another process is watched
        ({"WATCHDOG_USEC": "soon"}, 0.0),
    ],
)
def test_who_is_watched(env: dict[str, str], watchdog_s: float) -> None:
    assert ServiceManager(env).watchdog_s == watchdog_s


async def test_the_watchdog_hears_nothing_while_the_log_stands_still(heard: socket.socket) -> None:
    agent = Agent()
    beating = asyncio.create_task(beat(manager(heard, WATCHDOG_USEC="60000"), agent))

    async def next_word() -> str:
        return (await asyncio.to_thread(heard.recv, 1_000)).decode()

    async def beats(count: int) -> None:
        for _ in range(count):
            assert await next_word() == "WATCHDOG=1"

    agent.listens.set()
    assert await next_word() == "READY=1"
    assert await next_word() == "STATUS=this node is starting"
    await beats(3)  # before the log's thread has begun
    agent.raft_turns, agent.standing = 7, "node n1 is ready"
    words = [await next_word() for _ in range(2)]  # the last beat, and the news
    while "STATUS=node n1 is ready" not in words:
        words.append(await next_word())
    # From here on the thread stands still: one beat may be for its 7 turns, none follows.
    agent.standing = "the first sentence after it"
    while await next_word() != "STATUS=the first sentence after it":
        pass
    heard.settimeout(0.3)
    with contextlib.suppress(TimeoutError):
        await next_word()
    with pytest.raises(TimeoutError):
        await next_word()
    heard.settimeout(10)
    agent.raft_turns = 8
    await beats(1)
    beating.cancel()


def test_the_manager_shows_what_requests_are_told() -> None:
    cluster = FakeCluster(World())
    assert is_ready(standing(cluster, "n1"))
    cluster.leader = None
    assert standing(cluster, "n1") == "this node has no contact with a leader"
