"""Decide which of this node's images may be removed.

This module is pure; images/image_gc_loop acts on its decisions. An image is removed only if Cube
pulled it and assigned all of its names. When in doubt, an image counts as in use.

An image is obsolete if it came from the cluster's own store, which has since dropped it. No task can
ask for it again, so it is removed without waiting for the disk to fill up.

Usage is sampled once a minute. Timestamps use the wall clock, so they stay valid across agent
restarts. To protect an image that Cube pulled, use `docker tag`; pulling it again manually has no
effect.
"""

from collections.abc import Sequence, Set

import msgspec

from cube.images.core.disk import CLEAR_PERCENT
from cube.model.diagnostics.node_gc import DiskSpace, ImageVerdict
from cube.model.images.references import (
    ImagePulled,
    ImageSeen,
    canonical,
    digest_in,
    digest_named,
    repository,
)
from cube.model.units import format_duration

# maximum number of images tracked per node; images beyond this limit are never removed
RECORDS_MAX = 5_000
NAMES_MAX = 100  # maximum number of names tracked per image
NEVER_PERCENT = 100  # a threshold that disk usage can never exceed


class ImageSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The `[gc]` settings for images.

    An image can be removed once it has been unused for `unused_for_ms`. Unless it is obsolete,
    that happens only while disk usage exceeds `disk_percent`, free space is close to
    `free_min_bytes`, or the node's blob store is full.
    """

    unused_for_ms: int = 86_400_000
    disk_percent: int = 80
    free_min_bytes: int = 1 << 30


class ImageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """An image that Cube pulled on this node, with the canonical names that it was pulled under."""

    id: str
    names: tuple[str, ...]
    pulled_at_ms: int
    used_at_ms: int  # time at which the image was last pulled or seen in use
    is_from_cluster: bool = False


class ImageMemory:
    """The records of the images that Cube pulled through one driver.

    Timestamps use the wall clock, so they stay valid across agent restarts.
    """

    def __init__(self, records: Sequence[ImageRecord], unused_for_ms: int) -> None:
        self._records = {one.id: one for one in records[:RECORDS_MAX]}
        self.unused_for_ms = unused_for_ms
        self._obsolete_ids: set[str] = set()

    @property
    def records(self) -> tuple[ImageRecord, ...]:
        """Return the image records, sorted by id."""
        return tuple(self._records[key] for key in sorted(self._records))

    def pulled(self, pulled: ImagePulled, now_ms: int) -> None:
        """Record that an image was pulled.

        An image that was already present but untracked remains untracked, unless it came from the
        cluster. It was then built on this host, and its tag protects it until the next build.
        """
        self._obsolete_ids.discard(pulled.id)
        known = self._records.get(pulled.id)
        if known is not None:
            names = tuple(sorted({*known.names, pulled.name}))[:NAMES_MAX]
            self._records[pulled.id] = msgspec.structs.replace(
                known,
                names=names,
                used_at_ms=max(known.used_at_ms, now_ms),
                is_from_cluster=known.is_from_cluster and pulled.is_from_cluster,
            )
        elif (pulled.is_from_cluster or not pulled.was_here) and len(self._records) < RECORDS_MAX:
            self._records[pulled.id] = ImageRecord(
                id=pulled.id,
                names=(pulled.name,),
                pulled_at_ms=now_ms,
                used_at_ms=now_ms,
                is_from_cluster=pulled.is_from_cluster,
            )

    def assess(
        self,
        seen: Sequence[ImageSeen],
        wanted: Set[str],
        stored: Set[str],
        asked_at_ms: int,
        now_ms: int,
    ) -> list[ImageVerdict]:
        """Decide for each of the engine's images, except build steps, whether it can be removed.

        Removable images come first, starting with the least recently used. `seen` is the image list
        that was requested at `asked_at_ms`. `wanted` has the canonical names and digests that this
        host's tasks refer to, including finished tasks in the history. `stored` has the digests in
        the cluster's own store. Images that have disappeared are no longer tracked, even if they
        come back.
        """
        here = {one.id for one in seen}
        for record in self.records:
            if record.id not in here and record.pulled_at_ms < asked_at_ms:
                del self._records[record.id]
        self._obsolete_ids = {
            record.id
            for record in self.records
            if record.is_from_cluster and stored.isdisjoint(map(digest_in, record.names))
        }
        verdicts = [
            self._evaluate(one, wanted, now_ms) for one in seen if not self._is_build_step(one)
        ]
        return sorted(verdicts, key=lambda one: (bool(one.keep), one.used_at_ms, one.id))

    def _is_build_step(self, image: ImageSeen) -> bool:
        return image.is_base and not image.names and image.id not in self._records

    def _evaluate(self, image: ImageSeen, wanted: Set[str], now_ms: int) -> ImageVerdict:
        record = self._records.get(image.id)
        names = _references(image.names)
        users = image.users or sorted(names & wanted)
        if record is not None:
            # Clamp the timestamp, or an image could be kept forever after the clock is set back.
            used_at_ms = now_ms if users else min(record.used_at_ms, now_ms)
            record = self._records[image.id] = msgspec.structs.replace(
                record, used_at_ms=used_at_ms, pulled_at_ms=min(record.pulled_at_ms, now_ms)
            )
        return ImageVerdict(
            id=image.id,
            names=image.names,
            size_bytes=image.size_bytes,
            used_at_ms=0 if record is None else record.used_at_ms,
            keep=self._reason_to_keep(image, record, names, wanted, now_ms),
        )

    def _reason_to_keep(
        self,
        image: ImageSeen,
        record: ImageRecord | None,
        names: Set[str],
        wanted: Set[str],
        now_ms: int,
    ) -> str:
        if record is None and not (image.names or image.users):
            return "left behind by a build or a manual pull; remove it with `docker image rm`"
        if record is None:
            return "not pulled by Cube on this node"
        if image.users:
            return f"used by container {image.users[0]}"
        if names & wanted:
            return "used by a current or past task on this node"
        if foreign := _foreign_name(image.names, record.names):
            return f"tagged {foreign} outside Cube"
        if image.is_base:
            return "another image is based on it"
        if self._may_be_reused(record, now_ms):
            unused = format_duration(now_ms - record.used_at_ms)
            return f"last used {unused} ago (kept for {format_duration(self.unused_for_ms)})"
        return ""

    def _may_be_reused(self, record: ImageRecord, now_ms: int) -> bool:
        return now_ms - record.used_at_ms < self.unused_for_ms and not self.is_obsolete(record.id)

    def is_obsolete(self, image_id: str) -> bool:
        """Return True if the last assessment found that the cluster had dropped the image."""
        return image_id in self._obsolete_ids

    def may_remove(self, verdict: ImageVerdict, wanted: Set[str], now_ms: int) -> bool:
        """Check again, just before removal, that no new task has started to use the image."""
        record = self._records.get(verdict.id)
        if verdict.keep or record is None or self._may_be_reused(record, now_ms):
            return False
        return not _references(verdict.names) & wanted

    def removed(self, image_id: str) -> None:
        """Stop tracking an image that was removed."""
        self._records.pop(image_id, None)


def _references(names: Sequence[str]) -> set[str]:
    """Return the canonical names and bare digests by which a task may refer to an image.

    Digests are needed because the local name of an image from the cluster's registry differs from
    its name in the job.
    """
    return {canonical(name) for name in names} | ({digest_named(name) for name in names} - {""})


def _foreign_name(names: Sequence[str], ours: Sequence[str]) -> str:
    """Return an image name that Cube did not assign, or "" if there is none.

    Digest references are ignored if Cube pulled from the same repository, because the pull itself
    creates them.
    """
    repositories = {_normalized_repository(name) for name in ours}
    for name in names:
        full = canonical(name)
        if full not in ours and (
            "@" not in full or _normalized_repository(full) not in repositories
        ):
            return name
    return ""


def _normalized_repository(name: str) -> str:
    """Return the repository of `name`, without the port if it is a node's local registry.

    Agents that share an engine each pull through their own port.
    """
    registry, _, path = repository(name).partition("/")
    return f"127.0.0.1/{path}" if registry.startswith("127.") else f"{registry}/{path}"


def free_space_target_bytes(space: DiskSpace, settings: ImageSettings) -> int:
    """Return the free space threshold for removing images, or 0 if cleanup is disabled.

    The threshold is high enough that unused images are removed before the node has to reject tasks
    (see `LowSpaceDetector`).
    """
    if settings.disk_percent >= NEVER_PERCENT:
        return 0
    by_percent = space.total_bytes * (100 - settings.disk_percent) // 100
    return min(space.total_bytes, max(by_percent, settings.free_min_bytes * CLEAR_PERCENT // 100))
