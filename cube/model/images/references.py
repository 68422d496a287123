"""Parse and normalise image references."""

import re

import msgspec

_HOST_PART = r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?"
_REGISTRY = rf"(?:{_HOST_PART}(?:\.{_HOST_PART})*|\[[0-9A-Fa-f:]+\])(?::[0-9]+)?"
PATH_PART = r"[a-z0-9]+(?:(?:__|[._]|-+)[a-z0-9]+)*"
# The syntax of an image reference, from regexp.go in distribution/reference. Only an engine can
# check that the image exists.
REFERENCE = re.compile(
    rf"(?:{_REGISTRY}/)?{PATH_PART}(?:/{PATH_PART})*(?::[A-Za-z0-9_][A-Za-z0-9_.-]{{0,127}})?"
    r"(?:@[A-Za-z][A-Za-z0-9]*(?:[+._-][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,})?"
)
REFERENCE_CHARS_MAX = 512
# A manifest digest, which identifies an image uniquely regardless of its registry.
_DIGEST = re.compile(r"[a-z0-9]+(?:[+._-][a-z0-9]+)*:[0-9a-f]{32,128}")
COPIES = "cube.invalid/copy/"  # a reserved domain (RFC 2606), so no pull can create such a name


def is_digest(text: str) -> bool:
    return _DIGEST.fullmatch(text) is not None


def digest_in(image: str) -> str:
    """Return the digest in an image reference, or "" if it has none."""
    digest = image.partition("@")[2]
    return digest if digest and is_digest(digest) else ""


def pinned(image: str, digest: str) -> str:
    """Return the reference pinned to `digest`, keeping the tag for readability."""
    return f"{image}@{digest}" if digest and "@" not in image else image


def copy_name(digest: str) -> str:
    """Return the tag of an image that was copied from another node, which may lose its digest."""
    return COPIES + digest


def digest_named(name: str) -> str:
    """Return the digest for which an engine's name of an image stands, or "" if there is none."""
    return digest_in(name) or (name.removeprefix(COPIES) if name.startswith(COPIES) else "")


DEFAULT_REGISTRY = "docker.io"


def split_registry(name: str) -> tuple[str, str]:
    """Split an image name into its registry, which may be empty, and the rest of the name."""
    first, slash, rest = name.partition("/")
    # Repository paths cannot contain capital letters, so Docker treats a first component that
    # contains any as a host name.
    is_host = "." in first or ":" in first or first == "localhost" or first != first.lower()
    is_registry = slash and is_host
    return (first, rest) if is_registry else ("", name)


def canonical(reference: str) -> str:
    """Return the canonical form of a reference, `registry/path:tag` or `registry/path@digest`.

    A digest fully identifies the image, so an accompanying tag is dropped.
    """
    name, _, digest = reference.partition("@")
    registry, path = split_registry(name)
    registry = registry or DEFAULT_REGISTRY
    if registry == f"index.{DEFAULT_REGISTRY}":
        registry = DEFAULT_REGISTRY
    path, _, tag = path.partition(":")
    if registry == DEFAULT_REGISTRY and "/" not in path:
        path = f"library/{path}"
    return f"{registry}/{path}@{digest}" if digest else f"{registry}/{path}:{tag or 'latest'}"


def repository(canonical_name: str) -> str:
    """Return a canonical name without its tag or digest."""
    name = canonical_name.partition("@")[0]
    registry, _, path = name.partition("/")
    return f"{registry}/{path.partition(':')[0]}"


class ImageSeen(msgspec.Struct, frozen=True, kw_only=True):
    """An image as listed by a container engine.

    `names` lists the image's tags and digests in the engine's format. `users` lists all containers
    that use the image, including stopped and non-Cube containers. `is_base` means that other images
    are built on this image.
    """

    id: str
    names: tuple[str, ...] = ()
    size_bytes: int = 0  # includes layers shared with other images
    users: tuple[str, ...] = ()
    is_base: bool = False


class ImagePulled(msgspec.Struct, frozen=True, kw_only=True):
    """A notification that pulling an image added a new name for it.

    `was_here` is True if the image was already present under other names.
    """

    id: str
    name: str  # image name in canonical form
    was_here: bool
    is_from_cluster: bool = False  # whether it came from the cluster's own image store
