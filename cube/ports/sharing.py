"""Images of public registries, which one node fetches for all.

A repository has its registry in its name, as in docker.io/library/nginx.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Protocol

from cube.model.images.sharing import Fetched, FetchRequest


class PublicRegistries(Protocol):
    """Asked without a login. All raise Unavailable with a sentence, whatever the reason."""

    async def digest_of(self, repository: str, tag: str) -> str:
        """Of the manifest that the tag means now."""
        ...

    async def manifest(self, repository: str, digest: str) -> bytes:
        """Its bytes, which are the digest's. MANIFEST_BYTES_MAX at most."""
        ...

    def blob(self, repository: str, digest: str) -> AsyncGenerator[bytes, None]:
        """Its bytes as they come: whoever keeps them checks the digest."""
        ...


class ImageSharing(Protocol):
    """One node's part in it. Nothing is raised: what cannot be had here the engine pulls by itself."""

    async def manifest(self, repository: str, reference: str) -> tuple[str, str, bytes] | None:
        """Digest, media type and bytes of a tag's or digest's manifest. None: it is not to be had."""
        ...

    async def blob(self, repository: str, digest: str) -> bool:
        """It is among the cluster's blobs now. False: it is not to be had."""
        ...

    async def fetch(self, request: FetchRequest) -> Fetched:
        """What other nodes ask of this one. Answers after some seconds at the latest."""
        ...


class SharingPeers(Protocol):
    """Other nodes, by their HTTP address. Raises Unavailable when one is not responding."""

    async def fetch(self, address: str, request: FetchRequest) -> Fetched: ...
