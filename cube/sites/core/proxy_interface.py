"""What serving sites needs of the host: a proxy that takes documents, and certificates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from cube.model.job import MountSpec
from cube.sites.core.proxy_config import Certificate


class SiteProxy(Protocol):
    """The proxy of this node, a task like others. Documents are
    cube.sites.core.proxy_config.document, encoded."""

    user: str  # the proxy's `uid:gid`, unless its job names a user

    def mounts(self, document: bytes) -> tuple[MountSpec, ...]:
        """Prepare and return the directories for a new proxy. Raises Unavailable.

        The proxy starts with the last accepted document, or with `document` if there is none.
        """
        ...

    def is_outdated(self) -> bool:
        """Return whether the last proxy was started by a release that gave it a writable directory."""
        ...

    def answer(self, challenges: Mapping[str, str]) -> None:
        """Who asks this host for one of these tokens gets its text; others are forgotten. Raises
        Unavailable."""
        ...

    def mark(self) -> object:
        """Another one for each proxy that has started; None: there is none."""
        ...

    async def load(self, document: bytes) -> str:
        """The proxy works by it, now and when it starts again. Else why it refuses it; then all is as it
        was. Raises Unavailable when it does not answer."""
        ...


class SiteCertificates(Protocol):
    def make(self, key: bytes, host: str, now_ms: int) -> Certificate:
        """Of an authority that is made of `key`: the same wherever that is the same. Another one from time
        to time, long before the last one ends."""
        ...

    def read(self, pem: bytes, host: str) -> Certificate:
        """Of a file with a certificate for this host, those that vouch for it, and its key. Raises
        BadPacket with what is wrong with it."""
        ...
