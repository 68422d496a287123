"""Tests for local, forwarded and rejected exec sessions over a WebSocket."""

import asyncio
import json

import msgspec
import pytest
from aiohttp import WSMsgType, WSServerHandshakeError

from cube.api.errors import decode_problem_header
from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.security.trust import TokenRole
from tests.fakes.served import SETTINGS, served
from tests.fakes.sessions import PIECE_BYTES, WAITING_MAX
from tests.support.api.auth import IDS, bearer
from tests.support.api.exec import command, receive_all
from tests.support.api.streams import two_nodes
from tests.support.builders import TERM, World, job_spec
from tests.support.waiting import until
from tests.unit.api.passing import create_token, forwarding_access


async def test_exec_returns_output_and_exit_code_through_any_node() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        for api in (first, second):
            async with command(api, task.id[:6], "say", "hello", "3") as socket:
                assert await receive_all(socket) == [
                    {"started": True}, b"\x01hello\n", {"ended": True, "exit_code": 3},
                ]  # fmt: skip
        async with command(first, "shop.web.0", "/no/such/command") as socket:
            received = await receive_all(socket)
            assert received[1][:1] == b"\x02" and received[2]["exit_code"] == 127
        assert first.local_tasks.sessions == []
        assert all(session.is_closed for _, _, session in second.local_tasks.sessions)
        assert {actor for _, actor, _ in second.local_tasks.sessions} == {"anonymous"}


async def test_exec_forwards_input_and_eof_and_terminal_size_to_the_command() -> None:
    async with two_nodes() as (first, _):
        [task] = first.world.running(job_spec(), "n2")
        async with command(first, task.id, "copy") as socket:
            await socket.send_bytes(b"one")
            await socket.send_bytes(b"two")
            await socket.send_str('{"end_input":true}')
            received = await receive_all(socket)
            assert b"".join(m[1:] for m in received if isinstance(m, bytes)) == b"onetwo"
            assert received[-1] == {"ended": True, "exit_code": 0}
        async with command(first, task.id, "size", tty=True, rows=10, columns=20) as socket:
            assert (await socket.receive()).type is WSMsgType.TEXT
            assert (await socket.receive()).data == b"\x0110 20\n"
            await socket.send_str('{"resize":[30,40]}')
            assert (await socket.receive()).data == b"\x0130 40\n"


async def test_exec_command_blocks_when_the_client_does_not_read_its_output() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        everything = 512 << 20
        async with command(first, task.id, "pour", str(everything)) as socket:
            await until(lambda: bool(second.local_tasks.sessions))
            session = second.local_tasks.sessions[0][2]
            held = WAITING_MAX * PIECE_BYTES
            await until(lambda: session.written_bytes > held)
            written = -1
            while written != session.written_bytes:  # wait until the command stops writing
                written = session.written_bytes
                await asyncio.sleep(0.3)
            # Buffered output is limited to what fits in the socket buffers of the three
            # connections.
            assert written < 64 << 20
            assert (await socket.receive()).type is WSMsgType.TEXT
            assert (await socket.receive()).data[:2] == b"\x01x"
        await until(lambda: session.is_closed)


async def test_client_disconnect_closes_the_exec_session() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        for argv in (("hang",), ("copy",), ("pour", str(1 << 30))):
            async with command(first, task.id, *argv) as socket:
                await socket.receive()
            session = second.local_tasks.sessions[-1][2]
            await until(lambda s=session: s.is_closed)  # type: ignore[misc]
        await until(lambda: not first.shared.long_requests and not second.shared.long_requests)


async def test_exec_session_ends_with_a_reason_when_its_task_exits() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        async with command(api, task.id, "hang") as socket:
            await socket.receive()
            api.world.report(task, TaskState.FAILED)
            api.local_tasks.task_over.set()
            [last] = await receive_all(socket)
        assert last["exit_code"] == 137 and "has finished" in last["reason"]


async def test_exec_session_closes_when_the_node_running_the_task_goes_down() -> None:
    async with two_nodes() as (first, _):
        [task] = first.world.running(job_spec(), "n2")
        async with command(first, task.id, "hang") as socket:
            await socket.receive()
            node_id = first.world.state.node_names["n2"]
            first.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN))
            # no exit code is sent, and the client must not invent one
            assert await receive_all(socket) == []


INVALID_REQUESTS = [
    ("{", "invalid"),
    ('{"argv":[]}', "invalid"),
    ('{"argv":["a\\u0000b"]}', "invalid"),
    ('{"argv":["a"],"rows":0}', "invalid"),
    ('{"argv":["a"],"colums":3}', "invalid"),
    (json.dumps({"argv": ["x" * 140_000]}), "invalid"),
    (b"bytes", "bad_body"),
]


