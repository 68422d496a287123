"""Wait for a socket that has no asyncio transport."""

import asyncio
import socket


async def until_ready(connection: socket.socket, *, to_write: bool = False) -> None:
    """Wait until the socket is readable, or writable if `to_write` is True."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    number = connection.fileno()
    (loop.add_writer if to_write else loop.add_reader)(number, ready.set)
    try:
        await ready.wait()
    finally:
        (loop.remove_writer if to_write else loop.remove_reader)(number)
