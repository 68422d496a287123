"""Secrets and configs, which users store in the cluster and jobs reference by name.

Each value is stored as an immutable version. A secret's value is encrypted with the cluster key
before it is put in a command.
"""

import enum
import re
from collections.abc import Iterator

import msgspec

from cube.model.dns import DNS_SECRET
from cube.model.job import GroupSpec, JobSpec, MountType, SecretRef
from cube.model.middlewares import login_secrets
from cube.model.storage.repository import BACKUP_SECRETS

NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,126}[A-Za-z0-9])?")
# Name prefix of the secrets that hold a site's certificate and key. Jobs cannot reference them.
CERT = "cert/"
OPERATOR_SECRETS = (*BACKUP_SECRETS, DNS_SECRET)  # only operators may change these
NOTIFY = "notify/"  # name prefix of the secrets that hold the URLs of notification targets
_CERT_NAME = re.compile(r"cert/(\*\.)?[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
NAME_ACCEPTED = "letters, digits, . _ and -, 1 to 128 characters, a letter or digit at either end"


class StoredKind(enum.StrEnum):
    SECRET = "secret"
    CONFIG = "config"

    @property
    def bytes_max(self) -> int:
        """Return the size limit for one value of this kind."""
        return SECRET_BYTES_MAX if self is StoredKind.SECRET else CONFIG_BYTES_MAX


def is_name(kind: StoredKind, name: str) -> bool:
    """Return True if the name is valid for a secret or config of this kind."""
    is_settable = name in OPERATOR_SECRETS or _CERT_NAME.fullmatch(name) is not None
    return (kind is StoredKind.SECRET and is_settable) or NAME.fullmatch(name) is not None


def is_reserved(name: str) -> bool:
    """Return True for the names of the secrets that no job can use, such as `backup/password`."""
    return "/" in name


class StoredRef(msgspec.Struct, frozen=True, order=True):
    """A reference to a secret or config, regardless of its version."""

    kind: StoredKind
    name: str

    @property
    def key(self) -> str:
        """Return the `KIND/NAME` key used in maps. It is unambiguous because a kind never has a slash."""
        return f"{self.kind.value}/{self.name}"

    def __str__(self) -> str:
        return f"{self.kind.value} {self.name}"


KIND_OF_MOUNT = {MountType.SECRET: StoredKind.SECRET, MountType.CONFIG: StoredKind.CONFIG}


def refs_in_tasks(group: GroupSpec) -> Iterator[StoredRef]:
    """Yield the secrets and configs that are given to the group's tasks, in order.

    Duplicates are not removed.
    """
    for value in group.env.values():
        if isinstance(value, SecretRef):
            yield StoredRef(StoredKind.SECRET, value.secret)
    for mount in group.mounts:
        kind = KIND_OF_MOUNT.get(mount.type)
        if kind is not None:
            yield StoredRef(kind, mount.source)
        if mount.options_secret:
            yield StoredRef(StoredKind.SECRET, mount.options_secret)


def refs_of(spec: JobSpec) -> dict[StoredRef, bool]:
    """Return the secrets and configs that the job uses, as a sorted mapping.

    The value is True if the item is given to tasks, and False if it is used only to log in to a
    registry or a site.
    """
    refs: dict[StoredRef, bool] = {}
    for group in spec.groups.values():
        for ref in refs_in_tasks(group):
            refs[ref] = True
        for name in filter(None, [group.docker.registry_secret, *login_secrets(group.middlewares)]):
            _ = refs.setdefault(StoredRef(StoredKind.SECRET, name), False)
    return dict(sorted(refs.items()))


SECRET_BYTES_MAX = 64 << 10
# maximum size of an encrypted secret, including its envelope
SEALED_BYTES_MAX = SECRET_BYTES_MAX + 64
# Half the size limit of a log entry. Configs such as dashboard definitions can reach 100 KiB.
CONFIG_BYTES_MAX = 512 << 10
NAMES_MAX = 1_000  # maximum number of secrets in a cluster; the same limit applies to configs
# Maximum total size of all stored versions. The limit is needed because every snapshot contains
# them.
STORE_BYTES_MAX = 16 << 20
VERSIONS_KEPT = 5  # number of recent versions to keep, in addition to those that job versions use
# Maximum number of jobs that use one secret or config. When the value changes, a single log entry
# creates a new version of each job.
JOBS_MAX_EACH = 1_000
FINGERPRINT_BYTES = 32
# whether a value was set by `cube secret set` or came with a job's files
MANUAL = "manual"
FROM_FILES = "files"


class StoredVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One immutable version of a secret or config.

    `data` is the value, which is encrypted for a secret. Versions of the same secret have the same
    `fingerprint` if their values are equal. The fingerprint reveals nothing without the cluster
    key, and is empty for configs. `former_fingerprint` is computed with the previous cluster key,
    and is kept while some nodes may still use that key.

    `is_ordered` means that Cube created the version and may replace it; Cube never replaces a
    user's value. `origin` is `MANUAL` or FROM_FILES, or empty if Cube created the version.
    """

    version: int
    data: bytes
    fingerprint: bytes
    size_bytes: int
    created_at_ms: int = 0
    actor: str = ""
    former_fingerprint: bytes = b""
    is_ordered: bool = False
    origin: str = ""
    is_exposed: bool = False  # the value may have been stolen, and must be replaced
    expires_at_ms: int = 0  # of a user's certificate, once the leader has read it

    def has_fingerprint(self, fingerprint: bytes) -> bool:
        return fingerprint in (self.fingerprint, self.former_fingerprint)

    def __repr__(self) -> str:
        return f"StoredVersion({self.version}, {self.size_bytes} bytes)"


class Stored(msgspec.Struct, frozen=True, kw_only=True):
    """A secret or config with its versions, written by the manager.

    `versions` is in ascending order and never empty. After a secret or config is removed, its
    version numbers are not reused as long as a job version refers to any of them.
    """

    kind: StoredKind
    name: str
    versions: tuple[StoredVersion, ...]
    created_at_ms: int = 0
    is_confidential: bool = False  # some version of this config has held a variable's value

    @property
    def ref(self) -> StoredRef:
        return StoredRef(self.kind, self.name)

    @property
    def newest(self) -> StoredVersion:
        return self.versions[-1]

    @property
    def is_user_provided(self) -> bool:
        """Return True if the newest version was set by a user and not by Cube."""
        return not self.newest.is_ordered

    @property
    def size_bytes(self) -> int:
        return sum(version.size_bytes for version in self.versions)

    def at(self, version: int) -> StoredVersion | None:
        return next(
            (candidate for candidate in self.versions if candidate.version == version), None
        )


def parse_key(key: str) -> StoredRef:
    """Convert a StoredRef.key back into a StoredRef."""
    kind, _, name = key.partition("/")
    return StoredRef(StoredKind(kind), name)
