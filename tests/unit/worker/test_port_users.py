"""Tests for asking the kernel which process uses a port on this host."""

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
# A program that binds a TCP, a UDP and a dual-stack IPv6 port, and prints the port numbers.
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


class OtherProgram:
    def __init__(self, **env: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, "--password=hunter2"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | env,
        )
        assert self.process.stdout is not None
        self.tcp, self.udp, self.both = map(int, self.process.stdout.readline().split())

    def end(self) -> None:
        self.process.communicate()


@pytest.fixture(scope="module")
def stranger() -> Iterator[OtherProgram]:
    program = OtherProgram()
    yield program
    program.end()


def test_process_using_a_port_is_named_without_its_command_line_arguments(
    stranger: OtherProgram,
) -> None:
    pid = stranger.process.pid
    name = Path(f"/proc/{pid}/comm").read_text().strip()
    expected = f"{name} (pid {pid})"
    assert str(user_of(HERE, stranger.tcp, Protocol.TCP)) == expected
    assert str(user_of("10.0.0.1", stranger.udp, Protocol.UDP)) == expected
    assert str(user_of(HERE, stranger.both, Protocol.TCP)) == expected
    assert str(user_of("host.example", stranger.tcp, Protocol.TCP)) == expected


def test_process_using_the_port_on_another_address_or_protocol_is_not_reported(
    stranger: OtherProgram,
) -> None:
    assert str(user_of("10.0.0.1", stranger.tcp, Protocol.TCP)) == ""
    assert str(user_of(HERE, stranger.tcp, Protocol.UDP)) == ""


def test_task_using_a_port_is_identified_by_its_sanitized_name() -> None:
    program = OtherProgram(CUBE_TASK_NAME="shop.web.0\x1b[2J")
    try:
        expected = f"task shop.web.0?[2J (pid {program.process.pid})"
        assert str(user_of(HERE, program.tcp, Protocol.TCP)) == expected
    finally:
        program.end()


def test_port_owner_lookup_falls_back_to_the_unix_user_if_the_process_is_not_found(
    stranger: OtherProgram, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port_users, "SCANNED_FILES_MAX", 0)
    assert str(user_of(HERE, stranger.tcp, Protocol.TCP)).startswith("a program run by ")


def test_port_used_by_the_agent_itself_is_reported_as_such() -> None:
    with socket.create_server((HERE, 0)) as server:
        assert str(user_of(HERE, server.getsockname()[1], Protocol.TCP)) == "this node's agent"
