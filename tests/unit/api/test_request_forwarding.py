"""Tests for the credentials that nodes send and accept when they forward requests.

In place of the user's token, a forwarded request carries a ticket: a signed, short-lived credential
that is valid only for that request.
"""

import msgspec
import pytest
from aiohttp import WSMsgType

from cube.api.security.auth import FORWARDED
from cube.api.security.tickets import (
    TICKET,
    TICKET_CHARS_MAX,
    TICKET_LIFETIME_MS,
    Ticket,
    write_ticket,
)
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.security.trust import TokenRole
from cube.model.sessions import ExecCaller
from cube.trust.adapters.tickets import Ed25519Tickets
from tests.fakes.served import Served
from tests.support.api.auth import IDS, SECRET, bearer
from tests.support.api.exec import command, receive_all
from tests.support.api.request_forwarding import two_guarded
from tests.support.api.streams import set_log_output
from tests.support.builders import TERM, job_spec
from tests.support.waiting import until
from tests.unit.api.passing import create_token


async def test_forwarded_requests_never_contain_the_token_of_the_user() -> None:
    async with two_guarded() as (first, second, received):
        [task] = first.world.running(job_spec(), "n2")
        set_log_output(second, "x\n")
        second.local_tasks.volumes["old"] = True
        operator = bearer(IDS["operator"])
        requests = [
            ("GET", f"/v1/tasks/{task.id}/logs", None),
            ("GET", f"/v1/tasks/{task.id}/stats", None),
            ("GET", "/v1/nodes/n2/stats", None),
            ("GET", "/v1/nodes/n2/volumes", None),
            ("POST", f"/v1/tasks/{task.id}/signal", {"signal": "HUP"}),
            ("DELETE", "/v1/nodes/n2/volumes/old", None),
        ]
        for method, path, body in requests:
            async with first.client.request(method, path, json=body, headers=operator) as response:
                assert response.status == 200, (path, await response.text())
        async with command(first, task.id, "say", "x", "0", headers=operator) as socket:
            assert len(await receive_all(socket)) == 3
        # Drop duplicates, because the credentials of a long-running request are checked repeatedly.
        received = list({id(headers): headers for headers in received}.values())
        assert len(received) == len(requests) + 1
        assert second.local_tasks.volumes == {}
        for headers in received:
            text = str(headers)
            assert "Authorization" not in headers and SECRET.hex() not in text
        # No forwarding credential is sent for routes that a node may call under its own identity.
        assert [TICKET in headers for headers in received] == [False] * 4 + [True] * 3
        [caller] = second.local_tasks.callers
        assert caller == ExecCaller(f"token:{IDS['operator']}", "operator", "", "127.0.0.1", "n1")


def ticket(first: Served, second: Served, request_path: str, **changes: object) -> dict[str, str]:
    """Return the headers that the first node would send to the second.

    `changes` overrides fields of the ticket, to simulate a forgery.
    """
    claims = Ticket(
        token=IDS["operator"],
        by=first.cluster.id,
        to=second.cluster.id,
        method="POST",
        path=request_path,
        made_at_ms=second.shared.now_ms(),
    )
    secret = changes.pop("secret", SECRET)
    assert isinstance(secret, bytes)
    claims = msgspec.structs.replace(claims, **changes)
    return {
        FORWARDED: first.cluster.id,
        TICKET: write_ticket(Ed25519Tickets(), secret, claims),
        "Content-Type": "application/json",
    }


