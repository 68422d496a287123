"""Move images between engines as archives, with save and load."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from urllib.parse import quote

from cube.drivers.docker.engine.connection import STREAM_ERRORS, connect, open_stream
from cube.drivers.docker.engine.engine import Engine, describe
from cube.drivers.docker.engine.failures import error_in_progress
from cube.model.errors import DriverFailed

STALL_S = 600.0  # the engine writes out a whole image before it sends or unpacks anything
_LOADED_ID = re.compile(rb"Loaded image ID: (sha256:[0-9a-f]{64})")


def not_copied(cause: str) -> DriverFailed:
    return DriverFailed("image_not_copied", f"cannot copy the image: {cause}", transient=True)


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
        raise not_copied(describe(error)) from None


async def load(engine: Engine, chunks: AsyncIterator[bytes]) -> str:
    """Load an archive, and return the id of its image if that has no name, or else "".

    Raise DriverFailed on failure.
    """
    version = (await engine.connected_client()).api_version
    headers = {"Content-Type": "application/x-tar", "Transfer-Encoding": "chunked"}
    image_id = ""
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
            if error := error_in_progress(line):
                raise not_copied(error[0])
            if b"Error unpacking image" in line:  # Engine 29 reports this as progress
                raise not_copied(json.loads(line)["stream"].strip())
            if loaded := _LOADED_ID.search(line):
                image_id = loaded[1].decode()
    except STREAM_ERRORS as error:
        raise not_copied(describe(error)) from None
    finally:
        await connection.close()
    return image_id
