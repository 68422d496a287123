"""Helpers for unit/api/test_api_streams.py, which other tests use too."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import msgspec
from aiohttp import ClientResponse

from cube.model.launch import LogChunk
from tests.fakes.served import Served, served
from tests.support.builders import START_MS, World

Json = Any


class Events:
    """The client side of an event stream."""

    def __init__(self, response: ClientResponse) -> None:
        self._response = response
        self.heartbeats = 0

    async def next(self) -> tuple[str, str, Json]:
        """Return the next event as (id, name, data)."""
        found = await self.next_or_end()
        assert found is not None, "the stream ended"
        return found

    async def next_or_end(self) -> tuple[str, str, Json] | None:
        fields: dict[str, str] = {}
        async with asyncio.timeout(10):
            while True:
                line = (await self._response.content.readline()).decode()
                if not line:
                    return None
                line = line.rstrip("\n")
                if line.startswith(":"):
                    self.heartbeats += line == ": heartbeat"
                elif line:
                    name, _, value = line.partition(": ")
                    fields[name] = value
                elif fields:
                    data = msgspec.json.decode(fields["data"])
                    return fields.get("id", ""), fields["event"], data


@contextlib.asynccontextmanager
async def events(api: Served, query: str = "", last_id: str = "") -> AsyncIterator[Events]:
    headers = {"Last-Event-ID": last_id} if last_id else {}
    async with api.client.get(f"/v1/events{query}", headers=headers) as response:
        assert response.status == 200 and response.content_type == "text/event-stream"
        yield Events(response)


async def past_events(
    api: Served, query: str = "", last_id: str = ""
) -> list[tuple[str, str, Any]]:
    """Return all events from a stream opened with `follow=0`."""
    found = []
    async with asyncio.timeout(10), events(api, f"?follow=0{query}", last_id) as stream:
        while (event := await stream.next_or_end()) is not None:
            found.append(event)
    return found


def set_log_output(api: Served, *texts: str) -> None:
    api.local_tasks.chunks = [
        LogChunk("stderr" if text.startswith("!") else "stdout", text.encode(), START_MS)
        for text in texts
    ]


@contextlib.asynccontextmanager
async def two_nodes() -> AsyncIterator[tuple[Served, Served]]:
    world = World()
    async with served(world, "n1") as first, served(world, "n2") as second:
        yield first, second
