"""The image repositories that the cluster itself hosts.

Names and digests follow the OCI distribution specification. Source: "Pulling manifests" in
opencontainers/distribution-spec.
"""

import hashlib
import re
from typing import Protocol

import msgspec

from cube.model.images.references import DEFAULT_REGISTRY, PATH_PART, digest_in, split_registry

REPOSITORY = re.compile(rf"{PATH_PART}(?:/{PATH_PART})*")
REPOSITORY_CHARS_MAX = 255
TAG = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
# SHA-256 is the only algorithm that every engine uses
BLOB_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
REPOSITORIES_MAX = 1_000
IMAGES_MAX = 1_000  # maximum number of images per repository, including images that no job uses
TAGS_MAX = 1_000  # maximum number of tags per repository; the oldest are evicted
REFERRERS_MAX = 500  # signatures and similar artifacts per repository; the oldest are evicted
BLOBS_MAX = 2_000  # per image; enough for 20 platforms with 100 layers each
# Maximum number of blobs across all images. At this limit, the blob records add 15 MB to each state
# snapshot.
BLOBS_IN_ALL_MAX = 200_000
MEDIA_TYPE_CHARS_MAX = 255  # RFC 6838 allows 127 characters each for type and subtype
PLATFORMS_MAX = 100  # maximum number of platforms per image
PLATFORM_CHARS_MAX = 100
BUILD_HEADER = "X-Cube-Build"  # marks a manifest that a deploy pushes for itself


class Blob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The digest and size of a content-addressed blob."""

    digest: str
    size_bytes: int


class PushedImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image that was pushed to the cluster, identified by its manifest's `digest`.

    `blobs` lists all of the image's blobs including the manifest, deduplicated and sorted by
    digest. `platforms` has entries such as linux/amd64, if known. `subject` is the digest of
    another image that this one refers to; for a signature, that is the signed image. Only apply()
    writes this record.
    """

    digest: str
    media_type: str
    blobs: tuple[Blob, ...]
    platforms: tuple[str, ...] = ()
    pushed_at_ms: int = 0  # time of the most recent push
    actor: str = ""
    subject: str = ""

    @property
    def size_bytes(self) -> int:
        return sum(blob.size_bytes for blob in self.blobs)

    @property
    def manifest(self) -> Blob:
        return next(blob for blob in self.blobs if blob.digest == self.digest)


class Repository(msgspec.Struct, frozen=True, kw_only=True):
    """A repository of images, ordered by push time, oldest first.

    `tags` maps tag names to digests. `tag_order` lists the tag names in the order they were pushed,
    and may include removed tags. `published` holds the tags that a user pushed last, as opposed to
    a deploy that built the image for itself.
    """

    name: str
    images: tuple[PushedImage, ...] = ()
    tags: dict[str, str] = {}
    tag_order: tuple[str, ...] = ()
    published: tuple[str, ...] = ()

    def image(self, reference: str) -> PushedImage | None:
        """Return the image with this tag or digest, or None."""
        digest = self.tags.get(reference, reference)
        return next((pushed for pushed in self.images if pushed.digest == digest), None)

    def versions(self) -> list[PushedImage]:
        """Return the top-level images, excluding per-platform manifests, signatures and the like."""
        digests = {pushed.digest for pushed in self.images}
        parts = {
            blob.digest
            for pushed in self.images
            for blob in pushed.blobs
            if blob.digest in digests and blob.digest != pushed.digest
        }
        parts.difference_update(self.tags.values())
        return [
            pushed
            for pushed in self.images
            if pushed.digest not in parts and pushed.subject not in digests
        ]


class Repositories(Protocol):
    """An interface for looking up repositories by name."""

    def get(self, name: str, /) -> Repository | None: ...


def resolve_tag(repositories: Repositories, image: str) -> str:
    """Return the digest that the image's tag currently has in the cluster's repositories.

    Return "" if the tag is unknown or the reference already contains a digest.
    """
    own = None if digest_in(image) else split_own(image)
    repository = None if own is None else repositories.get(own[0])
    return "" if own is None or repository is None else repository.tags.get(own[1], "")


def hub_name(image: str) -> str:
    """Return the repository of an image that names neither a registry nor a digest, or ""."""
    own = None if digest_in(image) else split_own(image)
    return own[0] if own and not split_registry(own[0])[0] else ""


def is_published(repositories: Repositories, image: str) -> bool:
    """Return True if the image's tag is in the cluster, and was not last pushed by a deploy."""
    own = split_own(image)
    repository = None if own is None else repositories.get(own[0])
    return own is not None and repository is not None and own[1] in repository.published


def has(repositories: Repositories, image: str, digest: str) -> bool:
    """Return True if the image's repository exists and contains `digest`."""
    own = split_own(image)
    repository = None if own is None else repositories.get(own[0])
    return repository is not None and repository.image(digest) is not None


def pushed_platforms(repositories: Repositories, image: str) -> tuple[str, ...]:
    """Return the platforms of the cluster's image with this name, or () if there is no such image."""
    own = split_own(image)
    repository = None if own is None else repositories.get(own[0])
    pushed = None if own is None or repository is None else repository.image(own[1])
    return () if pushed is None else pushed.platforms


def digest_of(data: bytes) -> str:
    """Return the digest that identifies a blob with this content."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def is_repository(name: str) -> bool:
    return len(name) <= REPOSITORY_CHARS_MAX and REPOSITORY.fullmatch(name) is not None


def short(digest: str) -> str:
    """Abbreviate a digest as Docker does.

    The short form is also accepted after the @ in an image reference.
    """
    return digest.removeprefix("sha256:")[:12]


def split(image: str) -> tuple[str, str]:
    """Split an image reference into its name and its digest or tag.

    The second part is empty if the reference has neither.
    """
    name, _, digest = image.partition("@")
    head, slash, last = name.rpartition("/")
    last, _, tag = last.partition(":")
    return f"{head}{slash}{last}", digest or tag


def split_own(image: str) -> tuple[str, str] | None:
    """Return the (repository, digest or tag) that `image` would have in the cluster's registry.

    Return None if `image` can only be external, for example if it has an explicit `docker.io/`
    prefix.
    """
    name, reference = split(image)
    if name.startswith((f"{DEFAULT_REGISTRY}/", f"index.{DEFAULT_REGISTRY}/")):
        return None
    reference = reference or "latest"
    is_valid = is_repository(name) and (":" in reference or TAG.fullmatch(reference) is not None)
    return (name, reference) if is_valid else None
