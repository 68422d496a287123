"""Send messages through a short-lived process, so that the agent never imports Apprise."""

import asyncio
import os
import ssl
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable

import aiohttp
import msgspec

from cube.model.notifications import SendError, SendFailure, secret_name
from cube.ports.notify import Message
from cube.tls import client_context

MODULE = "cube.notify.adapters.sending"
TIMEOUT_S = 20.0  # includes the wait for a free slot; shorter than a client's timeout
PROCESSES_MAX = 3  # each takes about 55 MB


class ProcessSender:
    """The real Sender. `read_secret` returns a secret's value, or None if it cannot be read."""

    def __init__(
        self, read_secret: Callable[[str], bytes | None], timeout_s: float = TIMEOUT_S
    ) -> None:
        self._read_secret = read_secret
        self._timeout_s = timeout_s
        self._slots = asyncio.Semaphore(PROCESSES_MAX)
        self._tls: ssl.SSLContext | None = None

    async def check(self, url: str) -> SendFailure | None:
        return await self._run(url, None)

    async def send(self, target: str, message: Message) -> SendFailure | None:
        url = self._read_secret(secret_name(target))
        if url is None:
            return SendFailure(SendError.NO_SECRET)
        return await self._run(url.decode(), message)

    async def ping(self, target: str) -> SendFailure | None:
        url = self._read_secret(secret_name(target))
        if url is None:
            return SendFailure(SendError.NO_SECRET)
        # In an agent, aiohttp's default context trusts nobody (see cube.cli.commands.agent).
        if self._tls is None:
            self._tls = await asyncio.to_thread(client_context, None)
        try:
            async with (
                asyncio.timeout(self._timeout_s),
                aiohttp.ClientSession() as session,
                session.get(url.decode(), ssl=self._tls) as response,
            ):
                return None if response.ok else SendFailure(SendError.REJECTED, response.status)
        except TimeoutError:
            return SendFailure(SendError.TIMEOUT)
        except aiohttp.ClientConnectorDNSError:
            return SendFailure(SendError.NO_ADDRESS)
        except aiohttp.ClientSSLError:
            return SendFailure(SendError.TLS)
        except ValueError:
            return SendFailure(SendError.INVALID)
        except aiohttp.ClientError, OSError:
            return SendFailure(SendError.UNREACHABLE)

    async def _run(self, url: str, message: Message | None) -> SendFailure | None:
        try:
            async with asyncio.timeout(self._timeout_s), self._slots:
                output = await _communicate(msgspec.json.encode((url, message)))
            result: SendFailure | None = msgspec.json.decode(output, type=SendFailure | None)
        except TimeoutError:
            return SendFailure(SendError.TIMEOUT)
        except OSError, msgspec.MsgspecError:
            return SendFailure(SendError.CRASHED)
        return result


async def _communicate(request: bytes) -> bytes:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", MODULE),
        stdin=PIPE,
        stdout=PIPE,
        stderr=DEVNULL,  # a traceback could quote the URL
        env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        cwd="/",  # Apprise cannot be imported if the working directory has been deleted
        start_new_session=True,
    )
    try:
        return (await process.communicate(request))[0]
    finally:
        if process.returncode is None:
            process.kill()
        await asyncio.shield(process.wait())
