"""An implementation of BlobPeers that uses the peers' HTTP API."""

import contextlib
from collections.abc import AsyncIterator

import aiohttp

from cube.cluster.adapters.http_peers import HttpPeers, decoded
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.parsing.addresses import split_address
from cube.ports.blob_parts import (
    BLOB_BYTES,
    BlobSize,
    BlobSource,
    Holding,
    HoldRequest,
    Sending,
    SourceRequest,
)
from cube.ports.blobs import PIECE_BYTES
from cube.sockets import enlarge_receive_buffer

CONNECT_TIMEOUT_S = 3.0
ANSWER_S = 3.0
HOLD_TIMEOUT_S = 30.0  # the peer responds within 5 s unless its disk is busy
STALL_TIMEOUT_S = 10.0  # after this timeout, the rest of the blob can be fetched from another node
# maximum connections to all peers combined, including transfers and short requests
CONNECTIONS_MAX = 256


class HttpBlobs(HttpPeers):
    """A blob client with its own connection pool, so that layer transfers do not delay heartbeats."""

    def _usual_connector(self) -> aiohttp.BaseConnector:
        """Return a connector with no per-host limit, so short requests do not wait for transfers."""
        return aiohttp.TCPConnector(limit=CONNECTIONS_MAX, ssl=self._tls)

    async def size(self, address: str, digest: str) -> int | None:
        body = await self._call("GET", address, f"blobs/{digest}/size", None, ANSWER_S)
        return decoded(body, BlobSize, address).size_bytes

    async def source(self, address: str, digest: str, request: SourceRequest) -> NodeId | None:
        body = await self._call("POST", address, f"blobs/{digest}/source", request, ANSWER_S)
        return decoded(body, BlobSource, address).node_id

    async def hold(self, address: str, digest: str, request: HoldRequest) -> Holding:
        body = await self._call("POST", address, f"blobs/{digest}/hold", request, HOLD_TIMEOUT_S)
        return decoded(body, Holding, address)

    @contextlib.asynccontextmanager
    async def read(self, address: str, digest: str, first: int) -> AsyncIterator[Sending | None]:
        timeout = aiohttp.ClientTimeout(
            total=None, connect=CONNECT_TIMEOUT_S, sock_read=STALL_TIMEOUT_S
        )
        split_address(address)
        try:
            async with self._open().get(
                f"{self._scheme}://{address}/v1/internal/blobs/{digest}",
                params={"first": str(first)},
                timeout=timeout,
                allow_redirects=False,
                read_bufsize=PIECE_BYTES,
            ) as response:
                if response.status == 404:
                    yield None
                    return
                size = response.headers.get(BLOB_BYTES, "")
                if response.status != 200 or not size.isdecimal():
                    raise Unavailable(f"{address} returned HTTP status {response.status}")
                enlarge_receive_buffer(
                    None if response.connection is None else response.connection.transport
                )
                yield Sending(int(size), _pieces(response, address))
        except TimeoutError as error:
            raise Unavailable(f"no response from {address} within {STALL_TIMEOUT_S}s") from error
        except (aiohttp.ClientError, OSError) as error:
            raise Unavailable(f"no response from {address}: {error}") from error


async def _pieces(response: aiohttp.ClientResponse, address: str) -> AsyncIterator[bytes]:
    try:
        async for piece in response.content.iter_any():
            yield piece
    except TimeoutError as error:
        raise Unavailable(f"{address} sent nothing for {STALL_TIMEOUT_S}s") from error
    except (aiohttp.ClientError, OSError) as error:
        raise Unavailable(f"lost the connection to {address}: {error}") from error
