"""API views of garbage collection on a node."""

import msgspec


class GcImageView(msgspec.Struct, frozen=True, kw_only=True):
    """An image on a node.

    `size_bytes` includes data shared with other images. `keep` is the reason for keeping the image.
    It is null if the image is removable or has been removed.
    """

    id: str
    names: tuple[str, ...]
    size_bytes: int
    used_at: str | None
    keep: str | None


class GcOutputView(msgspec.Struct, frozen=True, kw_only=True):
    """The data left behind by a finished task.

    `task` is the task's name, or null if the name is no longer known.
    """

    driver: str
    task_id: str
    task: str | None
    ended_at: str | None
    keep: str | None


class GcDiskView(msgspec.Struct, frozen=True, kw_only=True):
    """The disk that holds a node's images.

    The node removes images automatically while free space is below `wanted_free_bytes`. If that
    field is null, automatic removal is disabled.
    """

    path: str
    total_bytes: int
    free_bytes: int
    wanted_free_bytes: int | None


class GcFailuresView(msgspec.Struct, frozen=True, kw_only=True):
    """The failed attempts that a node keeps, for `kept_for` seconds and up to `max_size_bytes`."""

    count: int
    size_bytes: int
    max_size_bytes: int
    kept_for: float


class GcPlanView(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of garbage collection on a node.

    Removable images and outputs are listed first, with the least recently used images at the top.
    `problems` lists anything that could not be inspected.
    """

    node: str
    disk: GcDiskView | None
    images: tuple[GcImageView, ...]
    outputs: tuple[GcOutputView, ...]
    problems: tuple[str, ...]
    failures: GcFailuresView | None = None


class GcDoneView(msgspec.Struct, frozen=True, kw_only=True):
    """The images and task outputs that garbage collection removed.

    `freed_bytes` is the space gained on the image disk. If `more` is true, collection is still
    running, and repeating the request reports the rest.
    """

    node: str
    images: tuple[GcImageView, ...]
    outputs: tuple[GcOutputView, ...]
    freed_bytes: int
    more: bool
    problems: tuple[str, ...]
