"""Tests that long-running responses end when the caller's token is no longer valid.

These include log streams, event streams, snapshot downloads and blocking queries.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cube.api.handlers.cluster import raft_snapshot
from cube.model import commands as c
from cube.model.launch import LogChunk
from cube.model.security.trust import TokenRole
from tests.fakes.served import SETTINGS, Served, served
from tests.support.api.auth import IDS, SECRET, bearer
from tests.support.api.token_revocation_ends_streams import TIMEOUT_S, guarded, rest_of
from tests.support.builders import START_MS, job_spec
from tests.support.waiting import until
from tests.unit.api.passing import create_token

End = Callable[[Served], None]


def remove(api: Served) -> None:
    api.world.do(c.RemoveToken(IDS["operator"]))


def expire(api: Served) -> None:
    api.clock.advance(10_000_000)


def demote(api: Served) -> None:
    """Replace the operator token with a viewer token that has the same id.

    A real token's role never changes, but changing the role here exercises the role check.
    """
    remove(api)
    api.world.do(create_token(TokenRole.VIEWER, SECRET, IDS["operator"]))


@pytest.mark.parametrize("end", [remove, expire])
@pytest.mark.parametrize("is_talking", [False, True], ids=["quiet", "talking"])
@pytest.mark.parametrize("where", ["n1", "n2"])
async def test_log_stream_is_aborted_when_token_is_removed_or_expires(
    end: End, is_talking: bool, where: str
) -> None:
    async with guarded() as first, guarded("n2", first.world) as second:
        [task] = first.world.running(job_spec(), where)
        task_node = first if where == "n1" else second
        path = f"/v1/tasks/{task.id}/logs?follow=1"
        async with first.client.get(path, headers=bearer(IDS["operator"])) as response:
            assert response.status == 200
            await until(lambda: task_node.local_tasks.followers == 1)
            talking = asyncio.create_task(_emit_output(task_node)) if is_talking else None
            end(first)
            _, is_whole = await rest_of(response)
            assert not is_whole  # a truncated log must not look complete
            if talking is not None:
                talking.cancel()
        await until(lambda: task_node.local_tasks.followers == 0)


async def _emit_output(api: Served) -> None:
    while True:
        api.local_tasks.emit(LogChunk("stdout", b"x\n", START_MS))
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("end", [remove, expire])
async def test_event_stream_ends_when_token_is_removed_or_expires(end: End) -> None:
    async with guarded() as api:
        async with api.client.get("/v1/events", headers=bearer(IDS["operator"])) as response:
            assert (await response.content.readline()) == b": events\n"
            end(api)
            api.world.submit(job_spec("secret-job"))
            body, _ = await rest_of(response)
            assert b"secret-job" not in body
        async with api.client.get("/v1/events", headers=bearer(IDS["operator"])) as response:
            assert response.status == 401


@pytest.mark.parametrize("end", [remove, demote])
async def test_snapshot_download_is_aborted_when_token_is_removed_or_demoted(
    end: End, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow client must not receive the rest of the snapshot after losing access."""
    whole = raft_snapshot.encoded

    def encoded(*given: Any, **named: Any) -> Any:
        header, pieces = whole(*given, **named)
        # more data than the socket buffers can hold
        return header, pieces + [bytes(raft_snapshot.PIECE_BYTES)] * 1_000

    monkeypatch.setattr(raft_snapshot, "encoded", encoded)
    async with guarded() as api:
        headers = bearer(IDS["operator"])
        async with api.client.post("/v1/raft/snapshot", headers=headers) as response:
            assert response.status == 200
            end(api)
            body, is_whole = await rest_of(response)
            assert not is_whole and len(body) < 1_000 * raft_snapshot.PIECE_BYTES
        await until(lambda: api.shared.saves == 0)


async def test_blocking_query_returns_401_when_token_is_removed() -> None:
    async with guarded() as api:
        path = f"/v1/jobs?index={api.world.state.index + 1}&wait=60s"

        async def ask() -> int:
            async with api.client.get(path, headers=bearer(IDS["operator"])) as response:
                return response.status

        query = asyncio.create_task(ask())
        await until(lambda: bool(api.shared.long_requests))
        remove(api)
        api.world.submit(job_spec("secret-job"))
        async with asyncio.timeout(TIMEOUT_S):
            assert await query == 401


async def test_event_stream_stays_open_when_authentication_is_disabled() -> None:
    settings = msgspec.structs.replace(SETTINGS, stream_poll_ms=1)
    async with served(settings=settings) as api, api.client.get("/v1/events") as response:
        api.clock.advance(10_000_000_000)
        api.world.submit(job_spec("shop"))
        while b"shop" not in await response.content.readline():
            pass
