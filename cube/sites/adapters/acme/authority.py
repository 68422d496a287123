"""An ACME implementation of CertificateAuthority that runs in a subprocess.

The ACME library needs 24 MB of memory and is used a few times a day, so the agent never
imports it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec

from cube.model.errors import Unavailable
from cube.model.units import format_duration
from cube.sites.adapters.acme.protocol import (
    Advised,
    Answer,
    Disturbed,
    Done,
    KeepAccount,
    KeepOrder,
    ProcessMessage,
    Refused,
    Request,
)
from cube.sites.adapters.child import Child, running
from cube.sites.core.acme_interface import (
    ORDER_TIMEOUT_S,
    AuthorityBusy,
    CertificateOrder,
    Issued,
    OrderRefused,
    OrderStore,
    RenewalQuery,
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
            await _read_message(process)

    async def renewal_times_ms(self, query: RenewalQuery) -> dict[str, int]:
        async with self._process(query) as process:
            reply = await _read_message(process)
        assert isinstance(reply, Advised)
        return reply.renew_at_ms

    @contextlib.asynccontextmanager
    async def _process(self, request: Request) -> AsyncIterator[Child]:
        """Start a subprocess for the request, and kill it on timeout or when the `with` block exits."""
        try:
            async with running(MODULE, "certificate") as process, asyncio.timeout(self._timeout_s):
                await process.send(msgspec.json.encode(request))
                yield process
        except TimeoutError:
            waited = format_duration(int(self._timeout_s * 1000))
            raise Unavailable(f"{request.directory} was not ready within {waited}") from None


async def _handle_messages(process: Child, store: OrderStore) -> Issued:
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
            case other:
                raise AssertionError(f"{other} is not part of an order")
        await process.send(b"")


async def _read_message(process: Child) -> ProcessMessage:
    """Return the next message, or raise the error that it reports."""
    message: ProcessMessage = _DECODER.decode(await process.receive())
    match message:
        case Refused():
            raise OrderRefused(message.message, message.retry_after_ms)
        case Disturbed(retry_after_ms=0):
            raise Unavailable(message.message)
        case Disturbed():
            raise AuthorityBusy(message.message, message.retry_after_ms)
        case _:
            return message
