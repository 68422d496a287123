"""Tests of a transfer's connection to the API's port, without an engine."""

import asyncio
import contextlib
import itertools
import select
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from cube.agent import listening
from cube.agent.listening import ApiServer
from cube.api.limits import connection_guard
from cube.api.limits.connection_limits import Bounds
from cube.config.settings import BindSection
from cube.drivers.docker.engine.frames import HEADER
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.volumes.adapters import transfer_link
from cube.volumes.adapters.transfer_link import Link
from cube.volumes.adapters.transfer_sockets import accept, connect
from cube.volumes.core.transfer import FIRST_BYTE, Reply
from tests.contract.docker.transfer_rig import HOST, OTHER, SOURCE, TARGET, transfer_tls
from tests.support.raft_tls import Authority

DEADLINE_S = 60.0
STRANGERS_MAX = 3


@contextlib.asynccontextmanager
async def source(
    directory: Path, authority: Authority
) -> AsyncIterator[tuple[int, asyncio.Queue[NodeId | None]]]:
    """Yield the port of a source node, and a queue of the callers that it has authenticated."""
    tls = transfer_tls(directory / SOURCE, authority, SOURCE)
    callers: asyncio.Queue[NodeId | None] = asyncio.Queue()

    async def admit(connection: socket.socket) -> None:
        connection, caller = await accept(connection, tls)
        connection.close()
        callers.put_nowait(caller)

    bind = BindSection(address=HOST, http=0)
    server = ApiServer(web.Application(), bind, None, other_protocols={FIRST_BYTE: admit})
    await server.open()
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield server.port, callers
    finally:
        await server.close()


async def until_disconnected(stream: tuple[asyncio.StreamReader, asyncio.StreamWriter]) -> None:
    with contextlib.closing(stream[1]), contextlib.suppress(ConnectionError):
        await stream[0].read()


async def test_unfinished_handshakes_are_evicted_when_there_are_too_many(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_guard, "HEADER_TIMEOUT_S", 10 * DEADLINE_S)
    monkeypatch.setattr(listening, "bounds_of", lambda _: Bounds(99, STRANGERS_MAX, 99, 99))
    authority = Authority()
    async with source(tmp_path, authority) as (port, callers):
        strangers = []
        for _ in range(3 * STRANGERS_MAX):
            strangers.append(await asyncio.open_connection(HOST, port))
            strangers[-1][1].write(FIRST_BYTE)
        for evicted in strangers[:-STRANGERS_MAX]:
            await until_disconnected(evicted)
        tls = transfer_tls(tmp_path / TARGET, authority, TARGET)
        with await connect(f"{HOST}:{port}", SOURCE, tls):
            assert await callers.get() == TARGET
    for remaining in strangers[-STRANGERS_MAX:]:
        await until_disconnected(remaining)


@pytest.mark.parametrize("sent", [b"", FIRST_BYTE, FIRST_BYTE + b"no TLS\r\n\r\n"])
async def test_connection_is_closed_when_client_completes_no_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(connection_guard, "HEADER_TIMEOUT_S", 0.1)
    async with source(tmp_path, Authority()) as (port, callers):
        stream = await asyncio.open_connection(HOST, port)
        stream[1].write(sent)
        await until_disconnected(stream)
        assert callers.empty()


async def test_target_disconnects_when_another_node_has_the_address_of_the_source(
    tmp_path: Path,
) -> None:
    authority = Authority()
    tls = transfer_tls(tmp_path / TARGET, authority, TARGET)
    async with source(tmp_path, authority) as (port, _):
        with pytest.raises(VolumeFailed, match="a different node responded"):
            await connect(f"{HOST}:{port}", OTHER, tls)


async def test_idle_link_sends_pings_and_fails_when_peer_sends_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transfer_link, "PING_INTERVAL_S", 0.01)
    near, far = socket.socketpair()
    near.setblocking(False)
    far.setblocking(False)
    with far, contextlib.closing(Link(near)) as link:
        async with asyncio.timeout(DEADLINE_S):
            assert await asyncio.get_running_loop().sock_recv(far, 1) == b"\0"
            monkeypatch.setattr(transfer_link, "SILENCE_MAX_S", 0.01)
            with pytest.raises(VolumeFailed, match="sent nothing"):
                await link.receive(Reply)


async def test_link_reports_its_failure_before_it_disconnects_the_tool(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the tool could fail first, and its error would hide the peer's reason."""
    loop = asyncio.get_running_loop()
    schedule = loop.call_soon_threadsafe
    was_tool_connected = []
    with contextlib.ExitStack() as stack:
        near, far = socket.socketpair()
        near.setblocking(False)
        attached, tool = map(stack.enter_context, socket.socketpair())
        attached.setblocking(False)

        def record(*call: Any) -> None:
            has_ended, _, _ = select.select([tool], [], [], 0)
            was_tool_connected.append(not has_ended)
            schedule(*call)

        monkeypatch.setattr(loop, "call_soon_threadsafe", record)
        link = stack.enter_context(contextlib.closing(Link(near)))
        link.attach(attached, may_idle=True)
        attached.close()
        far.close()
        with pytest.raises(VolumeFailed, match="connection lost"):
            await asyncio.wait_for(link.broken(), DEADLINE_S)
    assert was_tool_connected == [True]


async def test_relay_ends_when_tool_exits_and_engine_leaves_its_input_unread() -> None:
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        pairs = [socket.socketpair() for _ in range(3)]
        for end in itertools.chain(*pairs):
            end.setblocking(False)
        near, far = (stack.enter_context(contextlib.closing(Link(end))) for end in pairs[0])
        receiver, exited, sender, sending = map(stack.enter_context, (*pairs[1], *pairs[2]))
        exited.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as group:
            _ = group.create_task(near.relay(receiver))
            _ = group.create_task(far.relay(sender))
            for _frame in range(256):
                await loop.sock_sendall(sending, HEADER.pack(1, 1 << 15) + bytes(1 << 15))
            sending.shutdown(socket.SHUT_WR)
