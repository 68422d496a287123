"""API views of the images stored in the cluster."""

import msgspec


class ImageUserView(msgspec.Struct, frozen=True, kw_only=True):
    """A job that uses an image.

    `versions` lists the retained job versions that need the image. `tasks` is the number of tasks
    that are running the image or are about to run it.
    """

    job: str
    versions: tuple[int, ...]
    tasks: int


class ImageView(msgspec.Struct, frozen=True, kw_only=True):
    """An image in a repository.

    `size_bytes` is the total size of the image's blobs, including blobs shared with other images.
    `nodes` lists the nodes that store all of the blobs, or is null if they are unknown.
    """

    repository: str
    tags: tuple[str, ...]
    digest: str
    size_bytes: int
    platforms: tuple[str, ...]
    pushed_at: str | None
    actor: str
    used_by: tuple[ImageUserView, ...]
    tasks: int
    nodes: tuple[str, ...] | None = None


class RepositoryView(msgspec.Struct, frozen=True, kw_only=True):
    """A repository and its images, newest first.

    If the request named a tag or digest, only that image is listed. `size_bytes` is the space that
    the images use together.
    """

    name: str
    size_bytes: int
    images: tuple[ImageView, ...]


class ImageRemoved(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    changed: bool
    index: int


class TagsView(msgspec.Struct, frozen=True):
    """The registry's current digest for each of a job's image tags, or the error from the lookup."""

    job: str
    digests: dict[str, str] = {}
    failures: dict[str, str] = {}
