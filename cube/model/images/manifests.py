"""Parse Docker and OCI image manifests and indexes to find an image's blobs and platforms.

Sources: "Image Manifest" and "Image Index" in opencontainers/image-spec, and "Image Manifest
Version 2, Schema 2" in distribution/distribution.
"""

import re

import msgspec

from cube.model.images.repository import BLOB_DIGEST, BLOBS_MAX, Blob

OCI_IMAGE = "application/vnd.oci.image.manifest.v1+json"
OCI_INDEX = "application/vnd.oci.image.index.v1+json"
DOCKER_IMAGE = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_INDEX = "application/vnd.docker.distribution.manifest.list.v2+json"
INDEXES = frozenset({OCI_INDEX, DOCKER_INDEX})
MANIFESTS = frozenset({OCI_IMAGE, DOCKER_IMAGE, *INDEXES})
_CONFIGS = frozenset(
    {
        "application/vnd.oci.image.config.v1+json",
        "application/vnd.docker.container.image.v1+json",
    }
)
_SCHEMA_1 = re.compile(r"application/vnd\.docker\.distribution\.manifest\.v1\+(json|prettyjws)")
_PLATFORM = re.compile(r"[a-z0-9][a-z0-9._-]{0,31}(/[a-z0-9][a-z0-9._-]{0,31}){1,2}")
_UNKNOWN = "unknown/unknown"  # the platform of attestations, which are listed alongside the images
MANIFEST_BYTES_MAX = 4 << 20  # the smallest size limit that the distribution specification allows
# A larger size indicates an error or an attack. The limit also prevents overflow when sizes are
# added up.
SIZE_BYTES_MAX = 1 << 50


class Platform(msgspec.Struct, frozen=True):
    """The platform that an image runs on.

    `text` is a string such as linux/arm64/v8, or is empty if the platform is invalid.
    """

    os: str = ""
    architecture: str = ""
    variant: str = ""

    @property
    def text(self) -> str:
        text = "/".join(part for part in (self.os, self.architecture, self.variant) if part)
        return text if _PLATFORM.fullmatch(text) and text != _UNKNOWN else ""


class Descriptor(msgspec.Struct, frozen=True, rename="camel"):
    """A reference to a blob or manifest.

    If `urls` is set, the content may be available only at those URLs.
    """

    digest: str
    size: int
    media_type: str = ""
    urls: tuple[str, ...] | None = None
    platform: Platform | None = None

    @property
    def blob(self) -> Blob:
        return Blob(self.digest, self.size)


class Manifest(msgspec.Struct, frozen=True):
    """A parsed image manifest or index.

    An index has `manifests`. An image has `blobs`, which lists its configuration and layers without
    duplicates. `subject` is the digest of another manifest that this one refers to; for a
    signature, that is the signed image. `artifact_type` is the type shown in referrers lists.
    """

    media_type: str
    blobs: tuple[Descriptor, ...] = ()
    manifests: tuple[Descriptor, ...] = ()
    config: Descriptor | None = None
    subject: str = ""
    artifact_type: str = ""
    annotations: dict[str, str] = {}


class _Subject(msgspec.Struct, frozen=True):
    digest: str


class _RawManifest(msgspec.Struct, frozen=True, rename="camel"):
    schema_version: int = 2
    media_type: str = ""
    config: Descriptor | None = None
    layers: tuple[Descriptor, ...] | None = None
    manifests: tuple[Descriptor, ...] | None = None
    subject: _Subject | None = None
    artifact_type: str | None = None
    annotations: dict[str, str] | None = None


def parse_manifest(data: bytes, content_type: str) -> Manifest:
    """Parse a manifest. Raise ValueError with a readable message if it is invalid.

    `content_type` is the type that the sender declared, and may be empty.
    """
    declared_type = content_type.partition(";")[0].strip().lower()
    if _SCHEMA_1.fullmatch(declared_type):
        raise ValueError(_SCHEMA_1_ERROR)
    try:
        raw = msgspec.json.decode(data, type=_RawManifest)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"invalid manifest: {str(error)[:200]}") from None
    if raw.schema_version == 1:
        raise ValueError(_SCHEMA_1_ERROR)
    kind = declared_type or raw.media_type
    if kind not in MANIFESTS:
        raise ValueError(f"unknown manifest type: {kind[:100]!r}")
    if raw.media_type not in ("", kind):
        raise ValueError(f"sent as {kind}, but its mediaType is {raw.media_type[:100]!r}")
    return _index(raw, kind) if kind in INDEXES else _image(raw, kind)


_SCHEMA_1_ERROR = "schema 1 manifests are not supported; push with Docker 1.10 or newer"


def _index(raw: _RawManifest, kind: str) -> Manifest:
    # Reject a document that could be read as either an image or an index (CVE-2021-41190).
    if raw.config is not None or raw.layers is not None:
        raise ValueError("invalid manifest: an index must not have a config or layers")
    return Manifest(
        media_type=kind,
        manifests=_deduplicate(raw.manifests or ()),
        subject=_subject(raw),
        artifact_type=raw.artifact_type or "",
        annotations=raw.annotations or {},
    )


def _image(raw: _RawManifest, kind: str) -> Manifest:
    if raw.manifests is not None:
        raise ValueError("invalid manifest: an image must not have a list of manifests")
    if raw.config is None:
        raise ValueError("invalid manifest: an image needs a config")
    return Manifest(
        media_type=kind,
        blobs=_deduplicate((raw.config, *(raw.layers or ()))),
        config=raw.config,
        subject=_subject(raw),
        artifact_type=raw.artifact_type or raw.config.media_type,
        annotations=raw.annotations or {},
    )


def _subject(raw: _RawManifest) -> str:
    if raw.subject is None:
        return ""
    if not BLOB_DIGEST.fullmatch(raw.subject.digest):
        raise ValueError(f"invalid subject digest: {raw.subject.digest[:100]!r}")
    return raw.subject.digest


def _deduplicate(descriptors: tuple[Descriptor, ...]) -> tuple[Descriptor, ...]:
    """Validate the descriptors and remove duplicates, since an image can repeat a layer.

    Raise ValueError if a descriptor is invalid.
    """
    by_digest: dict[str, Descriptor] = {}
    for descriptor in descriptors:
        if not BLOB_DIGEST.fullmatch(descriptor.digest):
            raise ValueError(f"expected sha256: and 64 hex digits, got {descriptor.digest[:100]!r}")
        if not 0 <= descriptor.size <= SIZE_BYTES_MAX:
            raise ValueError(f"invalid size of {descriptor.digest}: {descriptor.size}")
        if by_digest.setdefault(descriptor.digest, descriptor).size != descriptor.size:
            raise ValueError(
                f"{descriptor.digest} has conflicting sizes: "
                f"{by_digest[descriptor.digest].size} and {descriptor.size}"
            )
    if len(by_digest) > BLOBS_MAX:
        raise ValueError(f"the image has {len(by_digest)} blobs; the limit is {BLOBS_MAX}")
    return tuple(by_digest.values())


def platform_of(config: bytes, media_type: str) -> str:
    """Return the platform in an image's configuration, or "" if it has none."""
    if media_type not in _CONFIGS:
        return ""
    try:
        return msgspec.json.decode(config, type=Platform).text
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return ""
