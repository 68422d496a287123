"""Types that describe a node's garbage: unused images and the leftovers of finished tasks."""

import msgspec

from cube.model.diagnostics.failures import KeptFailures
from cube.model.ids import TaskId


class ImageVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The decision on whether an image can be removed.

    `keep` is the reason to keep it, or empty if it is removable. `used_at_ms` is 0 if unknown.
    """

    id: str
    names: tuple[str, ...]
    size_bytes: int  # image size, including layers shared with other images
    used_at_ms: int = 0
    keep: str = ""


class OutputVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The decision on whether the files left by a finished task can be removed.

    The files can be removed once the task is no longer in the cluster state. Until then, `keep`
    gives the reason to keep them and `name` is the task's name.
    """

    driver: str
    task_id: TaskId
    name: str = ""
    ended_at_ms: int = 0
    keep: str = ""


class DiskSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The size and free space of a file system, as available to unprivileged users."""

    total_bytes: int
    free_bytes: int


class Waste(msgspec.Struct, frozen=True, kw_only=True):
    """All images and task leftovers on a node, each with a decision on whether it can be removed.

    `path` is the image directory. `room` is None if that directory is on another machine. The node
    removes images automatically while less than `room_wanted_bytes` is free. `problems` has
    messages about anything that could not be inspected.
    """

    images: tuple[ImageVerdict, ...] = ()
    outputs: tuple[OutputVerdict, ...] = ()
    failures: KeptFailures | None = None
    path: str = ""
    room: DiskSpace | None = None
    room_wanted_bytes: int = 0  # free space to maintain; 0 disables automatic image removal
    problems: tuple[str, ...] = ()


class Cleaned(msgspec.Struct, frozen=True, kw_only=True):
    """The items that a cleanup removed.

    `freed_bytes` is the change in free space on the image disk, including any concurrent activity.
    If `is_more` is set, the cleanup is unfinished and should be requested again.
    """

    images: tuple[ImageVerdict, ...] = ()
    outputs: tuple[OutputVerdict, ...] = ()
    freed_bytes: int = 0
    is_more: bool = False
    problems: tuple[str, ...] = ()
