"""Choose the images that a deploy runs.

A tag is shared by all projects and moves with every push, so it does not identify a project's build.
A deploy that builds an image therefore names it by its digest. One that could have built it, but has
not, keeps the running image, unless a user has pushed the tag, or it repeats a deploy that has just
failed. Other images of the cluster's own store follow their tags.

An external image keeps the digest that the job last had for its name, whichever group used it, until
a deploy looks its tag up. The nodes' own tags therefore matter only for a name that is new to the job.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.commands import SubmitJob
from cube.model.images.references import canonical, digest_in
from cube.model.images.repository import Repositories, is_published, resolve_tag, short
from cube.model.job import GroupSpec, JobSpec
from cube.model.levels import LEVEL_0_8
from cube.model.spelling import Spelling
from cube.model.storage.volumes import retired_id

ROLLED_BACK_MAX = 128  # digests per job; the oldest are forgotten


class LastUse(NamedTuple):
    """The digest that a job last had for an external image, and whether it was pinned."""

    digest: str
    is_pinned: bool = False


def last_uses(state: ClusterState, spec: JobSpec) -> dict[str, LastUse]:
    """Return the last use of each of the spec's external images by the job of that name."""
    job = state.job_named(spec.name)
    used = {group.image for group in spec.groups.values()} - {""}
    history = [_of_removed_job(state, spec.name), *map(_external, job.versions if job else ())]
    found: dict[str, LastUse] = {}
    for uses in history:
        respelled = {canonical(image): uses[image] for image in sorted(uses)}
        for image in sorted(used):
            if use := uses.get(image) or respelled.get(canonical(image)):
                found[image] = use
    return found


def _external(entry: JobVersion) -> dict[str, LastUse]:
    stored = set(entry.pinned) - set(entry.looked_up)
    return {
        image: LastUse(digest, image in entry.pinned)
        for image, digest in entry.digests.items()
        if image not in stored
    }


def _of_removed_job(state: ClusterState, name: str) -> dict[str, LastUse]:
    """Return the images that last ran on the volumes which a job of this name has left."""
    volumes = state.volumes.get(retired_id(name), {}).values()
    references = sorted(volume.image for volume in volumes if volume.image)
    return {one.partition("@")[0]: LastUse(digest_in(one)) for one in references}


def tags_to_look_up(state: ClusterState, spec: JobSpec, pulled: Collection[str]) -> dict[str, str]:
    """Return the external images whose tags a deploy follows, each with a group that uses it.

    `pulled` holds the images whose newest digest the user has asked for.
    """
    job = state.job_named(spec.name)
    running = {} if job is None else job.versions[-1].digests
    known = last_uses(state, spec)

    def is_followed(group: GroupSpec) -> bool:
        image = group.image
        if not image or digest_in(image) or resolve_tag(state.repositories, image):
            return False
        if state.is_own_name(image):
            return False
        if group.docker.pull == "always":
            return image in known or image in running or image in pulled
        # A registry's image of the same name may have nothing to do with these.
        is_own = group.docker.pull == "never" or image in running
        return image in pulled and (image in known or not is_own)

    return {group.image: name for name, group in sorted(spec.groups.items()) if is_followed(group)}


def pins_of_deploy(state: ClusterState, body: SubmitJob) -> dict[str, str]:
    """Return the digests that are fixed for the submitted version, by image name."""
    job = state.job_named(body.spec.name)
    found = pins(state.repositories, body, None if job is None else job.versions[-1])
    if state.level < LEVEL_0_8:
        return found
    last = last_uses(state, body.spec)
    kept = {image: use.digest for image, use in last.items() if use.is_pinned}
    followed = {group.image for group in body.spec.groups.values()}.difference(body.same_images)
    moved = {
        image: digest
        for image, digest in body.tags.items()
        if image in followed and digest != last.get(image, LastUse("")).digest
    }
    retried = {
        image: digest
        for image, digest in failed_pins(state, body.spec).items()
        if image in _unbuilt_images(body) and resolve_tag(state.repositories, image) == digest
    }
    return dict(sorted((kept | moved | found | retried).items()))


def failed_pins(state: ClusterState, spec: JobSpec) -> dict[str, str]:
    """Return the pinned images of the version that Cube has just rolled back, if it had this spec.

    Deploying that spec is another attempt, for example after a repair of the data.
    """
    job = state.job_named(spec.name)
    if job is None or job.deployment is None:
        return {}
    version = job.deployment.rolls_back
    failed = job.entry_of(version)
    is_given_up = any(one.version == version and one.is_given_up for one in job.deployments)
    return failed.pins if failed and failed.spec == spec and not is_given_up else {}


def moved_tags(before: JobVersion, after: JobVersion) -> dict[str, tuple[str, str]]:
    """Return the old and the new digest of each image that keeps its name but is another.

    The old digest is empty if it is unknown.
    """
    old = {
        group.image: before.digests.get(group.image, "") for group in before.spec.groups.values()
    }
    return {
        image: (old[image], digest)
        for image, digest in sorted(after.digests.items())
        if old.get(image, digest) != digest and not before.same_digest(after, image)
    }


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


def ignored_builds(state: ClusterState, body: SubmitJob, spelling: Spelling) -> Iterator[str]:
    """Yield a warning for each image that is kept, although a deploy has built it again since."""
    job = state.job_named(body.spec.name)
    kept = kept_digests(state.repositories, body, None if job is None else job.versions[-1])
    chosen = kept | pins_of_deploy(state, body)
    groups = {group.image: name for name, group in sorted(body.spec.groups.items(), reverse=True)}
    for image in sorted(kept.keys() & body.builds.keys()):
        if resolve_tag(state.repositories, image) not in ("", chosen[image]):
            yield (
                f"{spelling.group(groups[image], 'image')}: keeps its image, although {image} now "
                "names another build; to deploy the code in this directory, add --build"
            )
