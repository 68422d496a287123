"""Resolve names as the host's other programs do. See cube.sites.lookup_loop.Resolve."""

import asyncio
import socket
import threading
from concurrent.futures import Future

from cube.model.parsing.addresses import canonical_ip
from cube.sites.core.lookups import Answer

_NO_ADDRESS = (socket.EAI_NONAME, socket.EAI_NODATA)


async def resolve(name: str) -> Answer | None:
    """Return the resolver's answer, or None if it gives none.

    The lookup has a daemon thread, so a silent resolver neither occupies a shared pool nor delays
    the agent's exit. The resolver's own timeouts limit the wait.
    """
    done: Future[Answer | None] = Future()
    done.set_running_or_notify_cancel()  # cancelling the caller must not cancel it
    threading.Thread(
        target=lambda: done.set_result(_answer(name)), name="site-lookup", daemon=True
    ).start()
    return await asyncio.wrap_future(done)


def _answer(name: str) -> Answer | None:
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except OSError as error:
        return Answer() if error.errno in _NO_ADDRESS else None
    except ValueError:  # the name cannot be encoded
        return Answer()
    addresses = sorted({canonical_ip(str(address[0])) for *_, address in found})
    canonical = found[0][3].lower().removesuffix(".")
    return Answer(tuple(addresses), "" if canonical == name else canonical)
