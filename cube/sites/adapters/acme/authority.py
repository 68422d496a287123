"""cube.sites.core.acme_interface.CertificateAuthority over ACME, in a process of its own.

The library that speaks ACME takes 24 MB, for an order every two months: the agent never imports it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator

import msgspec

from cube.model.errors import Unavailable
from cube.model.units import format_duration
from cube.sites.adapters.acme.protocol import (
    LINE_BYTES_MAX,
    Answer,
    Disturbed,
    Done,
    KeepAccount,
    KeepOrder,
    Refused,
    Request,
    Revoked,
    Said,
)
from cube.sites.core.acme_interface import (
    ORDER_S,
    CertificateOrder,
    Issued,
    OrderRefused,
    OrderStore,
    Revocation,
)

MODULE = "cube.sites.adapters.acme.ordering"

_DECODER = msgspec.json.Decoder(Said)


class AcmeAuthority:
    """Whichever is named by an order."""

    def __init__(self, timeout_s: float = ORDER_S) -> None:
        self._timeout_s = timeout_s

    async def order(self, order: CertificateOrder, store: OrderStore) -> Issued:
        async with self._process(order) as process:
            return await _talk(process, store)

    async def revoke(self, revocation: Revocation) -> None:
        async with self._process(revocation) as process:
            said = await _hear(process)
        if isinstance(said, Refused):
            raise OrderRefused(said.message, said.retry_after_ms)
        if isinstance(said, Disturbed):
            raise Unavailable(said.message)

    @contextlib.asynccontextmanager
    async def _process(self, request: Request) -> AsyncIterator[Process]:
        """Start a process for the request, and end it with the block or at the timeout."""
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-P", "-m", MODULE,
                stdin=PIPE, stdout=PIPE, limit=LINE_BYTES_MAX,
                # Where this process finds its modules, wherever it was started.
                env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                start_new_session=True,
            )  # fmt: skip
        except OSError as error:
            raise Unavailable(f"cannot run {sys.executable}: {error.strerror}") from error
        try:
            async with asyncio.timeout(self._timeout_s):
                await _say(process, msgspec.json.encode(request))
                yield process
        except TimeoutError:
            waited = format_duration(int(self._timeout_s * 1000))
            raise Unavailable(f"{request.directory} was not ready within {waited}") from None
        finally:
            await _end(process)


async def _talk(process: Process, store: OrderStore) -> Issued:
    while True:
        match await _hear(process):
            case KeepAccount(key_pem=key_pem):
                await store.keep_account(key_pem)
            case KeepOrder(url=url, key_pem=key_pem):
                await store.keep_order(url, key_pem)
            case Answer(token=token, answer=answer):
                await store.answer(token, answer)
            case Done(issued=issued):
                return issued
            case Refused(message=message, retry_after_ms=retry_after_ms):
                raise OrderRefused(message, retry_after_ms)
            case Revoked():
                raise AssertionError("an order revokes no certificate")
            case Disturbed(message=message):
                raise Unavailable(message)
        await _say(process, b"")


async def _say(process: Process, line: bytes) -> None:
    assert process.stdin is not None
    process.stdin.write(line + b"\n")
    try:
        await process.stdin.drain()
    except ConnectionError:
        return  # it has ended: _hear() says so


async def _hear(process: Process) -> Said:
    assert process.stdout is not None
    line = await process.stdout.readline()
    if not line.endswith(b"\n"):
        code = await process.wait()
        raise Unavailable(f"the certificate process exited with code {code}")
    return _DECODER.decode(line)


async def _end(process: Process) -> None:
    """Nothing of it is left, however it went."""
    if process.returncode is None:
        process.kill()
    await asyncio.shield(process.wait())
