"""Who has a port of this host, as the kernel tells it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.model.job import Protocol
from cube.worker.adapters import port_users
from cube.worker.adapters.port_users import user_of

HERE = "127.0.0.1"
# Listens on TCP, on UDP, and on IPv6 for both families; prints the ports.
PROGRAM = """
import socket, sys
from socket import AF_INET, AF_INET6, SOCK_DGRAM, SOCK_STREAM
kinds = (AF_INET, SOCK_STREAM), (AF_INET, SOCK_DGRAM), (AF_INET6, SOCK_STREAM)
held = [socket.socket(*kind) for kind in kinds]
for one, address in zip(held, ("127.0.0.1", "0.0.0.0", "::")):
    one.bind((address, 0))
    if one.type == socket.SOCK_STREAM:
        one.listen()
print(*(one.getsockname()[1] for one in held), flush=True)
sys.stdin.read()
"""


class Stranger:
    def __init__(self, **env: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, "--password=hunter2"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | env,
        )  # fmt: skip
        assert self.process.stdout is not None
        self.tcp, self.udp, self.both = map(int, self.process.stdout.readline().split())

    def end(self) -> None:
        self.process.communicate()


@pytest.fixture(scope="module")
def stranger() -> Iterator[Stranger]:
    one = Stranger()
    yield one
    one.end()


def test_a_program_is_named_and_its_arguments_are_not(stranger: Stranger) -> None:
    pid = stranger.process.pid
    name = Path(f"/proc/{pid}/comm").read_text().strip()
    told = f"{name} (pid {pid})"
    assert user_of(HERE, stranger.tcp, Protocol.TCP) == told
    assert user_of("10.0.0.1", stranger.udp, Protocol.UDP) == told
    assert user_of(HERE, stranger.both, Protocol.TCP) == told
    assert user_of("host.example", stranger.tcp, Protocol.TCP) == told


def test_who_has_the_port_elsewhere_or_of_another_kind_is_not_told(stranger: Stranger) -> None:
    assert user_of("10.0.0.1", stranger.tcp, Protocol.TCP) == ""
    assert user_of(HERE, stranger.tcp, Protocol.UDP) == ""


def test_a_task_is_known_by_its_name_whatever_that_is() -> None:
    one = Stranger(CUBE_TASK_NAME="shop.web.0\x1b[2J")
    try:
        told = f"task shop.web.0?[2J (pid {one.process.pid})"
        assert user_of(HERE, one.tcp, Protocol.TCP) == told
    finally:
        one.end()


def test_what_may_not_be_seen_or_takes_too_long_is_told_by_its_user(
    stranger: Stranger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port_users, "LOOKS_MAX", 0)
    assert user_of(HERE, stranger.tcp, Protocol.TCP).startswith("a program of ")


def test_the_agent_knows_itself() -> None:
    with socket.create_server((HERE, 0)) as mine:
        assert user_of(HERE, mine.getsockname()[1], Protocol.TCP) == "this node's agent"
