"""Tests for `cube exec` and its WebSocket client: pipes, terminals and broken connections."""

import asyncio
import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import termios
import threading
from pathlib import Path
from typing import Any

import pytest

from cube.cli.exits import print_error
from cube.cli.root import run
from cube.client import BadAnswer, StreamBroken
from cube.client.client import Client
from cube.client.conversation import UNSENT_BYTES_MAX, ExecResult, ExecSession
from cube.model.sessions import MESSAGE_BYTES_MAX
from tests.fakes.served import Served, served
from tests.support.builders import job_spec
from tests.support.cli.conversation import ROOT, TIMEOUT_S, terminal
from tests.support.waiting import until

TEXT, BINARY, CLOSE, PING, PONG = 1, 2, 8, 9, 10  # frame opcodes (RFC 6455)


def cube(api: Served, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "cube", "--addr", api.address, "exec", *arguments]


async def done(
    api: Served, *arguments: str, given: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    return await asyncio.to_thread(
        subprocess.run,
        cube(api, *arguments),
        input=given,
        capture_output=True,
        timeout=TIMEOUT_S,
        check=False,
        cwd=ROOT,
    )


async def test_exec_forwards_input_output_and_exit_code() -> None:
    async with served() as api:
        api.world.running(job_spec())
        result = await done(api, "shop.web.0", "--", "say", "hello", "7")
        assert (result.returncode, result.stdout, result.stderr) == (7, b"hello\n", b"")
        given = random.Random(1).randbytes(1_000_000)
        result = await done(api, "shop", "copy", given=given)
        assert (result.returncode, result.stdout == given, result.stderr) == (0, True, b"")
        result = await done(api, "shop.web.0", "--", "/no/such/command")
        assert result.returncode == 127 and b"/no/such/command" in result.stderr
        result = await done(api, "-n", "shop", "copy", given=b"not for it")
        assert (result.returncode, result.stdout) == (0, b"")


async def test_rejected_exec_is_reported_as_a_normal_error() -> None:
    async with served() as api:
        api.world.running(job_spec(web={"count": 2}))
        for arguments, code, message in (
            (("shop", "ls"), 5, b"2 running tasks"),
            (("nope.web.0", "ls"), 4, b"no task"),
            (("shop.web.0",), 2, b"nothing to run"),
        ):
            result = await done(api, *arguments)
            assert result.returncode == code and message in result.stderr, result
            assert result.stderr.startswith(b"error: ")


async def test_exec_reports_a_broken_connection_without_a_traceback() -> None:
    async with served() as api:
        api.world.running(job_spec())
        exec_task = asyncio.create_task(done(api, "shop", "hang"))
        async with asyncio.timeout(TIMEOUT_S):
            await until(lambda: bool(api.local_tasks.sessions))
            for task in list(api.shared.long_requests):
                task.cancel()  # simulate an agent shutdown
            result = await exec_task
        assert result.returncode == 7
        assert b"lost the connection" in result.stderr and b"Traceback" not in result.stderr


async def test_exec_forwards_control_keys_and_restores_the_terminal() -> None:
    async with served() as api:
        api.world.running(job_spec())

        def walk() -> None:
            with terminal(cube(api, "shop", "copy")) as tty:
                tty.until(lambda: len(api.local_tasks.sessions) == 1)
                os.write(tty.fd, b"\x03\x1a")  # all keys go to the remote command, including Ctrl-C
                tty.until(lambda: b"\x03\x1a" in tty.seen)
                assert not tty.is_as_before
                api.local_tasks.task_over.set()
                tty.until(lambda: tty.program.poll() is not None)
                assert tty.program.returncode == 137
                assert tty.is_as_before

        await asyncio.to_thread(walk)
        order = api.local_tasks.sessions[0][0]
        assert order.tty and order.term == "xterm"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
async def test_exec_restores_the_terminal_when_killed_by_a_signal(number: signal.Signals) -> None:
    async with served() as api:
        api.world.running(job_spec())

        def walk() -> None:
            with terminal(cube(api, "shop", "size")) as tty:
                tty.until(lambda: b"24 80" in tty.seen)
                termios.tcsetwinsize(tty.fd, (33, 77))
                os.kill(tty.program.pid, signal.SIGWINCH)
                tty.until(lambda: b"33 77" in tty.seen)
                os.kill(tty.program.pid, number)
                tty.until(lambda: tty.program.poll() is not None)
                assert tty.program.returncode == 128 + number
                assert tty.is_as_before

        await asyncio.to_thread(walk)


def plain(kind: int, data: bytes, final: bool = True) -> bytes:
    """Return an unmasked WebSocket frame, as a server sends it."""
    size = len(data)
    head = bytes([(0x80 if final else 0) | kind])
    if size < 126:
        return head + bytes([size]) + data
    if size < 65_536:
        return head + b"\x7e" + size.to_bytes(2, "big") + data
    return head + b"\x7f" + size.to_bytes(8, "big") + data


class _Head:
    """A stand-in for an established HTTP connection whose response has been read."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock

    def close(self) -> None:
        self.sock.close()


def read_output(wire: bytes, piece_bytes: int, tmp_path: Path) -> tuple[bytes, bytes, ExecResult]:
    """Feed the `wire` bytes to a client in chunks and return its stdout, stderr and exit status."""
    client_socket, server_socket = socket.socketpair()
    head: Any = _Head(client_socket)
    conversation = ExecSession(head, head)
    wake, unused = os.pipe()

    def send() -> None:
        with contextlib.suppress(OSError):  # the client stops reading after a protocol error
            for at in range(0, len(wire), piece_bytes):
                server_socket.sendall(wire[at : at + piece_bytes])
            server_socket.shutdown(socket.SHUT_WR)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        with open(tmp_path / "1", "wb") as out, open(tmp_path / "2", "wb") as err:
            ended = conversation.run(None, {1: out.fileno(), 2: err.fileno()}, wake, lambda: None)
        return (tmp_path / "1").read_bytes(), (tmp_path / "2").read_bytes(), ended
    finally:
        conversation.close()
        thread.join()
        server_socket.close()
        os.close(wake)
        os.close(unused)


END = b'{"ended":true,"exit_code":7}'


@pytest.mark.parametrize("piece_bytes", [1, 977, 1_000_000])
def test_websocket_messages_are_parsed_regardless_of_fragmentation(
    piece_bytes: int, tmp_path: Path
) -> None:
    sizes = (0, 1, 125, 126) if piece_bytes == 1 else (0, 1, 125, 126, 65_535, 65_536, 100_000)
    pieces = [bytes([n]) * size for n, size in enumerate(sizes)]
    wire = b"".join(plain(BINARY, b"\x01" + piece) for piece in pieces)
    wire += plain(BINARY, b"\x02a", final=False) + plain(PING, b"p") + plain(0, b"bc")
    wire += plain(BINARY, b"") + plain(BINARY, b"\x09of no output") + plain(PONG, b"")
    wire += plain(TEXT, END[:9], final=False) + plain(0, END[9:])
    assert read_output(wire, piece_bytes, tmp_path) == (b"".join(pieces), b"abc", ExecResult(7, ""))


HALF = b"x" * (MESSAGE_BYTES_MAX // 2 + 1)


@pytest.mark.parametrize(
    "wire",
    [
        b"HTTP/1.1 200 OK\r\n",
        b"\x82\x81\x00\x00\x00\x00x",  # servers must not mask frames
        plain(BINARY, HALF + HALF),
        plain(BINARY, HALF, final=False) + plain(0, HALF),
        plain(TEXT, HALF, final=False) + plain(0, HALF),
        b"\x82\x7f" + b"\x7f" * 8 + HALF + HALF,  # a practically infinite frame length
        plain(TEXT, b"a", final=False) + plain(TEXT, b"b"),
        plain(TEXT, b"\xff"),
        plain(0, b"a"),
        plain(PING, b"x" * 126),
        plain(PING, b"x", final=False),
    ],
)
def test_invalid_websocket_frames_are_rejected(wire: bytes, tmp_path: Path) -> None:
    with pytest.raises(BadAnswer):
        read_output(wire + plain(TEXT, END), len(wire), tmp_path)


def test_websocket_that_closes_before_sending_the_exit_status_raises_a_broken_stream_error(
    tmp_path: Path,
) -> None:
    for wire in (b"", plain(CLOSE, b""), plain(CLOSE, b"\x03\xe8bye"), plain(TEXT, END)[:-1]):
        with pytest.raises(StreamBroken):
            read_output(wire, 99, tmp_path)


def test_flood_of_pings_does_not_grow_the_send_buffer_of_the_client() -> None:
    """Each PING normally requires a PONG. If the agent is not reading, it is enough to answer only
    the most recent PING.
    """
    client_socket, server_socket = socket.socketpair()
    head: Any = _Head(client_socket)
    conversation = ExecSession(head, head)
    wake, unused = os.pipe()
    pings = plain(PING, b"x" * 125) * 200

    def flood() -> None:
        with server_socket:
            for _ in range(200):  # 40,000 PINGs, which would queue 5 MB of PONGs
                server_socket.sendall(pings)
            conversation.resize(1, 2)
            conversation.resize(3, 4)
            flooded.set()
            server_socket.sendall(plain(TEXT, b'{"ended":true,"exit_code":7}'))
            done.wait(TIMEOUT_S)

    flooded, done = threading.Event(), threading.Event()
    thread = threading.Thread(target=flood)
    thread.start()
    try:
        assert conversation.run(None, {1: 1, 2: 2}, wake, lambda: None).exit_code == 7
        assert flooded.is_set()
        assert len(conversation._unsent) < UNSENT_BYTES_MAX + 64 * 1024
    finally:
        done.set()
        thread.join()
        conversation.close()
        os.close(wake)
        os.close(unused)


@pytest.mark.parametrize("code", [None, 3])
def test_exec_exit_message_from_agent_is_sanitized(
    code: int | None, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    class Talk:
        def run(self, *_: object) -> ExecResult:
            return ExecResult(code, "\x1b[2Jgone\x07" + "x" * 10_000)

        def close(self) -> None: ...

    monkeypatch.setattr(Client, "exec", lambda *_: Talk())
    monkeypatch.setattr("cube.cli.commands.tasks.exec._task_of", lambda _, name: name)
    assert run(["exec", "-T", "-n", "shop.web.0", "--", "x"]) == (1 if code is None else code)
    err = capfd.readouterr().err
    assert "?[2Jgone?" in err and "\x1b" not in err and len(err) < 2_000


def test_error_messages_are_stripped_of_control_characters(
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_error("a\x1b[2J", "b\x07\nc", "d\x9b")
    assert capsys.readouterr().err == "error: a?[2J\n  why: b?\n       c\n  try: d?\n"
