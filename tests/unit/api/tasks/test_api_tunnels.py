"""Tests for port forwarding, from the real client through two nodes' APIs to a real socket."""

import asyncio
import contextlib
import os
import socket
import struct
import threading
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

import msgspec
import pytest
from aiohttp import WSServerHandshakeError

from cube.api.limits.shares import Lane
from cube.api.security.tunnel_audit import PERIOD_MS
from cube.client import port_forward
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.client.port_forward import PortForwarder
from cube.model import commands as c
from cube.model.job import Protocol
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.audit import AuditNote
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.task import TaskPort
from cube.model.tunnels import listening_port, preferred_task
from tests.fakes.served import Served, token_issuer
from tests.support.api.auth import SECRET, bearer
from tests.support.api.streams import two_nodes
from tests.support.api.token_revocation_ends_streams import guarded
from tests.support.builders import World, job_spec
from tests.support.waiting import until

TIMEOUT_S = 20


class Rig(NamedTuple):
    """Two nodes, and a function that returns both ends of a new connection through them."""

    first: Served
    second: Served
    connect: Callable[[], tuple[socket.socket, socket.socket]]
    errors: list[Exception]


@contextlib.asynccontextmanager
async def forwarded() -> AsyncIterator[Rig]:
    async with two_nodes() as (first, second):
        first.world.running(job_spec(), "n2")
        errors: list[Exception] = []
        forwarder = PortForwarder(
            lambda: Client([first.address]), "shop.web", lambda _: None, errors.append
        )
        with contextlib.ExitStack() as stack:
            task = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            front = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            task.settimeout(TIMEOUT_S)

            def connect() -> tuple[socket.socket, socket.socket]:
                near = stack.enter_context(socket.create_connection(front.getsockname(), TIMEOUT_S))
                forwarder._slots.acquire()
                forwarder._accept(front, str(task.getsockname()[1]))
                far = stack.enter_context(task.accept()[0])
                far.settimeout(TIMEOUT_S)
                far.sendall(b">")  # some servers speak first
                assert near.recv(1) == b">"
                return near, far

            yield Rig(first, second, connect, errors)
        await until(lambda: not any(n.shared.shares.taken(Lane.TUNNELS) for n in (first, second)))


def read_all(end: socket.socket) -> bytes:
    return b"".join(iter(lambda: end.recv(1 << 16), b""))


def send_all(end: socket.socket, data: bytes) -> threading.Thread:
    """Send the data and then the end of the stream, on a thread."""

    def send() -> None:
        end.sendall(data)
        end.shutdown(socket.SHUT_WR)

    thread = threading.Thread(target=send)
    thread.start()
    return thread


@pytest.mark.parametrize("step", [1, -1], ids=["client first", "task first"])
async def test_either_side_can_finish_sending_and_still_receive(step: int) -> None:
    def talk(rig: Rig) -> None:
        ends = rig.connect()[::step]
        for sender, receiver in (ends, ends[::-1]):
            data = os.urandom(3_000_000)
            thread = send_all(sender, data)
            assert read_all(receiver) == data
            thread.join()

    async with forwarded() as rig:
        await asyncio.to_thread(talk, rig)
    assert rig.errors == []


@pytest.mark.parametrize("step", [1, -1], ids=["upload", "download"])
async def test_side_that_does_not_read_blocks_only_that_direction(step: int) -> None:
    def talk(rig: Rig) -> None:
        sender, receiver = rig.connect()[::step]
        sender.settimeout(0.5)
        sent = 0
        with contextlib.suppress(TimeoutError):
            while True:
                sent += sender.send(bytes(1 << 20))
                assert sent < 128 << 20  # far more than the kernel buffers for eight sockets
        sender.settimeout(TIMEOUT_S)
        receiver.sendall(b"!")
        assert sender.recv(1) == b"!"
        sender.shutdown(socket.SHUT_WR)
        assert len(read_all(receiver)) == sent

    async with forwarded() as rig:
        await asyncio.to_thread(talk, rig)


@pytest.mark.parametrize("cause", ["task", "agent"])
async def test_broken_connection_is_reset_so_that_it_does_not_look_complete(cause: str) -> None:
    async with forwarded() as rig:
        near, far = await asyncio.to_thread(rig.connect)
        far.sendall(b"half")
        assert await asyncio.to_thread(near.recv, 4) == b"half"
        if cause == "task":
            far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            far.close()
        else:
            for request in rig.second.shared.long_requests:
                request.cancel()
        with pytest.raises(ConnectionResetError):
            await asyncio.to_thread(near.recv, 1)
        assert len(rig.errors) == 1


