"""An ACME implementation of CertificateAuthority that runs in a subprocess.

The ACME library needs 24 MB of memory and is used about once every two months, so the agent never
imports it.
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
    ProcessMessage,
    Refused,
    Request,
    Revoked,
)
from cube.sites.core.acme_interface import (
    ORDER_TIMEOUT_S,
    CertificateOrder,
    Issued,
    OrderRefused,
    OrderStore,
    Revocation,
)

MODULE = "cube.sites.adapters.acme.ordering"

_DECODER = msgspec.json.Decoder(ProcessMessage)


class AcmeAuthority:
    """A client for the ACME certificate authority that each order specifies."""

    def __init__(self, timeout_s: float = ORDER_TIMEOUT_S) -> None:
        self._timeout_s = timeout_s

    async def order(self, order: CertificateOrder, store: OrderStore) -> Issued:
        async with self._process(order) as process:
            return await _handle_messages(process, store)

    async def revoke(self, revocation: Revocation) -> None:
        async with self._process(revocation) as process:
            reply = await _read_message(process)
        if isinstance(reply, Refused):
            raise OrderRefused(reply.message, reply.retry_after_ms)
        if isinstance(reply, Disturbed):
            raise Unavailable(reply.message)

    @contextlib.asynccontextmanager
    async def _process(self, request: Request) -> AsyncIterator[Process]:
        """Start a subprocess for the request, and kill it on timeout or when the `with` block exits."""
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-P",
                "-m",
                MODULE,
                stdin=PIPE,
                stdout=PIPE,
                limit=LINE_BYTES_MAX,
                # Pass this process's module search path to the subprocess, so that imports do not
                # depend on the working directory.
                env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                start_new_session=True,
            )
        except OSError as error:
            raise Unavailable(f"cannot run {sys.executable}: {error.strerror}") from error
        try:
            async with asyncio.timeout(self._timeout_s):
                await _send_line(process, msgspec.json.encode(request))
                yield process
        except TimeoutError:
            waited = format_duration(int(self._timeout_s * 1000))
            raise Unavailable(f"{request.directory} was not ready within {waited}") from None
        finally:
            await _terminate(process)


async def _handle_messages(process: Process, store: OrderStore) -> Issued:
    while True:
        match await _read_message(process):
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
        await _send_line(process, b"")


async def _send_line(process: Process, line: bytes) -> None:
    assert process.stdin is not None
    process.stdin.write(line + b"\n")
    try:
        await process.stdin.drain()
    except ConnectionError:
        return  # the process has exited, which `_read_message` will report


async def _read_message(process: Process) -> ProcessMessage:
    assert process.stdout is not None
    line = await process.stdout.readline()
    if not line.endswith(b"\n"):
        code = await process.wait()
        raise Unavailable(f"the certificate process exited with code {code}")
    return _DECODER.decode(line)


async def _terminate(process: Process) -> None:
    """Kill the process if it is still running, and wait for it to exit."""
    if process.returncode is None:
        process.kill()
    await asyncio.shield(process.wait())
