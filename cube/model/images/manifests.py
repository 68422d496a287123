"""What a pushed manifest says: which blobs an image takes, for which platforms. Values in, values out.

Docker's and OCI's image manifests, and the indexes of both. Source: opencontainers/image-spec, "Image
Manifest" and "Image Index"; distribution/distribution, "Image Manifest Version 2, Schema 2".
"""

from __future__ import annotations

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
_UNKNOWN = "unknown/unknown"  # an attestation that lies beside the images
MANIFEST_BYTES_MAX = 4 << 20  # as the distribution specification wants at least
SIZE_BYTES_MAX = 1 << 50  # more is a mistake or a trick; sums still fit


class Platform(msgspec.Struct, frozen=True):
    """`text` is such as linux/arm64/v8; empty where it is not one."""

    os: str = ""
    architecture: str = ""
    variant: str = ""

    @property
    def text(self) -> str:
        text = "/".join(part for part in (self.os, self.architecture, self.variant) if part)
        return text if _PLATFORM.fullmatch(text) and text != _UNKNOWN else ""


class Descriptor(msgspec.Struct, frozen=True, rename="camel"):
    """`urls`: others have it, and may be the only ones."""

    digest: str
    size: int
    media_type: str = ""
    urls: tuple[str, ...] | None = None
    platform: Platform | None = None

    @property
    def blob(self) -> Blob:
        return Blob(self.digest, self.size)


class Manifest(msgspec.Struct, frozen=True):
    """`manifests` are an index's, `blobs` an image's configuration and layers, each once. `subject`: the
    digest of what it is about, such as the image that it signs. `artifact_type`: as the list of
    referrers has it."""

    media_type: str
    blobs: tuple[Descriptor, ...] = ()
    manifests: tuple[Descriptor, ...] = ()
    config: Descriptor | None = None
    subject: str = ""
    artifact_type: str = ""
    annotations: dict[str, str] = {}


class _Subject(msgspec.Struct, frozen=True):
    digest: str


class _Written(msgspec.Struct, frozen=True, rename="camel"):
    schema_version: int = 2
    media_type: str = ""
    config: Descriptor | None = None
    layers: tuple[Descriptor, ...] | None = None
    manifests: tuple[Descriptor, ...] | None = None
    subject: _Subject | None = None
    artifact_type: str | None = None
    annotations: dict[str, str] | None = None


def parse_manifest(data: bytes, content_type: str) -> Manifest:
    """`content_type`: what its sender says that it is; may be empty. Raises ValueError with a sentence."""
    said = content_type.partition(";")[0].strip().lower()
    if _SCHEMA_1.fullmatch(said):
        raise ValueError(_OLD)
    try:
        written = msgspec.json.decode(data, type=_Written)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"invalid manifest: {str(error)[:200]}") from None
    if written.schema_version == 1:
        raise ValueError(_OLD)
    kind = said or written.media_type
    if kind not in MANIFESTS:
        raise ValueError(f"unknown type of manifest: {kind[:100]!r}")
    if written.media_type not in ("", kind):
        raise ValueError(f"sent as {kind}, but its mediaType is {written.media_type[:100]!r}")
    return _index(written, kind) if kind in INDEXES else _image(written, kind)


_OLD = "manifests of schema 1 are not supported; push with Docker 1.10 or newer"


def _index(written: _Written, kind: str) -> Manifest:
    # Some readers would take it for an image, others for an index: CVE-2021-41190.
    if written.config is not None or written.layers is not None:
        raise ValueError("invalid manifest: an index has no config and no layers")
    return Manifest(
        media_type=kind,
        manifests=_each_once(written.manifests or ()),
        subject=_subject(written),
        artifact_type=written.artifact_type or "",
        annotations=written.annotations or {},
    )


def _image(written: _Written, kind: str) -> Manifest:
    if written.manifests is not None:
        raise ValueError("invalid manifest: an image has no list of manifests")
    if written.config is None:
        raise ValueError("invalid manifest: an image needs a config")
    return Manifest(
        media_type=kind,
        blobs=_each_once((written.config, *(written.layers or ()))),
        config=written.config,
        subject=_subject(written),
        artifact_type=written.artifact_type or written.config.media_type,
        annotations=written.annotations or {},
    )


def _subject(written: _Written) -> str:
    if written.subject is None:
        return ""
    if not BLOB_DIGEST.fullmatch(written.subject.digest):
        raise ValueError(f"invalid digest of the subject: {written.subject.digest[:100]!r}")
    return written.subject.digest


def _each_once(descriptors: tuple[Descriptor, ...]) -> tuple[Descriptor, ...]:
    """Images repeat layers. Raises ValueError."""
    found: dict[str, Descriptor] = {}
    for one in descriptors:
        if not BLOB_DIGEST.fullmatch(one.digest):
            raise ValueError(f"expected sha256: and 64 hex digits, got {one.digest[:100]!r}")
        if not 0 <= one.size <= SIZE_BYTES_MAX:
            raise ValueError(f"invalid size of {one.digest}: {one.size}")
        if found.setdefault(one.digest, one).size != one.size:
            raise ValueError(f"{one.digest} has two sizes: {found[one.digest].size} and {one.size}")
    if len(found) > BLOBS_MAX:
        raise ValueError(f"an image has at most {BLOBS_MAX} blobs, not {len(found)}")
    return tuple(found.values())


def platform_of(config: bytes, media_type: str) -> str:
    """Of an image, by its configuration; empty where that does not say."""
    if media_type not in _CONFIGS:
        return ""
    try:
        return msgspec.json.decode(config, type=Platform).text
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return ""
