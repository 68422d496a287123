"""API views of secrets and configs."""

import msgspec


class StoredVersionView(msgspec.Struct, frozen=True):
    version: int
    size: int
    created_at: str | None
    actor: str


class StoredView(msgspec.Struct, frozen=True, kw_only=True):
    """A secret or config without its value.

    `size` is the size of its newest version in bytes. `used_by` lists the jobs that currently use
    it. `origin` is `manual` if the newest version was set manually, `files` if it came with a job's
    compose file, and empty if unknown.
    """

    name: str
    version: int
    size: int
    created_at: str | None
    modified_at: str | None
    used_by: tuple[str, ...]
    versions: tuple[StoredVersionView, ...]
    origin: str = ""


class SecretCompared(msgspec.Struct, frozen=True):
    """The result of comparing a submitted value with a stored secret.

    `same` is true if the secret's newest version has the submitted value.
    """

    name: str
    version: int
    same: bool


class StoredChanged(msgspec.Struct, frozen=True, kw_only=True):
    """The response to setting a secret or config.

    The change redeploys `job_count` jobs, and `jobs` names the first few.
    """

    name: str
    version: int
    changed: bool
    jobs: tuple[str, ...]
    job_count: int
    index: int
    warnings: tuple[str, ...] = ()


class StoredRemoved(msgspec.Struct, frozen=True):
    name: str
    changed: bool
    index: int
