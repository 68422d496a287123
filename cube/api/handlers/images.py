"""Handlers for /v1/images, which show the images stored in the cluster and the jobs that use them."""

import re
from collections.abc import Container, Mapping, Sequence

import msgspec

from cube.api import query
from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.errors import Problem, did_you_mean
from cube.api.lookup import shown
from cube.api.render import rfc3339
from cube.data.deploys.image_choice import last_uses, pins_of_deploy
from cube.images.core.blob_placement import COPIES, places, ranked
from cube.model.cluster import ClusterState, Job
from cube.model.commands import RemoveImage, SubmitJob
from cube.model.images.repository import PushedImage, Repository, hub_name, short, split, split_own
from cube.model.job import JobSpec
from cube.model.outcome import Done
from cube.model.spelling import Spelling
from cube.model.storage.bundles import bundles_in, is_bundle_repository
from cube.model.units import listed
from cube.model.views.answers import Page
from cube.model.views.images import ImageRemoved, ImageUserView, ImageView, RepositoryView

_DIGEST_PART = re.compile(r"(?:sha256:)?[0-9a-f]{4,64}")
HINT_TAGS_MAX = 10  # maximum number of tags listed in a hint
NAMED_TAGS_MAX = 3  # maximum number of tags listed in a warning


class _User(msgspec.Struct):
    versions: set[int]
    tasks: int = 0


# maps each image (repository and digest) to its uses, grouped by job
_Users = dict[tuple[str, str], dict[str, _User]]


async def list_images(call: Call) -> Reply[Page[ImageView]]:
    """List the images that the cluster stores, newest first in each repository."""
    state = call.state
    rows, following = await call.in_thread(lambda: _page(state, call.query))
    users = await call.in_thread(lambda: _users(state))
    views = tuple(_view(repository, image, users) for repository, image in rows)
    return call.json(Page(views, following, state.index))


_Row = tuple[Repository, PushedImage]


def _page(state: ClusterState, parameters: Mapping[str, str]) -> tuple[Sequence[_Row], str | None]:
    rows = [
        (repository, image)
        for repository in state.repositories.values()
        for image in repository.versions()
    ]
    return query.sorted_page(rows, _sort_key, parameters)


def _sort_key(row: _Row) -> str:
    """Return a sort key that orders images by repository name, then newest first."""
    repository, image = row
    return f"{repository.name} {(1 << 63) - image.pushed_at_ms:020d} {image.digest}"


async def show_image(call: Call) -> Reply[RepositoryView]:
    """Show a repository with all its images, or a single image selected by tag or digest."""
    repository, image = _find(call)
    users = await call.in_thread(lambda: _users(call.state))
    images = [image] if image else repository.versions()[::-1]
    sizes = {blob.digest: blob.size_bytes for version in images for blob in version.blobs}
    view = RepositoryView(
        name=repository.name,
        size_bytes=sum(sizes.values()),
        images=tuple(
            msgspec.structs.replace(
                _view(repository, version, users), nodes=_holders(call.state, version)
            )
            for version in images
        ),
    )
    return call.json(view)


def check_own_names(
    call: Call, body: SubmitJob, spelling: Spelling, to_build: Container[str] = ()
) -> None:
    """Raise Problem if the cluster lacks an image whose name it has had. See is_own_name."""
    state = call.whole_state
    known = {*pins_of_deploy(state, body), *last_uses(state, body.spec)}
    for name, group in body.spec.groups.items():
        image = group.image
        is_pulled = image not in known and image not in to_build and group.docker.pull != "never"
        if is_pulled and state.is_own_name(image):
            repository = call.state.repositories.get(hub_name(image))
            tags = list(reversed(repository.tags)) if repository else []
            others = f" (it has the tags {listed(tags, NAMED_TAGS_MAX)})" if tags else ""
            raise Problem(
                "refused",
                f"{spelling.group(name, 'image')}: this cluster has no {image}{others}, and does not "
                "pull its own images' names from Docker Hub, where a stranger may have them",
                hint=f"build or push the image; to pull it anyway, name it docker.io/{image}",
            )


def check_bundles(state: ClusterState, spec: JobSpec) -> None:
    """Raise Problem if the job mounts a bundle that the caller cannot see in the cluster."""
    for name, digest in bundles_in(spec):
        repository = state.repositories.get(name) if is_bundle_repository(name) else None
        if repository is None or all(image.digest != digest for image in repository.images):
            raise Problem(
                "invalid",
                f"this cluster does not have the files {shown(name)}@{short(digest)}",
                hint="run the compose file with `cube run`, which sends them",
            )


