"""Copy an image that no registry has from a volume's primary to its standby, with save and load.

A copy gets a second tag, which marks it as Cube's. Only such an image is replaced when the primary's
changes, because any other image of that name may be there for a reason.
"""

import asyncio
import contextlib
import hashlib
import json
from collections.abc import AsyncIterator
from functools import partial
from http import HTTPStatus
from urllib.parse import quote

import aiohttp

from cube.cluster.adapters.http_peers import HttpPeers
from cube.drivers.docker import image_store
from cube.drivers.docker.arrivals import Arrivals
from cube.drivers.docker.engine.connection import STREAM_ERRORS, connect, open_stream
from cube.drivers.docker.engine.engine import CONNECT_S, Engine, describe
from cube.drivers.docker.engine.failures import error_of
from cube.model.errors import DriverFailed
from cube.volumes.standby_images import IMAGE_DIFFERS

STALL_S = 600.0  # the engine writes out a whole image before it sends or unpacks anything
MARKS = "cube.invalid/standby-copy"  # a reserved domain (RFC 2606), so no pull can create it
# The settings that decide how an image runs. Engines differ in which others they report.
_SETTINGS = (
    "Cmd",
    "Entrypoint",
    "Env",
    "Healthcheck",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
)


def _failed(cause: str) -> DriverFailed:
    return DriverFailed("image_not_copied", f"cannot copy the image: {cause}", transient=True)


def _mark_of(image: str) -> str:
    return hashlib.sha256(image.encode()).hexdigest()


async def fingerprint(engine: Engine, image: str) -> str:
    """Return a text that identifies what the image runs on any engine, or "" if it is not here."""
    found = await engine.call(partial(image_store.inspect, reference=image))
    if found is None:
        return ""
    # An image's id depends on the engine's kind of image store.
    config = found.get("Config") or {}
    layers = (found.get("RootFS") or {}).get("Layers")
    parts = [layers, *(config.get(key) or None for key in _SETTINGS)]
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()


async def save(engine: Engine, image: str) -> AsyncIterator[bytes]:
    """Yield an archive of the image. Raise DriverFailed on failure."""
    try:
        path = f"/images/{quote(image)}/get"
        async with open_stream(engine, "GET", path, idle_timeout_s=STALL_S) as connection:
            if not connection.is_ok:
                raise await connection.problem()
            async for chunk in connection.body():
                yield chunk
    except STREAM_ERRORS as error:
        raise _failed(describe(error)) from None


async def _load(engine: Engine, chunks: AsyncIterator[bytes]) -> None:
    version = (await engine.connected_client()).api_version
    headers = {"Content-Type": "application/x-tar", "Transfer-Encoding": "chunked"}
    connection = await connect(engine)
    try:
        connection.idle_timeout_s = STALL_S
        await connection.begin("POST", f"/v{version}/images/load?quiet=1", headers)
        async for chunk in chunks:
            async with asyncio.timeout(STALL_S):
                await connection.send(chunk)
        await connection.send(b"")
        await connection.read_head()
        if not connection.is_ok:
            raise await connection.problem()
        async for line in connection.lines():
            if b'"error"' in line:
                raise _failed(error_of(line))
    finally:
        await connection.close()


class ImageCopier(HttpPeers):
    """A client for one copy, which closes itself afterwards."""

    async def copy(
        self, engine: Engine, arrivals: Arrivals, address: str, task_id: str, image: str
    ) -> None:
        """Copy the image of a task from its node at `address`, unless this engine has it.

        `image` is a canonical name with a tag. Raise DriverFailed on failure, with the code
        IMAGE_DIFFERS if a user's image of that name is in the way.
        """
        await arrivals.review()
        mark = _mark_of(image)
        have = await fingerprint(engine, image)
        old = await engine.call(partial(image_store.inspect, reference=image))
        marked = await engine.call(partial(image_store.inspect, reference=f"{MARKS}:{mark}"))
        is_foreign = old is not None and (marked is None or marked["Id"] != old["Id"])
        url = f"{self._scheme}://{address}/v1/internal/tasks/{task_id}/image"
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_S, sock_read=STALL_S)
        get = partial(self._open().get, url, timeout=timeout, allow_redirects=False)

        async def differs() -> bool:
            async with get(params={"have": have, "compare": "1"}) as response:
                if response.status not in (HTTPStatus.NOT_MODIFIED, HTTPStatus.NO_CONTENT):
                    raise _failed(f"{address} returned HTTP status {response.status}")
                return response.status == HTTPStatus.NO_CONTENT

        async def download() -> None:
            async with get(params={"have": "", "compare": "0"}) as response:
                if response.status != HTTPStatus.OK:
                    raise _failed(f"{address} returned HTTP status {response.status}")
                await _load(engine, response.content.iter_any())

        try:
            async with contextlib.aclosing(self):
                if old is not None and not await differs():
                    return
                if is_foreign:
                    raise DriverFailed(
                        IMAGE_DIFFERS, f"{image} refers to a different image", transient=True
                    )
                await arrivals.fetch(image, download)
        except (aiohttp.ClientError, *STREAM_ERRORS) as error:
            raise _failed(describe(error)) from None
        await engine.call(lambda client: client.tag(image, MARKS, mark))
        if old is not None:
            with contextlib.suppress(DriverFailed):  # it is in use, or has another name
                await engine.call(partial(image_store.remove_image, image_id=old["Id"], names=()))

    async def aclose(self) -> None:
        await self.close()
