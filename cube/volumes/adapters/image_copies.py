"""Copy an image that no registry has from another node, with save and load.

A copy that is made by name gets a second tag, which marks it as Cube's. Only such an image is replaced
when the primary's changes, because any other image of that name may be there for a reason.
"""

import contextlib
import hashlib
import json
from collections.abc import AsyncGenerator
from functools import partial
from http import HTTPStatus

import aiohttp

from cube.cluster.adapters.http_peers import HttpPeers
from cube.drivers.docker import image_store
from cube.drivers.docker.archives import STALL_S, load, not_copied
from cube.drivers.docker.arrivals import Arrivals
from cube.drivers.docker.engine.connection import STREAM_ERRORS
from cube.drivers.docker.engine.engine import CONNECT_S, Engine, describe
from cube.model.errors import DriverFailed
from cube.volumes.standby_images import IMAGE_DIFFERS

MARKS = "cube.invalid/standby-copy"  # a reserved domain (RFC 2606), so no pull can create it
_TIMEOUT = aiohttp.ClientTimeout(total=None, connect=CONNECT_S, sock_read=STALL_S)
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
        get = partial(self._open().get, url, timeout=_TIMEOUT, allow_redirects=False)

        async def differs() -> bool:
            async with get(params={"have": have, "compare": "1"}) as response:
                if response.status not in (HTTPStatus.NOT_MODIFIED, HTTPStatus.NO_CONTENT):
                    raise not_copied(f"{address} returned HTTP status {response.status}")
                return response.status == HTTPStatus.NO_CONTENT

        async def download() -> None:
            async with get(params={"have": "", "compare": "0"}) as response:
                if response.status != HTTPStatus.OK:
                    raise not_copied(f"{address} returned HTTP status {response.status}")
                await load(engine, response.content.iter_any())

        try:
            async with contextlib.aclosing(self):
                if old is not None and not await differs():
                    return
                if is_foreign:
                    message = f"{image} refers to a different image; run docker rmi {image} there"
                    raise DriverFailed(IMAGE_DIFFERS, message, transient=True)
                await arrivals.fetch(image, download)
        except (aiohttp.ClientError, *STREAM_ERRORS) as error:
            raise not_copied(describe(error)) from None
        await engine.call(lambda client: client.tag(image, MARKS, mark))
        if old is not None:
            with contextlib.suppress(DriverFailed):  # it is in use, or has another name
                await engine.call(partial(image_store.remove_image, image_id=old["Id"], names=()))

    async def archive(self, address: str, digest: str, app: str) -> AsyncGenerator[bytes]:
        """Yield a node's archive of the image with this digest. See OwnRegistry.archives."""
        url = f"{self._scheme}://{address}/v1/internal/images/{digest}"
        get = partial(self._open().get, url, timeout=_TIMEOUT, allow_redirects=False)
        try:
            async with contextlib.aclosing(self), get(params={"app": app}) as response:
                if response.status == HTTPStatus.NOT_FOUND:
                    raise DriverFailed("image_missing", f"{address} lacks it", transient=False)
                if response.status != HTTPStatus.OK:
                    raise not_copied(f"{address} returned HTTP status {response.status}")
                async for chunk in response.content.iter_any():
                    yield chunk
        except (aiohttp.ClientError, *STREAM_ERRORS) as error:
            raise not_copied(describe(error)) from None

    async def aclose(self) -> None:
        await self.close()
