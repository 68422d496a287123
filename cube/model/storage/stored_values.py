"""Secrets and configs: what users give the cluster to keep, and jobs name. Values are versions that
never change; a secret's are sealed with the cluster key before a command has them.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator

import msgspec

from cube.model.job import GroupSpec, JobSpec, MountType, SecretRef

NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,126}[A-Za-z0-9])?")
# Secrets only: the certificate and key of a site, by its host. Jobs cannot name them.
CERT = "cert/"
_CERT_NAME = re.compile(r"cert/[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
NAME_ACCEPTED = "letters, digits, . _ and -, 1 to 128 characters, a letter or digit at either end"


class StoredKind(enum.StrEnum):
    SECRET = "secret"
    CONFIG = "config"

    @property
    def bytes_max(self) -> int:
        """Of one value."""
        return SECRET_BYTES_MAX if self is StoredKind.SECRET else CONFIG_BYTES_MAX


def is_name(kind: StoredKind, name: str) -> bool:
    """A secret or config can be called that."""
    is_cert = kind is StoredKind.SECRET and _CERT_NAME.fullmatch(name) is not None
    return is_cert or NAME.fullmatch(name) is not None


class StoredRef(msgspec.Struct, frozen=True, order=True):
    """Which secret or config is meant, of whatever version."""

    kind: StoredKind
    name: str

    @property
    def key(self) -> str:
        """Its key in maps: a kind has no slash."""
        return f"{self.kind.value}/{self.name}"

    def __str__(self) -> str:
        return f"{self.kind.value} {self.name}"


KIND_OF_MOUNT = {MountType.SECRET: StoredKind.SECRET, MountType.CONFIG: StoredKind.CONFIG}


def refs_in_tasks(group: GroupSpec) -> Iterator[StoredRef]:
    """What the group's tasks are started with, in order, perhaps more than once."""
    for value in group.env.values():
        if isinstance(value, SecretRef):
            yield StoredRef(StoredKind.SECRET, value.secret)
    for mount in group.mounts:
        kind = KIND_OF_MOUNT.get(mount.type)
        if kind is not None:
            yield StoredRef(kind, mount.source)


def refs_of(spec: JobSpec) -> dict[StoredRef, bool]:
    """What the job uses, sorted; True: its tasks are started with it (False: a login for images)."""
    found: dict[StoredRef, bool] = {}
    for group in spec.groups.values():
        for ref in refs_in_tasks(group):
            found[ref] = True
        if group.docker.registry_secret:
            _ = found.setdefault(StoredRef(StoredKind.SECRET, group.docker.registry_secret), False)
    return dict(sorted(found.items()))


SECRET_BYTES_MAX = 64 << 10
SEALED_BYTES_MAX = SECRET_BYTES_MAX + 64  # in its envelope
CONFIG_BYTES_MAX = 512 << 10  # dashboards have 100 KiB; half of what an entry of the log may have
NAMES_MAX = 1_000  # of each kind, per cluster
STORE_BYTES_MAX = 16 << 20  # of all versions together: it is in every snapshot
VERSIONS_KEPT = 5  # the newest, besides those that versions of jobs have
JOBS_MAX_EACH = 1_000  # that use one: a new version makes a new version of each, in one entry
FINGERPRINT_BYTES = 32
BY_HAND, FROM_FILES = "manual", "files"  # by `cube secret set`; with the files of a job


class StoredVersion(msgspec.Struct, frozen=True, kw_only=True):
    """`data` is the value; a secret's is sealed. `fingerprint` of a secret is equal for equal values
    of one name, and tells nothing to those who have not the cluster key; empty for configs.
    `former_fingerprint`: with the last cluster key, while some nodes may still use it. `is_ordered`: Cube
    made it, and may replace it; what a user has set stays. `origin` is BY_HAND or FROM_FILES, or empty for
    a version that an older release stored."""

    version: int
    data: bytes
    fingerprint: bytes
    size_bytes: int
    created_at_ms: int = 0
    actor: str = ""
    former_fingerprint: bytes = b""
    is_ordered: bool = False
    origin: str = ""
    is_exposed: bool = False  # Cube made it, a thief has it, and Cube will replace it

    def __repr__(self) -> str:
        return f"StoredVersion({self.version}, {self.size_bytes} bytes)"


class Stored(msgspec.Struct, frozen=True, kw_only=True):
    """A secret or config. Writer: manager. `versions` ascend, and there is one at least; the numbers
    of a name that was removed are not used again while a version of a job remembers one."""

    kind: StoredKind
    name: str
    versions: tuple[StoredVersion, ...]
    created_at_ms: int = 0

    @property
    def ref(self) -> StoredRef:
        return StoredRef(self.kind, self.name)

    @property
    def newest(self) -> StoredVersion:
        return self.versions[-1]

    @property
    def is_users(self) -> bool:
        """A person has set it, not Cube."""
        return not self.newest.is_ordered

    @property
    def size_bytes(self) -> int:
        return sum(version.size_bytes for version in self.versions)

    def at(self, version: int) -> StoredVersion | None:
        return next((one for one in self.versions if one.version == version), None)


def parse_key(key: str) -> StoredRef:
    """What StoredRef.key was made from."""
    kind, _, name = key.partition("/")
    return StoredRef(StoredKind(kind), name)
