"""API views of applications."""

from __future__ import annotations

import msgspec


class AppView(msgspec.Struct, frozen=True):
    """An application, with the names that it owns or was granted, each written as KIND=NAME."""

    name: str
    owned: tuple[str, ...]
    granted: tuple[str, ...]
