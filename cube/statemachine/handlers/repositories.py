"""Handlers for the cluster's own image registry.

The state only lists the images; their data is stored on nodes. An image used by any retained job
version is kept, because a rollback could need it. Of the other images in a repository, each push
keeps only the newest few.
"""

from collections.abc import Collection, Mapping, Sequence

import msgspec

from cube.model import commands as c
from cube.model.images.repository import (
    BLOB_DIGEST,
    BLOBS_IN_ALL_MAX,
    BLOBS_MAX,
    IMAGES_MAX,
    MEDIA_TYPE_CHARS_MAX,
    PLATFORM_CHARS_MAX,
    PLATFORMS_MAX,
    REFERRERS_MAX,
    REPOSITORIES_MAX,
    TAG,
    TAGS_MAX,
    PushedImage,
    Repository,
    hub_name,
    is_repository,
    short,
)
from cube.model.levels import LEVEL_0_7, LEVEL_0_8
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.bundles import is_bundle_repository, repository_of
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.apps import shown_job

LISTED_JOBS_MAX = 5  # maximum number of jobs listed in a message
BUNDLE_GRACE_MS = 3_600_000  # a new bundle may belong to a deploy that is still sending others


def change(draft: Draft, body: c.PushImage | c.RemoveImage) -> Outcome:
    match body:
        case c.PushImage():
            return _push(draft, body)
        case c.RemoveImage():
            return _remove(draft, body)


# Pushing images


def _push(draft: Draft, body: c.PushImage) -> Outcome:
    """Add the image to its repository, tag it if requested, and prune unused older images."""
    error = _validation_error(body)
    if error:
        return Rejected(RejectReason.INVALID, error)
    before = draft.repositories.get(body.repository) or Repository(name=body.repository)
    image = msgspec.structs.replace(body.image, pushed_at_ms=draft.now_ms, actor=draft.actor)
    others = tuple(other for other in before.images if other.digest != image.digest)
    after = msgspec.structs.replace(before, images=(*others, image))
    if body.tag:
        is_published = draft.level >= LEVEL_0_7 and not body.is_build
        after = _tagged(after, body.tag, image.digest, is_published=is_published)
    # The parts of a multi-platform image are pushed first, untagged, and do not count as versions.
    # Bundles are removed when their job changes, because a job may need any number of new ones.
    is_bundle = is_bundle_repository(after.name)
    if (body.tag and not is_bundle) or len(after.images) > IMAGES_MAX:
        after = _without_old(draft, after, body.keep)
    over = _over_limits(draft, after)
    if over:
        return Rejected(RejectReason.LIMIT, over)
    draft.repositories[after.name] = after
    announce(draft, "image_pushed", f"{after.name}:{body.tag}" if body.tag else after.name)
    return Done()


def _validation_error(body: c.PushImage) -> str:
    image = body.image
    digests = {blob.digest for blob in image.blobs}
    if not is_repository(body.repository):
        return "invalid repository name"
    if body.tag and TAG.fullmatch(body.tag) is None:
        return "invalid tag"
    if image.digest not in digests or len(digests) != len(image.blobs):
        return "an image must list each blob once, including its manifest"
    if len(digests) > BLOBS_MAX:
        return f"an image can have at most {BLOBS_MAX} blobs"
    if any(BLOB_DIGEST.fullmatch(digest) is None for digest in digests):
        return "invalid digest"
    if any(blob.size_bytes < 0 for blob in image.blobs):
        return "invalid size"
    if len(image.media_type) > MEDIA_TYPE_CHARS_MAX:
        return "invalid media type"
    names = [platform for platform in image.platforms if len(platform) <= PLATFORM_CHARS_MAX]
    if len(names) != len(image.platforms) or len(names) > PLATFORMS_MAX:
        return f"an image can have at most {PLATFORMS_MAX} platforms"
    return "" if body.keep > 0 else "at least one image must be kept"


def _tagged(repository: Repository, tag: str, digest: str, *, is_published: bool) -> Repository:
    """Return the repository with the tag added, dropping the oldest tags if there are too many.

    The limit matters because an unchanged image may get a new tag for every commit.
    """
    tags = {**repository.tags, tag: digest}
    order = [name for name in repository.tag_order if name in tags and name != tag] + [tag]
    order = order[-TAGS_MAX:]
    tags = {name: tags[name] for name in order}
    published = [name for name in repository.published if name in tags and name != tag]
    if is_published:
        published.append(tag)
    return msgspec.structs.replace(
        repository, tags=tags, tag_order=tuple(order), published=tuple(published)
    )


