"""Images that the cluster has itself: names and digests as the distribution specification writes them.

Source: opencontainers/distribution-spec, "Pulling manifests".
"""

from __future__ import annotations

import hashlib
import re
from typing import Protocol

import msgspec

from cube.model.images.references import DEFAULT_REGISTRY, PATH_PART, digest_in

REPOSITORY = re.compile(rf"{PATH_PART}(?:/{PATH_PART})*")
REPOSITORY_CHARS_MAX = 255
TAG = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
BLOB_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")  # the one algorithm that every engine uses
REPOSITORIES_MAX = 1_000
IMAGES_MAX = 1_000  # of one repository, used by jobs or not
TAGS_MAX = 1_000  # likewise; the oldest make room
REFERRERS_MAX = 500  # signatures and the like in one repository; the oldest make room
BLOBS_MAX = 2_000  # of one image: 20 platforms with 100 layers
BLOBS_IN_ALL_MAX = 200_000  # named by all images together: 15 MB of each snapshot of the state
MEDIA_TYPE_CHARS_MAX = 255  # RFC 6838: two names of 127
PLATFORMS_MAX = 100  # of one image
PLATFORM_CHARS_MAX = 100


class Blob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Bytes that are known by their digest."""

    digest: str
    size_bytes: int


class PushedImage(msgspec.Struct, frozen=True, kw_only=True):
    """`digest` is its manifest's. `blobs`: all that it takes, the manifest among them, each once, by
    digest. `platforms`: such as linux/amd64; empty where it does not say. `subject`: the digest of the
    image that it is about, such as the one that it signs. Writer: apply."""

    digest: str
    media_type: str
    blobs: tuple[Blob, ...]
    platforms: tuple[str, ...] = ()
    pushed_at_ms: int = 0  # the last time
    actor: str = ""
    subject: str = ""

    @property
    def size_bytes(self) -> int:
        return sum(blob.size_bytes for blob in self.blobs)

    @property
    def manifest(self) -> Blob:
        return next(blob for blob in self.blobs if blob.digest == self.digest)


class Repository(msgspec.Struct, frozen=True, kw_only=True):
    """`images`: the one pushed last is the last. `tags`: name → digest of one of them. `tag_order`:
    likewise their names, and perhaps some that are gone."""

    name: str
    images: tuple[PushedImage, ...] = ()
    tags: dict[str, str] = {}
    tag_order: tuple[str, ...] = ()

    def image(self, reference: str) -> PushedImage | None:
        """Of this tag or digest."""
        digest = self.tags.get(reference, reference)
        return next((one for one in self.images if one.digest == digest), None)

    def versions(self) -> list[PushedImage]:
        """Without what belongs to another one: its platforms, signatures and the like."""
        digests = {one.digest for one in self.images}
        parts = {
            blob.digest
            for one in self.images
            for blob in one.blobs
            if blob.digest in digests and blob.digest != one.digest
        }
        parts.difference_update(self.tags.values())
        return [
            one for one in self.images if one.digest not in parts and one.subject not in digests
        ]


class Repositories(Protocol):
    """By name."""

    def get(self, name: str, /) -> Repository | None: ...


def meant(repositories: Repositories, image: str) -> str:
    """The digest that the image's tag has among them now; empty: none, or it names a digest itself."""
    own = None if digest_in(image) else split_own(image)
    repository = None if own is None else repositories.get(own[0])
    return "" if own is None or repository is None else repository.tags.get(own[1], "")


def has(repositories: Repositories, image: str, digest: str) -> bool:
    """The repository that `image` names is among them, and has exactly this digest."""
    own = split_own(image)
    repository = None if own is None else repositories.get(own[0])
    return repository is not None and repository.image(digest) is not None


def digest_of(data: bytes) -> str:
    """By which a blob of these bytes is known."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def is_repository(name: str) -> bool:
    return len(name) <= REPOSITORY_CHARS_MAX and REPOSITORY.fullmatch(name) is not None


def short(digest: str) -> str:
    """As docker shows it to people. After an @ it is understood."""
    return digest.removeprefix("sha256:")[:12]


def split(image: str) -> tuple[str, str]:
    """Name and reference: a digest, else a tag, else nothing."""
    name, _, digest = image.partition("@")
    head, slash, last = name.rpartition("/")
    last, _, tag = last.partition(":")
    return f"{head}{slash}{last}", digest or tag


def split_own(image: str) -> tuple[str, str] | None:
    """Repository and reference (a digest, else a tag) that an `image` means in this cluster, should it
    have that; None: it can only mean a registry's. `docker.io/…` written out always does."""
    name, reference = split(image)
    if name.startswith((f"{DEFAULT_REGISTRY}/", f"index.{DEFAULT_REGISTRY}/")):
        return None
    reference = reference or "latest"
    is_one = is_repository(name) and (":" in reference or TAG.fullmatch(reference) is not None)
    return (name, reference) if is_one else None
