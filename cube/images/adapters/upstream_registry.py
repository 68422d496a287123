"""An implementation of ports.sharing.PublicRegistries that pulls anonymously over HTTPS.

Sources: "Pulling" in opencontainers/distribution-spec, and "Token Authentication Specification" in
distribution/distribution.
"""

from __future__ import annotations

import contextlib
import re
import urllib.request
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from types import MappingProxyType
from urllib.parse import urljoin, urlsplit

import aiohttp
import msgspec

from cube import __version__
from cube.model.errors import Unavailable
from cube.model.images.manifests import (
    DOCKER_IMAGE,
    DOCKER_INDEX,
    MANIFEST_BYTES_MAX,
    OCI_IMAGE,
    OCI_INDEX,
)
from cube.model.images.references import DEFAULT_REGISTRY
from cube.model.images.repository import BLOB_DIGEST, digest_of
from cube.ports.blobs import PIECE_BYTES

# URLs of registries that are not hosted at their own name.
REGISTRY_URLS = MappingProxyType({DEFAULT_REGISTRY: "https://registry-1.docker.io"})
MANIFEST_TYPES = ", ".join((OCI_INDEX, DOCKER_INDEX, OCI_IMAGE, DOCKER_IMAGE))
CONNECT_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 30.0  # after this, the engine pulls from the registry directly
REDIRECTS_MAX = 5
TOKENS_MAX = 100  # one token per repository; tokens expire after a few minutes
TOKEN_BYTES_MAX = 64 << 10
_LOOPBACK = frozenset({"127.0.0.1", "::1", "localhost"})
_PARAMETER = re.compile(r'(\w+)="([^"]*)"')
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_DENIED = frozenset({401, 403, 404})


class _Token(msgspec.Struct, frozen=True):
    token: str = ""
    access_token: str = ""