def _holders(state: ClusterState, image: PushedImage) -> tuple[str, ...]:
    """Return the names of the nodes that should store the image's blobs."""
    nodes = places(state)
    found = {node for blob in image.blobs for node in ranked(blob.digest, nodes)[:COPIES]}
    return tuple(sorted(state.nodes[node].name for node in found))


async def remove_image(call: Call) -> Reply[ImageRemoved]:
    """Remove an image, by its tag or digest."""
    sent = await read_empty_body(call)
    name = call.path("image")
    repository, reference = split(name)
    if not reference:
        hint = f"DELETE /v1/images/{shown(repository)}:TAG"
        raise Problem("invalid", "a tag or digest is required", hint=hint)
    if not call.is_repeatable:
        await call.find(lambda _: _find(call))
    known = call.state.repositories.get(repository)
    reference = reference if known is None else _full_reference(known, name)
    proposed = await call.propose(RemoveImage(repository, reference), sent)
    assert isinstance(proposed.outcome, Done), proposed.outcome
    return call.json(
        ImageRemoved(name=name, changed=proposed.outcome.changed, index=proposed.index)
    )


def _find(call: Call) -> tuple[Repository, PushedImage | None]:
    """Return the repository named in the path, and the image if the path has a tag or digest.

    Raise Problem if either does not exist.
    """
    known = call.state.repositories
    text = call.path("image")
    name, reference = split(text)
    repository = known.get(name)
    if repository is None:
        hint = did_you_mean(name, known) or "cube image ls"
        raise Problem("not_found", f"this cluster has no image {shown(name)}", hint=hint)
    image = repository.image(_full_reference(repository, text)) if reference else None
    if reference and image is None:
        newest = [
            tag for version in repository.versions()[::-1] for tag in _tags(repository, version)
        ]
        raise Problem(
            "not_found",
            f"this cluster has no image {shown(text)}",
            hint=f"tags of {name}: {', '.join(newest[:HINT_TAGS_MAX]) or 'none'}",
        )
    return repository, image


def _full_reference(repository: Repository, name: str) -> str:
    """Return the tag or digest in `name`, expanding an abbreviated digest copied from a listing."""
    reference = split(name)[1]
    if "@" not in name or not _DIGEST_PART.fullmatch(reference):
        return reference
    start = f"sha256:{reference.removeprefix('sha256:')}"
    matches = [image.digest for image in repository.images if image.digest.startswith(start)]
    if len(matches) > 1:
        raise Problem(
            "ambiguous",
            f"{shown(reference)} matches {len(matches)} images of {repository.name}",
            hint="use more characters of the digest",
        )
    return matches[0] if matches else reference


def _tags(repository: Repository, image: PushedImage) -> tuple[str, ...]:
    return tuple(sorted(tag for tag, digest in repository.tags.items() if digest == image.digest))


def _view(repository: Repository, image: PushedImage, users: _Users) -> ImageView:
    used = users.get((repository.name, image.digest), {})
    return ImageView(
        repository=repository.name,
        tags=_tags(repository, image),
        digest=image.digest,
        size_bytes=image.size_bytes,
        platforms=image.platforms,
        pushed_at=rfc3339(image.pushed_at_ms),
        actor=image.actor,
        used_by=tuple(
            ImageUserView(job=job, versions=tuple(sorted(usage.versions)), tasks=usage.tasks)
            for job, usage in sorted(used.items())
        ),
        tasks=sum(usage.tasks for usage in used.values()),
    )


def _users(state: ClusterState) -> _Users:
    """Find the job versions and tasks that use each of the cluster's images.

    This scans every version of every job, but only the tasks of jobs that use such an image.
    """
    digests = {
        image.digest for repository in state.repositories.values() for image in repository.images
    }
    found: _Users = {}
    for job in state.jobs.values() if digests else ():
        if not job.deleted:
            _add_users(state, job, digests, found)
    return found


def _add_users(state: ClusterState, job: Job, digests: set[str], found: _Users) -> None:
    has_any = False
    for entry in () if job.parent else job.versions:
        for used in entry.own_images(digests):
            users = found.setdefault(used, {})
            users.setdefault(job.name, _User(set())).versions.add(entry.version)
            has_any = True
    if not has_any and not job.parent:
        return
    for task_id in state.ids_of_job(job.id):
        task = state.tasks[task_id]
        group = None if task.ended else state.group_of(task)
        own = None if group is None else split_own(group.image)
        digest = "" if own is None else state.digest_for(task)
        if own is not None and digest in digests:
            users = found.setdefault((own[0], digest), {})
            user = users.setdefault(job.name, _User(set()))
            user.versions.add(task.version)
            user.tasks += 1