async def test_connection_waits_for_a_replacement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_forward, "RETRY_S", 0.01)
    async with forwarded() as rig:
        world = rig.first.world
        [old] = world.state.tasks.values()
        world.report(old, TaskState.FAILED, released=True)
        connecting = asyncio.create_task(asyncio.to_thread(rig.connect))
        await until(lambda: bool(rig.errors))
        assert str(rig.errors[0]) == "shop/web has no running task"
        [new] = world.assign("shop", "web", [0], "n1")
        world.report(new, TaskState.RUNNING)
        await connecting


async def test_equal_connections_are_audited_once_in_each_period() -> None:
    async with forwarded() as rig:
        notes: list[AuditNote] = []
        rig.second.shared.note = lambda note: not notes.append(note)  # type: ignore[func-returns-value]
        for count, pause_ms in ((1, 0), (1, PERIOD_MS - 1), (2, 1)):
            rig.second.clock.advance(pause_ms)
            _, far = await asyncio.to_thread(rig.connect)
            assert len(notes) == count
            assert notes[0].target == f"shop.web.0:{far.getsockname()[1]}"


@pytest.mark.parametrize(
    ("target", "port", "status"),
    [
        ("shop.db", "80", 404),
        ("bank.web", "80", 404),
        ("shop.web", "0", 404),
        ("shop.web", "65536", 404),
        ("shop.web", "sql", 404),
        ("idle.web", "80", 409),
        ("idle.web.0", "80", 409),
    ],
)
async def test_bad_target_is_rejected_before_any_connection(
    target: str, port: str, status: int
) -> None:
    async with two_nodes() as (first, _):
        first.world.running(job_spec(), "n2")
        first.world.submit(job_spec("idle"))
        with Client([first.address]) as client, pytest.raises(ApiProblem) as raised:
            await asyncio.to_thread(client.tunnel, target, port, is_dry_run=True)
        assert raised.value.status == status


@pytest.mark.parametrize("where", ["n1", "n2"])
@pytest.mark.parametrize(
    ("change", "code"),
    [
        (c.RemoveToken("000000aa"), "unauthenticated"),
        (ChangeApp("shop", AppAction.RELEASE, ("job=shop",)), "forbidden"),
    ],
)
async def test_app_token_reaches_only_its_jobs_and_only_while_it_has_access(
    change: c.Body, code: str, where: str
) -> None:
    async with guarded() as api, guarded("n2", api.world):
        key, role = token_issuer(api.world).token_key(SECRET), TokenRole.DEPLOYER
        api.world.do(c.CreateToken("000000aa", secret_hash(SECRET), role, key=key, app="shop"))
        api.world.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
        api.world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        for job in ("shop", "bank"):
            api.world.running(job_spec(job), where)
        with socket.create_server(("127.0.0.1", 0)) as task:
            path, headers = f"/v1/tasks/{{}}/ports/{task.getsockname()[1]}", bearer("000000aa")
            for other in ("bank.web", "bank.web.0"):
                with pytest.raises(WSServerHandshakeError, match="404"):
                    await api.client.ws_connect(path.format(other), headers=headers)
            async with api.client.ws_connect(path.format("shop.web"), headers=headers) as tunnel:
                api.world.do(change)
                async with asyncio.timeout(TIMEOUT_S):  # each of the two nodes may report it
                    assert {last.json()["problem"]["code"] async for last in tunnel} == {code}
            with task.accept()[0] as far:
                far.settimeout(TIMEOUT_S)
                assert await asyncio.to_thread(far.recv, 1) == b""


def test_healthy_task_in_the_lowest_slot_is_preferred_and_a_stopping_one_is_never_chosen() -> None:
    [task] = World().running(job_spec())
    replace = msgspec.structs.replace
    stopping, sick = replace(task, desired=Desired.STOP), replace(task, health=Health.UNHEALTHY)
    second, third = replace(task, slot=1), replace(task, slot=2)
    assert preferred_task([stopping, sick, third, second]) is second
    assert preferred_task([stopping, sick]) is sick
    assert preferred_task([stopping, replace(task, state=TaskState.SCHEDULED)]) is None


@pytest.mark.parametrize(
    ("driver", "expected"),
    [("docker", [5432, 5432, 53, None]), ("process", [20001, 20001, 53, None])],
)
def test_declared_port_of_a_process_means_its_host_port(
    driver: str, expected: list[int | None]
) -> None:
    [task] = World().running(job_spec())
    ports = (TaskPort("sql", 20001, 5432, Protocol.TCP), TaskPort("dns", 20002, 53, Protocol.UDP))
    task = msgspec.structs.replace(task, driver=driver, ports=ports)
    assert [listening_port(task, text) for text in ("sql", "5432", "53", "dns")] == expected