def _over_limits(draft: Draft, after: Repository) -> str:
    others = [other for other in draft.repositories.values() if other.name != after.name]
    if len(others) >= REPOSITORIES_MAX:
        return f"the cluster has reached the limit of {REPOSITORIES_MAX} repositories"
    if len(after.images) > IMAGES_MAX:
        return f"{after.name} has reached the limit of {IMAGES_MAX} images"
    if (
        sum(len(image.blobs) for repository in (*others, after) for image in repository.images)
        > BLOBS_IN_ALL_MAX
    ):
        return f"the cluster's images would exceed the limit of {BLOBS_IN_ALL_MAX} blobs"
    return ""


def _without_old(draft: Draft, repository: Repository, keep: int) -> Repository:
    """Return the repository with unused images removed, except for the newest `keep` images.

    Tagged images are pruned too.
    """
    versions = repository.versions()
    digests = {image.digest for image in repository.images}
    referrers = [image for image in repository.images if image.subject in digests]
    # Each platform variant counts as a separate image, so keep fewer versions of an image that has
    # many platforms.
    keep = min(keep, IMAGES_MAX * len(versions) // len(repository.images))
    if len(versions) <= keep and len(referrers) <= REFERRERS_MAX:
        return repository
    needed = _users(draft, repository)
    removed = [image for image in versions[:-keep] if image.digest not in needed]
    for image in removed:
        for name in _names(repository, image):
            announce(draft, "image_removed", name, f"only the newest {keep} images are kept")
    removed += [image for image in referrers[:-REFERRERS_MAX] if image.digest not in needed]
    return _without_images(repository, removed, needed)


# Removing images


def _remove(draft: Draft, body: c.RemoveImage) -> Outcome:
    """Remove a tag, or remove an image by digest together with all its tags.

    Removing an image's last tag also removes the image.
    """
    repository = draft.repositories.get(body.repository)
    if repository is None:
        return Rejected(RejectReason.NOT_FOUND, f"this cluster has no image {body.repository}")
    image = repository.image(body.reference)
    is_digest = BLOB_DIGEST.fullmatch(body.reference) is not None
    name = f"{repository.name}{'@' if is_digest else ':'}{body.reference}"
    display_name = f"{repository.name}@{short(body.reference)}" if is_digest else name
    if image is None:
        return Rejected(RejectReason.NOT_FOUND, f"this cluster has no image {display_name}")
    if not is_digest and list(repository.tags.values()).count(image.digest) > 1:
        tags = {tag: digest for tag, digest in repository.tags.items() if tag != body.reference}
        draft.repositories[repository.name] = msgspec.structs.replace(repository, tags=tags)
        announce(draft, "image_removed", name)
        return Done()
    needed = _users(draft, repository)
    users = {shown_job(draft, job): used for job, used in needed.get(image.digest, {}).items()}
    if users:
        return Rejected(
            RejectReason.REFUSED,
            f"{display_name} is used by {_format_users(users)}; images are kept as long as a job "
            "could be rolled back to them",
        )
    whole = next((other for other in repository.images if _is_part(image, other)), None)
    if whole is not None:
        of = _names(repository, whole)[0]
        return Rejected(
            RejectReason.REFUSED, f"{display_name} is part of {of}; remove that image instead"
        )
    _put(draft, _without_images(repository, [image], needed))
    announce(draft, "image_removed", name)
    return Done()


def remove_unused(draft: Draft, digests: Mapping[str, Collection[str]]) -> Done:
    """Remove the images with these digests, by repository, except those that are still needed.

    The jobs are read only once, because this runs on the Raft thread for thousands of images.
    """
    found = [one for one in map(draft.repositories.get, sorted(digests)) if one is not None]
    users = _users_by_repository(draft, found)
    is_changed = False
    for repository in found:
        needed = users[repository.name]
        doomed = set(digests[repository.name]).difference(needed)
        staying = (image for image in repository.images if image.digest not in doomed)
        doomed -= {blob.digest for image in staying for blob in image.blobs}
        if removed := [image for image in repository.images if image.digest in doomed]:
            _put(draft, _without_images(repository, removed, needed))
            is_changed = True
        for image in removed:
            announce(draft, "image_removed", _untagged_name(repository, image))
    return Done(changed=is_changed)


def remove_old_bundles(draft: Draft, job: str) -> None:
    """Remove the job's bundles that no retained version uses."""
    repository = draft.repositories.get(repository_of(job))
    if repository is not None:
        before_ms = draft.now_ms - BUNDLE_GRACE_MS
        old = [image.digest for image in repository.images if image.pushed_at_ms < before_ms]
        remove_unused(draft, {repository.name: old})


def _untagged_name(repository: Repository, image: PushedImage) -> str:
    """Return an image's name for an event. A bundle's digest would let viewers test a guess."""
    is_bundle = is_bundle_repository(repository.name)
    return repository.name if is_bundle else f"{repository.name}@{image.digest}"


def _put(draft: Draft, repository: Repository) -> None:
    if repository.images:
        draft.repositories[repository.name] = repository
        return
    draft.repositories.discard(repository.name)
    name = hub_name(repository.name)
    if draft.level >= LEVEL_0_8 and name and not is_bundle_repository(name):
        names = [*(other for other in draft.trust.former_images if other != name), name]
        # Forget names without a namespace first: previews leave many, and strangers cannot take them.
        names.sort(key=lambda other: "/" in other)
        former = tuple(names[-REPOSITORIES_MAX:])
        draft.trust = msgspec.structs.replace(draft.trust, former_images=former)


def _is_part(image: PushedImage, whole: PushedImage) -> bool:
    is_other = image.digest != whole.digest
    return is_other and any(blob.digest == image.digest for blob in whole.blobs)


def _format_users(users: dict[str, list[int]]) -> str:
    """Format jobs and their versions, for example `shop (v2, v3) and blog (v1)`."""
    labels = [
        f"{job} ({', '.join(f'v{version}' for version in sorted(users[job]))})"
        for job in sorted(users)
    ]
    if len(labels) > LISTED_JOBS_MAX:
        labels = [*labels[:LISTED_JOBS_MAX], f"{len(labels) - LISTED_JOBS_MAX} more"]
    return " and ".join(part for part in (", ".join(labels[:-1]), labels[-1]) if part)


# Helpers for pushing and removing images


def _users(draft: Draft, repository: Repository) -> dict[str, dict[str, list[int]]]:
    """Return a mapping from each image digest in the repository to the job versions using it."""
    return _users_by_repository(draft, [repository])[repository.name]


def _users_by_repository(
    draft: Draft, repositories: Sequence[Repository]
) -> dict[str, dict[str, dict[str, list[int]]]]:
    digests = {image.digest for repository in repositories for image in repository.images}
    users: dict[str, dict[str, dict[str, list[int]]]] = {one.name: {} for one in repositories}
    for job in draft.jobs_with_images():
        for entry in job.versions:
            for name, digest in entry.own_images(digests):
                if name in users:
                    versions = users[name].setdefault(digest, {}).setdefault(job.name, [])
                    if entry.version not in versions:
                        versions.append(entry.version)
    return users


def _names(repository: Repository, image: PushedImage) -> list[str]:
    """Return the image's tagged names, or its digest reference if it has no tags."""
    tags = sorted(tag for tag, digest in repository.tags.items() if digest == image.digest)
    return [f"{repository.name}:{tag}" for tag in tags] or [f"{repository.name}@{image.digest}"]


def _without_images(
    repository: Repository, removed: list[PushedImage], needed: Collection[str]
) -> Repository:
    """Return the repository with these images removed.

    Their tags, their referrers and any parts that no other image uses are removed too.
    """
    digests = {image.digest for image in removed}
    digests |= {
        image.digest
        for image in repository.images
        if image.subject in digests and image.digest not in needed
    }
    left = [image for image in repository.images if image.digest not in digests]
    tags = {tag: digest for tag, digest in repository.tags.items() if digest not in digests}
    parts = {blob.digest for image in removed for blob in image.blobs}
    parts -= {blob.digest for image in left for blob in image.blobs if blob.digest != image.digest}
    parts -= {*tags.values(), *needed}
    images = tuple(image for image in left if image.digest not in parts)
    return msgspec.structs.replace(repository, images=images, tags=tags)
