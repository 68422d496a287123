"""cube.sites.core.acme_interface.NameLooks: the question that an authority asks, asked by this
host first."""

from __future__ import annotations

import asyncio
import socket

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from cube.sites.core.acme_interface import LOOK_S, Reached

PORT = 80  # where authorities ask, and no other
PATH = "/.well-known/acme-challenge/"
ADDRESSES_MAX = 8  # of one name
REDIRECTS_MAX = 10  # as Let's Encrypt follows them
ANSWER_BYTES_MAX = 4096
_TIMEOUT_S = LOOK_S - 5


class HttpNameLooks:
    """`port`: other than 80 in tests."""

    def __init__(self, port: int = PORT) -> None:
        self._port = port

    async def look(self, name: str, token: str, answer: str) -> Reached:
        try:
            async with asyncio.timeout(LOOK_S - _TIMEOUT_S):
                addresses = await _addresses(name, self._port)
        except TimeoutError:
            return Reached(False, f"no DNS server responded for {name}")
        except (OSError, UnicodeError):
            return Reached(False, f"{name} has no address; point its DNS record to a node")
        asked = [self._ask(name, address, token, answer) for address in addresses]
        found = await asyncio.gather(*asked)
        wrong = [one for one in found if not one.leads_here]
        # One that somebody else answers says more than one that nobody does.
        return next((one for one in wrong if one.is_answered), (*wrong, found[0])[0])

    async def _ask(self, name: str, address: str, token: str, answer: str) -> Reached:
        where = name if name == address else f"{name} ({address})"
        connector = aiohttp.TCPConnector(resolver=_Pinned(name, address), ssl=False, limit=1)
        host = name if self._port == PORT else f"{name}:{self._port}"
        try:
            async with (
                asyncio.timeout(_TIMEOUT_S),
                aiohttp.ClientSession(connector=connector, headers={"User-Agent": "cube"}) as http,
                http.get(f"http://{host}{PATH}{token}", max_redirects=REDIRECTS_MAX) as response,
            ):
                text = await response.content.read(ANSWER_BYTES_MAX)
        except TimeoutError:
            return Reached(False, f"{where} does not respond on port {self._port}", False)
        except aiohttp.TooManyRedirects:
            return Reached(False, f"{where} redirects in a loop")
        except (aiohttp.ClientError, OSError, ValueError):
            return Reached(False, f"{where} does not respond on port {self._port}", False)
        if response.status == 200 and text.strip() == answer.encode():
            return Reached(True)
        return Reached(False, f"{where} does not lead to a node of this cluster")


async def _addresses(name: str, port: int) -> list[str]:
    """Raises OSError, UnicodeError."""
    found = await asyncio.get_running_loop().getaddrinfo(name, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(address[0]) for *_, address in found))[:ADDRESSES_MAX]


class _Pinned(AbstractResolver):
    """One of a name's addresses; where it redirects to has its own."""

    def __init__(self, name: str, address: str) -> None:
        self._name = name
        self._address = address

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        addresses = [self._address] if host == self._name else await _addresses(host, port)
        return [
            ResolveResult(
                hostname=host, host=one, port=port, proto=0, flags=socket.AI_NUMERICHOST,
                family=socket.AF_INET6 if ":" in one else socket.AF_INET,
            )
            for one in addresses
        ]  # fmt: skip

    async def close(self) -> None: ...