@pytest.mark.parametrize(("order", "code"), INVALID_REQUESTS)
async def test_invalid_exec_request_is_rejected(order: str | bytes, code: str) -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        async with api.client.ws_connect(f"/v1/tasks/{task.id}/exec") as socket:
            await (socket.send_str(order) if isinstance(order, str) else socket.send_bytes(order))
            [received] = await receive_all(socket)
            assert received["problem"]["code"] == code
            assert ("colums" in str(received["problem"])) == ("colums" in str(order))
        assert api.local_tasks.sessions == []


async def test_exec_times_out_when_the_client_sends_no_request() -> None:
    settings = msgspec.structs.replace(SETTINGS, body_timeout_ms=50)
    async with served(settings=settings) as api:
        [task] = api.world.running(job_spec())
        async with api.client.ws_connect(f"/v1/tasks/{task.id}/exec") as socket:
            [received] = await receive_all(socket)
        assert received["problem"]["code"] == "body_timeout"


async def test_invalid_control_message_closes_the_exec_session() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        async with command(api, task.id, "hang") as socket:
            await socket.send_str('{"resize":"big"}')
            received = await receive_all(socket)
            assert received[-1]["problem"]["code"] == "invalid"
        assert api.local_tasks.sessions[0][2].is_closed


async def test_exec_on_a_missing_or_stopped_task_fails_before_the_websocket_upgrade() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        path = f"/v1/tasks/{task.id}/exec"
        problem = await api.problem("GET", path, 400)
        assert "WebSocket" in str(problem["detail"])
        api.world.submit(job_spec("other"))
        api.world.report(task, TaskState.FAILED, released=True)
        for name, status in (("none", 404), ("other.web.0", 409), (task.id, 409)):
            headers = {"Upgrade": "websocket"}
            await api.problem("GET", f"/v1/tasks/{name}/exec", status, headers=headers)


async def test_exec_rejected_by_the_driver_reports_the_reason_given_by_the_driver() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        for code, shown in (
            ("not_running", "refused"),
            ("too_many_sessions", "too_many_streams"),
        ):
            second.local_tasks.failure = DriverFailed(code, "no", transient=False)
            async with command(first, task.id, "hang") as socket:
                [received] = await receive_all(socket)
            assert (received["problem"]["code"], received["problem"]["detail"]) == (shown, "no")


async def test_exec_on_an_unreachable_node_fails_before_the_websocket_upgrade_and_names_the_node() -> (
    None
):
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")
        headers = {"Upgrade": "websocket"}
        problem = await api.problem("GET", f"/v1/tasks/{task.id}/exec", 503, headers=headers)
        assert problem["code"] == "node_unreachable" and "node n2" in str(problem["detail"])


async def test_forwarded_exec_returns_the_rejection_from_the_remote_node() -> None:
    """Reporting the node as unreachable would mislead the user into looking for a network fault."""
    world = World()
    crowded = msgspec.structs.replace(SETTINGS, streams_max=0)
    async with served(world, "n1") as first, served(world, "n2", settings=crowded) as second:
        [task] = world.running(job_spec(), "n2")
        path, headers = f"/v1/tasks/{task.id}/exec", {"Upgrade": "websocket"}
        found = await first.problem("GET", path, 429, headers=headers)
        assert (found["code"], "0 open exec sessions" in str(found["detail"])) == (
            "too_many_streams",
            True,
        )
        second.cluster.not_joined = "it is catching up: ä\n"
        found = await first.problem("GET", path, 503, headers=headers)
        assert (found["code"], found["detail"]) == ("not_joined", "it is catching up: ä\n")


@pytest.mark.parametrize("text", ["", "%", "%FF", "{}", '{"code":"none","detail":""}', "[" * 9_000])
def test_malformed_header_with_error_details_is_decoded_as_none(text: str) -> None:
    assert decode_problem_header(text) is None


async def test_exec_requires_operator_role_and_forwards_caller_identity_to_remote_node() -> None:
    world = World()
    access = forwarding_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        [task] = world.running(job_spec(), "n2")
        for role_name in ("viewer", "deployer"):
            with pytest.raises(WSServerHandshakeError) as refused:
                async with command(first, task.id, "hang", headers=bearer(IDS[role_name])):
                    pass
            assert refused.value.status == 403
        operator = bearer(IDS["operator"])
        async with command(first, task.id, "say", "x", "0", headers=operator) as socket:
            assert len(await receive_all(socket)) == 3
        assert [actor for _, actor, _ in second.local_tasks.sessions] == [
            f"token:{IDS['operator']}"
        ]
        async with command(first, task.id, "hang", headers=operator) as socket:
            assert (await socket.receive()).type is WSMsgType.TEXT
            world.do(c.RemoveToken(IDS["operator"]))
            received = await receive_all(socket)
            assert [message["problem"]["code"] for message in received] == ["unauthenticated"]
        assert all(session.is_closed for _, _, session in second.local_tasks.sessions)
