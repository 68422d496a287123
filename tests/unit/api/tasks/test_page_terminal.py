"""Tests for exec from a browser, which sends its token as a WebSocket subprotocol.

Browsers cannot set headers on WebSocket requests.
"""

import json
import logging
from base64 import urlsafe_b64encode
from typing import Any

import pytest
from aiohttp import WSServerHandshakeError

from cube.model.security.trust import TokenRole
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.api.exec import receive_all
from tests.support.builders import World, job_spec
from tests.unit.api.passing import create_token, forwarding_access

Json = Any


def subprotocols_for(role: str) -> tuple[str, str]:
    token = bearer(IDS[role])["Authorization"].removeprefix("Bearer ")
    return "cube.exec", "cube.token." + urlsafe_b64encode(token.encode()).decode().rstrip("=")


async def run_exec(
    api: Served, task: str, protocols: tuple[str, ...]
) -> tuple[str | None, list[Json]]:
    """Run a command through exec and return the negotiated subprotocol and received messages."""
    async with api.client.ws_connect(f"/v1/tasks/{task}/exec", protocols=protocols) as socket:
        await socket.send_str(json.dumps({"argv": ["say", "x", "0"]}))
        return socket.protocol, await receive_all(socket)


async def test_token_in_websocket_subprotocol_authenticates_the_caller(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The token must work for local tasks and for tasks on other nodes.

    Other nodes receive a forwarding ticket instead of the token. The token must never be echoed or
    logged.
    """
    caplog.set_level(logging.DEBUG)
    world, access = World(), forwarding_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        [task] = world.running(job_spec(), "n2")
        for api in (first, second):
            chosen, messages = await run_exec(api, task.id, subprotocols_for("operator"))
            assert chosen == "cube.exec"
            assert messages[-1] == {"ended": True, "exit_code": 0}
        actors = {actor for _, actor, _ in second.local_tasks.sessions}
        assert actors == {f"token:{IDS['operator']}"}
        for protocols, status in (
            (subprotocols_for("viewer"), 403),
            (("cube.exec",), 401),
            (("cube.exec", "cube.token.x"), 401),
            (("cube.exec", "cube.token.ü"), 401),
            (subprotocols_for("operator")[1:], 400),
        ):
            with pytest.raises(WSServerHandshakeError) as refused:
                await run_exec(first, task.id, protocols)
            assert refused.value.status == status, protocols
    secret = subprotocols_for("operator")[1]
    assert caplog.records and not any(secret in record.getMessage() for record in caplog.records)


async def test_browser_receives_exec_errors_as_websocket_messages() -> None:
    """Browsers hide the response to a rejected WebSocket handshake from the page."""
    async with served() as api:
        [far] = api.world.running(job_spec("far"), "n2")  # no server listens on n2
        for task, code in (("none", "not_found"), (far.id, "node_unreachable")):
            _, messages = await run_exec(api, task, ("cube.exec",))
            assert [message["problem"]["code"] for message in messages] == [code]
            with pytest.raises(WSServerHandshakeError):
                await run_exec(api, task, ())
