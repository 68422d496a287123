"""Interfaces for sharing public images, so that one node fetches them for the whole cluster.

A repository's name includes its registry, as in docker.io/library/nginx.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Protocol

from cube.model.images.sharing import Fetched, FetchRequest


class PublicRegistries(Protocol):
    """An anonymous client for public registries. Every failure raises Unavailable with a message."""

    async def digest_of(self, repository: str, tag: str) -> str:
        """Return the digest of the manifest that the tag currently points to."""
        ...

    async def manifest(self, repository: str, digest: str) -> bytes:
        """Return the manifest, verified against the digest and at most MANIFEST_BYTES_MAX bytes long."""
        ...

    def blob(self, repository: str, digest: str) -> AsyncGenerator[bytes, None]:
        """Stream a blob's bytes. The code that stores them must verify the digest."""
        ...


class ImageSharing(Protocol):
    """One node's part in image sharing. It never raises, since the engine can pull images directly."""

    async def manifest(self, repository: str, reference: str) -> tuple[str, str, bytes] | None:
        """Return the digest, media type and bytes of a manifest, or None if it is unavailable."""
        ...

    async def blob(self, repository: str, digest: str) -> bool:
        """Fetch a blob into the cluster's blob store. Return False if it is unavailable."""
        ...

    async def fetch(self, request: FetchRequest) -> Fetched:
        """Handle another node's fetch request, responding within a few seconds."""
        ...


class SharingPeers(Protocol):
    """A client for other nodes, by HTTP address. It raises Unavailable if a node does not respond."""

    async def fetch(self, address: str, request: FetchRequest) -> Fetched: ...