class UpstreamRegistries:
    """A client for public registries, bound to one event loop. It cannot pull private images."""

    def __init__(self, elsewhere: Mapping[str, str] = REGISTRY_URLS) -> None:
        """Initialise the client. `elsewhere` has the URLs of registries not at https://REGISTRY."""
        self._registry_urls = elsewhere
        self._session: aiohttp.ClientSession | None = None
        self._tokens: dict[str, str] = {}  # bearer token, by repository

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def digest_of(self, repository: str, tag: str) -> str:
        # Use HEAD, because registries count each GET of a manifest against the pull rate limit.
        async with self._ask("HEAD", repository, f"manifests/{tag}") as response:
            digest = response.headers.get("Docker-Content-Digest", "")
        if BLOB_DIGEST.fullmatch(digest):
            return digest
        return digest_of(await self._manifest(repository, tag))

    async def manifest(self, repository: str, digest: str) -> bytes:
        data = await self._manifest(repository, digest)
        if digest_of(data) != digest:
            raise Unavailable(f"{repository}: the registry sent another manifest than {digest}")
        return data

    async def _manifest(self, repository: str, reference: str) -> bytes:
        async with self._ask("GET", repository, f"manifests/{reference}") as response:
            return await _read_limited(response, MANIFEST_BYTES_MAX)

    async def blob(self, repository: str, digest: str) -> AsyncGenerator[bytes, None]:
        async with self._ask("GET", repository, f"blobs/{digest}") as response:
            async for piece in response.content.iter_chunked(PIECE_BYTES):
                yield piece

    @contextlib.asynccontextmanager
    async def _ask(
        self, method: str, repository: str, path: str
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield a successful response. Raise Unavailable on any failure, including while reading."""
        registry, _, name = repository.partition("/")
        base = self._registry_urls.get(registry, f"https://{registry}")
        url = f"{base}/v2/{name}/{path}"
        try:
            async with contextlib.AsyncExitStack() as stack:
                response = await self._send(stack, method, url, self._tokens.get(repository, ""))
                if response.status == 401:
                    token = await self._token(response, name)
                    self._remember(repository, token)
                    response = await self._send(stack, method, url, token)
                _check(response, repository, path)
                yield response
        except TimeoutError as error:
            raise Unavailable(f"{registry} is not responding") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise Unavailable(f"no response from {registry}: {error}") from error

    async def _send(
        self, stack: contextlib.AsyncExitStack, method: str, url: str, token: str
    ) -> aiohttp.ClientResponse:
        """Send a request and follow redirects, without forwarding the token."""
        headers = {"Accept": MANIFEST_TYPES, "Accept-Encoding": "identity"}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        for _ in range(REDIRECTS_MAX):
            response = await stack.enter_async_context(self._request(method, url, headers))
            if response.status not in _REDIRECTS:
                return response
            url = urljoin(url, response.headers.get("Location", ""))
            headers.pop("Authorization", None)
        raise Unavailable(f"{urlsplit(url).hostname}: more than {REDIRECTS_MAX} redirects")

    def _request(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        query: Mapping[str, str] | None = None,
    ) -> contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse]:
        host = urlsplit(url).hostname or ""
        if urlsplit(url).scheme != "https" and host not in _LOOPBACK:
            raise Unavailable(f"{host} is asked over HTTPS only")
        if self._session is None:
            timeout = aiohttp.ClientTimeout(
                total=None, connect=CONNECT_TIMEOUT_S, sock_read=READ_TIMEOUT_S
            )
            agent = {"User-Agent": f"cube/{__version__}"}
            self._session = aiohttp.ClientSession(
                timeout=timeout,
                headers=agent,
                auto_decompress=False,  # digests cover the bytes as sent
            )
        # Avoid the session's trust_env, which would also send credentials from ~/.netrc.
        is_direct = host in _LOOPBACK or bool(urllib.request.proxy_bypass(host))
        proxy = None if is_direct else urllib.request.getproxies().get("https")
        return self._session.request(
            method, url, headers=headers, params=query, proxy=proxy, allow_redirects=False
        )

    async def _token(self, refusal: aiohttp.ClientResponse, name: str) -> str:
        """Fetch an anonymous pull token from the registry's auth server. May raise Unavailable."""
        scheme, _, rest = refusal.headers.get("WWW-Authenticate", "").partition(" ")
        challenge = dict(_PARAMETER.findall(rest))
        if scheme.lower() != "bearer" or "realm" not in challenge:
            raise Unavailable(f"{refusal.url.host} requires a login")
        query = {"scope": f"repository:{name}:pull"}
        if "service" in challenge:
            query["service"] = challenge["service"]
        async with self._request("GET", challenge["realm"], {}, query) as response:
            _check(response, name, "token")
            data = await _read_limited(response, TOKEN_BYTES_MAX)
        try:
            token_response = msgspec.json.decode(data, type=_Token)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise Unavailable(f"{refusal.url.host}: unreadable token: {error}") from None
        token = token_response.token or token_response.access_token
        if not token or not token.isascii() or not token.isprintable():
            raise Unavailable(f"{refusal.url.host} requires a login")
        return token

    def _remember(self, repository: str, token: str) -> None:
        self._tokens.pop(repository, None)
        if len(self._tokens) >= TOKENS_MAX:
            del self._tokens[next(iter(self._tokens))]
        self._tokens[repository] = token


def _check(response: aiohttp.ClientResponse, repository: str, path: str) -> None:
    """Raise Unavailable unless the response has status 200."""
    host = response.url.host
    if response.status == 429:
        raise Unavailable(f"{host} limits the rate of pulls; try again later, or use a login")
    if response.status in _DENIED:
        raise Unavailable(f"{host} does not have {path} of {repository}, or requires a login")
    if response.status != 200:
        raise Unavailable(f"{host} answered {response.status}")


async def _read_limited(response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
    """Read the whole body. Raise Unavailable if it exceeds `max_bytes`."""
    data = bytearray()
    async for piece in response.content.iter_chunked(PIECE_BYTES):
        data += piece
        if len(data) > max_bytes:
            raise Unavailable(f"{response.url.host} sent more than {max_bytes} bytes")
    return bytes(data)
