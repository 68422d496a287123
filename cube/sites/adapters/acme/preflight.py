"""Check that a host name reaches this cluster, with the HTTP request an ACME server sends.

This implements `NameChecker` from cube.sites.core.acme_interface.
"""

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Sequence

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from msgspec.structs import replace

from cube.sites.core.acme_interface import NAME_CHECK_TIMEOUT_S, NameCheckResult

PORT = 80  # the only port that certificate authorities use for HTTP validation
PATH = "/.well-known/acme-challenge/"
ADDRESSES_MAX = 8  # maximum number of addresses checked per host name
REDIRECTS_MAX = 10  # same limit as Let's Encrypt
ANSWER_BYTES_MAX = 4096
_TIMEOUT_S = NAME_CHECK_TIMEOUT_S - 5


class HttpNameChecker:
    """A checker that fetches an ACME challenge over HTTP. Only tests use a port other than 80."""

    def __init__(self, port: int = PORT, *, own: Sequence[str] = (), local: str = "") -> None:
        """Create the checker.

        Requests to the addresses or names in `own` go to `local` instead, because many routers do
        not let a host reach its own public address.
        """
        self._port = port
        self._own = own
        self._local = local

    async def check(self, name: str, token: str, answer: str) -> NameCheckResult:
        try:
            async with asyncio.timeout(NAME_CHECK_TIMEOUT_S - _TIMEOUT_S):
                addresses = await _addresses(name, self._port)
                own = await self._own_addresses()
        except TimeoutError:
            return NameCheckResult(False, f"no DNS server responded for {name}")
        except OSError, UnicodeError:
            return NameCheckResult(False, f"{name} has no address; point its DNS record to a node")
        checks = [
            self._check_address(name, address, address in own, token, answer)
            for address in addresses
        ]
        found = await asyncio.gather(*checks)
        failures = [result for result in found if not result.leads_here]
        # Report a wrong response in preference to a missing one, because it is more informative.
        worst = next((one for one in failures if one.is_answered), (*failures, found[0])[0])
        is_public = any(ipaddress.ip_address(address).is_global for address in addresses)
        return replace(worst, is_private=not is_public)

    async def _own_addresses(self) -> set[str]:
        found: set[str] = set()
        for name in self._own:
            with contextlib.suppress(OSError, UnicodeError):
                found.update(await _addresses(name, self._port))
        return found

    async def _check_address(
        self, name: str, address: str, is_own: bool, token: str, answer: str
    ) -> NameCheckResult:
        label = name if name == address else f"{name} ({address})"
        connector = aiohttp.TCPConnector(
            resolver=_PinnedResolver(name, self._local if is_own else address), ssl=False, limit=1
        )
        host = name if self._port == PORT else f"{name}:{self._port}"
        try:
            async with (
                asyncio.timeout(_TIMEOUT_S),
                aiohttp.ClientSession(connector=connector, headers={"User-Agent": "cube"}) as http,
                http.get(f"http://{host}{PATH}{token}", max_redirects=REDIRECTS_MAX) as response,
            ):
                text = await response.content.read(ANSWER_BYTES_MAX)
        except TimeoutError:
            return NameCheckResult(False, f"{label} is not responding on port {self._port}", False)
        except aiohttp.TooManyRedirects:
            return NameCheckResult(False, f"{label} redirects in a loop")
        except aiohttp.ClientError, OSError, ValueError:
            return NameCheckResult(False, f"{label} is not responding on port {self._port}", False)
        if response.status == 200 and text.strip() == answer.encode():
            return NameCheckResult(True)
        return NameCheckResult(False, f"{label} does not point to a node of this cluster")


async def _addresses(name: str, port: int) -> list[str]:
    """Resolve a name to its addresses. May raise OSError or UnicodeError."""
    found = await asyncio.get_running_loop().getaddrinfo(name, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(address[0]) for *_, address in found))[:ADDRESSES_MAX]


class _PinnedResolver(AbstractResolver):
    """A resolver that pins one name to one address and resolves redirect targets normally."""

    def __init__(self, name: str, address: str) -> None:
        self._name = name
        self._address = address

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        addresses = [self._address] if host == self._name else await _addresses(host, port)
        return [
            ResolveResult(
                hostname=host,
                host=result,
                port=port,
                proto=0,
                flags=socket.AI_NUMERICHOST,
                family=socket.AF_INET6 if ":" in result else socket.AF_INET,
            )
            for result in addresses
        ]

    async def close(self) -> None: ...
