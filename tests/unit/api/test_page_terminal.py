"""The WebSocket of a page, which can set no header: its token comes among the protocols."""

from __future__ import annotations

import json
import logging
from base64 import urlsafe_b64encode
from typing import Any

import pytest
from aiohttp import WSServerHandshakeError

from cube.model.security.trust import TokenRole
from tests.fakes.served import Served, served
from tests.support.builders import World, job_spec
from tests.unit.api.passing import create_token, passed_on_access
from tests.unit.api.test_api_auth import IDS, bearer
from tests.unit.api.test_api_exec import heard

Json = Any


def offers(who: str) -> tuple[str, str]:
    token = bearer(IDS[who])["Authorization"].removeprefix("Bearer ")
    return "cube.exec", "cube.token." + urlsafe_b64encode(token.encode()).decode().rstrip("=")


async def say(api: Served, task: str, protocols: tuple[str, ...]) -> tuple[str | None, list[Json]]:
    """The protocol that was chosen, and what came of a command."""
    async with api.client.ws_connect(f"/v1/tasks/{task}/exec", protocols=protocols) as socket:
        await socket.send_str(json.dumps({"argv": ["say", "x", "0"]}))
        return socket.protocol, await heard(socket)


async def test_a_token_among_the_protocols_is_the_callers(caplog: pytest.LogCaptureFixture) -> None:
    """On this node and, by a ticket, on the task's; neither answered with it nor written down."""
    caplog.set_level(logging.DEBUG)
    world, access = World(), passed_on_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        [task] = world.running(job_spec(), "n2")
        for api in (first, second):
            chosen, told = await say(api, task.id, offers("operator"))
            assert chosen == "cube.exec"
            assert told[-1] == {"ended": True, "exit_code": 0}
        actors = {actor for _, actor, _ in second.local_tasks.sessions}
        assert actors == {f"token:{IDS['operator']}"}
        for protocols, status in (
            (offers("viewer"), 403),
            (("cube.exec",), 401),
            (("cube.exec", "cube.token.x"), 401),
            (("cube.exec", "cube.token.ü"), 401),
            (offers("operator")[1:], 400),
        ):
            with pytest.raises(WSServerHandshakeError) as refused:
                await say(first, task.id, protocols)
            assert refused.value.status == status, protocols
    secret = offers("operator")[1]
    assert caplog.records and not any(secret in record.getMessage() for record in caplog.records)


async def test_a_page_is_told_why_there_is_no_terminal() -> None:
    """Browsers show a page nothing of a WebSocket that was refused."""
    async with served() as api:
        [far] = api.world.running(job_spec("far"), "n2")  # where nobody listens
        for task, code in (("none", "not_found"), (far.id, "node_unreachable")):
            _, told = await say(api, task, ("cube.exec",))
            assert [one["problem"]["code"] for one in told] == [code]
            with pytest.raises(WSServerHandshakeError):
                await say(api, task, ())
