"""Resolve names as the host's other programs do. See cube.sites.lookup_loop.Resolve."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future

from cube.model.parsing.addresses import canonical_ip

_NO_ADDRESS = (socket.EAI_NONAME, socket.EAI_NODATA)


async def resolve(name: str) -> tuple[str, ...] | None:
    """Return the name's sorted addresses, or None if the resolver gives no answer.

    The lookup has a daemon thread, so a silent resolver neither occupies a shared pool nor delays
    the agent's exit. The resolver's own timeouts limit the wait.
    """
    done: Future[tuple[str, ...] | None] = Future()
    done.set_running_or_notify_cancel()  # cancelling the caller must not cancel it
    threading.Thread(
        target=lambda: done.set_result(_addresses(name)), name="site-lookup", daemon=True
    ).start()
    return await asyncio.wrap_future(done)


def _addresses(name: str) -> tuple[str, ...] | None:
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError as error:
        return () if error.errno in _NO_ADDRESS else None
    except ValueError:  # the name cannot be encoded
        return ()
    return tuple(sorted({canonical_ip(str(address[0])) for *_, address in found}))
