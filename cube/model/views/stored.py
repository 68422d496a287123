"""Secrets and configs."""

from __future__ import annotations

import msgspec


class StoredVersionView(msgspec.Struct, frozen=True):
    version: int
    size: int
    created_at: str | None
    actor: str


class StoredView(msgspec.Struct, frozen=True, kw_only=True):
    """A secret or config without its value. `size` in bytes, of the newest version; `used_by`: jobs
    that have it in their newest version. `origin` says how the newest version was set: `manual`, `files`
    (with a job's compose file), or empty if that is unknown."""

    name: str
    version: int
    size: int
    created_at: str | None
    modified_at: str | None
    used_by: tuple[str, ...]
    versions: tuple[StoredVersionView, ...]
    origin: str = ""


class SecretCompared(msgspec.Struct, frozen=True):
    """`same` is true if `version`, the newest one, has the value that was sent."""

    name: str
    version: int
    same: bool


class StoredChanged(msgspec.Struct, frozen=True, kw_only=True):
    """`jobs`: the first of the `job_count` that are rolled out anew because of it."""

    name: str
    version: int
    changed: bool
    jobs: tuple[str, ...]
    job_count: int
    index: int


class StoredRemoved(msgspec.Struct, frozen=True):
    name: str
    changed: bool
    index: int