@pytest.mark.parametrize(
    ("changes", "status", "expected"),
    [
        ({}, 200, ""),
        ({"made_at_ms": -TICKET_LIFETIME_MS}, 200, ""),
        ({"secret": b"x" * 32}, 403, "not signed"),
        # the signature stays valid with another token id, because all test tokens share one secret
        ({"token": IDS["viewer"]}, 403, "deployer"),
        ({"token": "0000000e"}, 401, "was removed"),
        ({"by": NodeId("another")}, 403, "a different request"),
        ({"to": NodeId("another")}, 403, "a different request"),
        ({"method": "DELETE"}, 403, "a different request"),
        ({"path": "/v1/tasks/x/signal"}, 403, "a different request"),
        ({"made_at_ms": -TICKET_LIFETIME_MS - 1_000}, 403, "clocks"),
        ({"made_at_ms": TICKET_LIFETIME_MS + 1_000}, 403, "clocks"),
    ],
)
async def test_credential_for_a_forwarded_request_is_valid_for_only_one_request_sender_and_recipient(
    changes: dict[str, object], status: int, expected: str
) -> None:
    async with two_guarded() as (first, second, _):
        [task] = first.world.running(job_spec(), "n2")
        if isinstance(shift := changes.get("made_at_ms"), int):
            changes = {**changes, "made_at_ms": second.shared.now_ms() + shift}
        path = f"/v1/tasks/{task.id}/signal"
        headers = ticket(first, second, path, **changes)
        async with second.client.post(path, data=b'{"signal":"HUP"}', headers=headers) as response:
            body = await response.text()
            assert (response.status, expected in body) == (status, True), body
        assert len(second.local_tasks.signals) == (status == 200)


@pytest.mark.parametrize(
    "text", ["", ".", "a.b", "a", "e30=.", "e30=.AAAA", "x" * (TICKET_CHARS_MAX + 1), "W1td.e30="]
)
async def test_malformed_credential_on_a_forwarded_request_is_rejected(text: str) -> None:
    async with two_guarded() as (first, second, _):
        headers = {FORWARDED: first.cluster.id, TICKET: text}
        await second.problem("GET", "/v1/nodes", 403, headers=headers)


async def test_forwarded_request_is_rejected_without_a_valid_node_certificate() -> None:
    async with two_guarded() as (first, second, _):
        [task] = first.world.running(job_spec(), "n2")
        path = f"/v1/tasks/{task.id}/signal"
        headers = ticket(first, second, path)
        del headers[FORWARDED]
        await second.problem("POST", path, 401, data=b'{"signal":"HUP"}', headers=headers)
        headers = ticket(first, second, path)
        first.world.do(c.SetNodeStatus(TERM, first.cluster.id, NodeStatus.DOWN))
        first.world.do(c.RemoveNode(first.cluster.id))
        await second.problem("POST", path, 403, data=b'{"signal":"HUP"}', headers=headers)


async def test_forwarded_exec_session_ends_when_the_forwarding_node_is_removed() -> None:
    async with two_guarded() as (first, second, _):
        [task] = first.world.running(job_spec(), "n2")
        async with command(first, task.id, "hang", headers=bearer(IDS["operator"])) as socket:
            assert (await socket.receive()).type is WSMsgType.TEXT
            [(_, _, session)] = second.local_tasks.sessions
            first.world.do(c.SetNodeStatus(TERM, first.cluster.id, NodeStatus.DOWN))
            first.world.do(c.RemoveNode(first.cluster.id))
            assert [message["problem"]["code"] for message in await receive_all(socket)] == [
                "node_removed"
            ]
            await until(lambda: session.is_closed)


async def test_forwarding_node_ends_exec_session_when_the_token_expires_even_if_the_target_node_lags() -> (
    None
):
    async with two_guarded() as (first, second, _):
        [task] = first.world.running(job_spec(), "n2")
        create = create_token(TokenRole.OPERATOR, SECRET, "0000001c")
        first.world.do(msgspec.structs.replace(create, lifetime_ms=60_000))
        for one in (first, second):
            one.clock.wall_ms = first.world.state.now_ms
        async with command(first, task.id, "hang", headers=bearer("0000001c")) as socket:
            assert (await socket.receive()).type is WSMsgType.TEXT
            first.clock.advance(100_000)
            assert [one["problem"]["code"] for one in await receive_all(socket)] == [
                "unauthenticated"
            ]
            [(_, _, session)] = second.local_tasks.sessions
            await until(lambda: session.is_closed)
