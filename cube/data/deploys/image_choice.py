"""Choose the images that a deploy runs.

A tag is shared by all projects and moves with every push, so it does not identify a project's build.
A deploy that builds an image therefore names it by its digest. One that could have built it, but has
not, keeps the running image, unless a user has pushed the tag. Only other images follow their tags.
"""

from collections.abc import Iterator, Mapping, Sequence

from cube.model.cluster import Job, JobVersion
from cube.model.commands import SubmitJob
from cube.model.images.repository import Repositories, is_published, resolve_tag, short
from cube.model.spelling import Spelling

ROLLED_BACK_MAX = 128  # digests per job; the oldest are forgotten


def pins(repositories: Repositories, body: SubmitJob, newest: JobVersion | None) -> dict[str, str]:
    """Return the digests that are fixed for the version after `newest`, by image name.

    An image whose tag was removed keeps its digest. The nodes resolve the images that are missing.
    """
    old_pins = {} if newest is None else newest.pins
    running = {} if newest is None else newest.digests
    pinned_from_registry = () if newest is None else newest.looked_up
    unchanged = _unchanged_images(repositories, body, running)
    groups = body.spec.groups.values()
    always_pulled = {group.image for group in groups if group.docker.pull == "always"}

    def pin(image: str) -> str:
        if image in unchanged:
            return old_pins.get(image, "")
        if digest := body.builds.get(image) or resolve_tag(repositories, image):
            return digest
        in_registry = body.tags.get(image, "")
        if in_registry and running.get(image, "") not in ("", in_registry):
            return in_registry
        if image in pinned_from_registry and image not in always_pulled:
            return ""  # a pin from an external registry lasts for one version
        return old_pins.get(image, "")

    images = sorted({group.image for group in groups})
    return {image: digest for image in images if (digest := pin(image))}


def kept_digests(
    repositories: Repositories, body: SubmitJob, newest: JobVersion | None
) -> dict[str, str]:
    """Return the running digest of each image that the deploy neither builds nor names."""
    running = {} if newest is None else newest.digests
    used = {group.image for group in body.spec.groups.values()}
    unchanged = _unchanged_images(repositories, body, running) & used
    return {image: running[image] for image in sorted(unchanged) if image in running}


def _unbuilt_images(body: SubmitJob) -> set[str]:
    """Return the images that the deploy could have built, but has not."""
    return {image for image, digest in body.builds.items() if not digest}


def _unchanged_images(own: Repositories, body: SubmitJob, running: Mapping[str, str]) -> set[str]:
    # With `pull_policy: always`, a service that can be built follows its external registry.
    unbuilt = _unbuilt_images(body).intersection(running).difference(body.tags)
    unpublished = (image for image in unbuilt if not is_published(own, image))
    return {*body.same_images, *unpublished}


def commit_of(body: SubmitJob, pinned: Mapping[str, str], earlier: Sequence[JobVersion]) -> str:
    """Return the Git commit that a submitted version runs, or "" if it is unknown.

    That is the commit of the deploy's files only if it has built all of the project's own images.
    """
    unbuilt = {image: pinned[image] for image in _unbuilt_images(body).intersection(pinned)}
    if not unbuilt:
        return body.commit
    alike = (entry for entry in reversed(earlier) if unbuilt.items() <= entry.digests.items())
    return next((entry.commit for entry in alike), "")


def rolled_back_after(job: Job, entry: JobVersion, *, is_rollback: bool) -> dict[str, int]:
    """Return the value of Job.rolled_back once `entry` has become the job's newest version."""
    running = set(entry.digests.values())
    found = dict(job.rolled_back)
    # Undoing an earlier rollback does not mean that the current build is bad.
    if is_rollback and running.isdisjoint(found):
        found |= dict.fromkeys(job.versions[-1].pins.values(), job.version)
    remaining = [(digest, version) for digest, version in found.items() if digest not in running]
    remaining.sort(key=lambda item: (item[1], item[0]))
    return dict(remaining[-ROLLED_BACK_MAX:])


def revived_builds(job: Job, digests: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence for each of these images, by name, that a rollback of the job has replaced."""
    for image, digest in sorted(digests.items()):
        if version := job.rolled_back.get(digest):
            yield f"{image} ({short(digest)}) is the build of v{version}, which was rolled back"


def ignored_builds(
    repositories: Repositories, body: SubmitJob, newest: JobVersion | None, spelling: Spelling
) -> Iterator[str]:
    """Yield a warning for each image that is kept, although a deploy has built it again since."""
    kept = kept_digests(repositories, body, newest)
    groups = {group.image: name for name, group in sorted(body.spec.groups.items(), reverse=True)}
    for image in sorted(kept.keys() & body.builds.keys()):
        if resolve_tag(repositories, image) not in ("", kept[image]):
            yield (
                f"{spelling.group(groups[image], 'image')}: keeps its image, although {image} now "
                "names another build; to deploy the code in this directory, add --build"
            )
