"""Helpers for unit/api/tasks/test_job_logs.py, which other tests use too."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec
from aiohttp import ClientResponse

from cube.model.launch import LogChunk
from cube.model.views.tasks import LogLine
from tests.fakes.served import Served
from tests.support.builders import START_MS

PATH = "/v1/jobs/shop/logs"


def chunk(number: int, text: str, stream: str = "stdout") -> LogChunk:
    return LogChunk(stream, text.encode(), START_MS + number)


class LogStream:
    """The client side of a log stream. `beats` counts the empty lines received as heartbeats."""

    def __init__(self, response: ClientResponse) -> None:
        self._response = response
        self.beats = 0

    async def next(self) -> LogLine | None:
        """Return the next log line, or None at the end of the stream."""
        async with asyncio.timeout(10):
            while data := await self._response.content.readline():
                if data != b"\n":
                    return msgspec.json.decode(data, type=LogLine)
                self.beats += 1
        return None

    async def texts(self, count: int) -> list[str]:
        found = [await self.next() for _ in range(count)]
        return [line.text for line in found if line is not None]


@contextlib.asynccontextmanager
async def following(
    api: Served, query: str = "?follow=1", path: str = PATH
) -> AsyncIterator[LogStream]:
    async with api.client.get(path + query) as response:
        assert response.status == 200, await response.text()
        assert response.content_type == "application/x-ndjson"
        yield LogStream(response)


async def fetch_logs(api: Served, query: str = "", path: str = PATH) -> list[LogLine]:
    found = []
    async with following(api, query, path) as stream:
        while (line := await stream.next()) is not None:
            found.append(line)
    return found
