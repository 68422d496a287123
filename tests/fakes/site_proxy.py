"""A proxy that remembers what it serves: cube.sites.core.proxy_interface.SiteProxy."""

from __future__ import annotations

from collections.abc import Mapping

from cube.model.errors import Unavailable
from cube.model.job import MountSpec, MountType


class FakeSiteProxy:
    """Runs once start() was called. `refusal`: what it says of any document."""

    def __init__(self) -> None:
        self.user = ""
        self.serving = b""
        self.answers_to: dict[str, str] = {}
        self.loads = 0
        self.outdated = False
        self.refusal = ""
        self.answers = True
        self._started = 0

    def start(self) -> None:
        """A new one, which serves nothing yet."""
        self._started += 1
        self.serving = b""

    def mounts(self, document: bytes) -> tuple[MountSpec, ...]:
        self.serving = self.serving or document
        return (MountSpec(MountType.BIND, "/run/cube", "/data/proxy/config", read_only=True),)

    def is_outdated(self) -> bool:
        return self.outdated

    def answer(self, challenges: Mapping[str, str]) -> None:
        self.answers_to = dict(challenges)

    def mark(self) -> object:
        return self._started or None

    async def load(self, document: bytes) -> str:
        self.loads += 1
        if not self.answers:
            raise Unavailable("the proxy is not responding")
        if not self.refusal:
            self.serving = document
        return self.refusal
