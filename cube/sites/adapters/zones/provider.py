"""An implementation of DnsProvider that runs each call in a child process (see `calling`)."""

import asyncio
import contextlib
from asyncio.subprocess import DEVNULL
from collections.abc import Callable, Sequence

import msgspec

from cube.model.dns import DNS_SECRET, DnsError, DnsFailure, DnsSettings
from cube.model.errors import Unavailable
from cube.sites.adapters.child import running
from cube.sites.core.dns_interface import CALL_TIMEOUT_S, Change, Listing

MODULE = "cube.sites.adapters.zones.calling"
READERS_MAX = 2  # each process takes up to 60 MB


class ProcessDnsProvider:
    """The real DnsProvider. `read_secret` returns a secret's value, or None if it has none."""

    def __init__(
        self, read_secret: Callable[[str], bytes | None], timeout_s: float = CALL_TIMEOUT_S
    ) -> None:
        self._read_secret = read_secret
        self._timeout_s = timeout_s
        self._readers = asyncio.Semaphore(READERS_MAX)
        self._writers = asyncio.Semaphore()  # some providers rewrite the whole zone for a change

    async def read(self, settings: DnsSettings, names: Sequence[str]) -> dict[str, Listing]:
        return await self._call(settings, [Change(name) for name in names], self._readers)

    async def change(self, settings: DnsSettings, changes: Sequence[Change]) -> dict[str, Listing]:
        return await self._call(settings, changes, self._writers)

    async def _call(
        self, settings: DnsSettings, changes: Sequence[Change], slots: asyncio.Semaphore
    ) -> dict[str, Listing]:
        covered = [change for change in changes if settings.covers(change.name)]
        credentials = self._read_secret(DNS_SECRET)
        found: dict[str, Listing] = {}
        error = DnsError.NO_SECRET
        if covered and credentials is not None:
            error = DnsError.CRASHED
            try:
                async with asyncio.timeout(self._timeout_s), slots:
                    await _exchange(msgspec.json.encode((settings, credentials, covered)), found)
            except TimeoutError:
                error = DnsError.TIMEOUT
        outside = DnsError.NO_ZONE if settings.provider else DnsError.NO_PROVIDER
        return {
            one.name: found.get(one.name)
            or Listing(failure=DnsFailure(error if one in covered else outside))
            for one in changes
        }


async def _exchange(request: bytes, found: dict[str, Listing]) -> None:
    """Add the listings to `found` as they arrive, so that a timeout does not discard them."""
    with contextlib.suppress(Unavailable, ValueError, msgspec.MsgspecError):
        # A traceback or a library's log could quote the credentials.
        async with running(MODULE, "DNS", stderr=DEVNULL) as child:
            await child.send(request)
            while line := (await child.receive()).strip():
                found |= msgspec.json.decode(line, type=dict[str, Listing])
