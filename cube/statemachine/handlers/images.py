"""Pin each version of a job to the image digests that it runs.

A tag can be moved to another image at any time. A job therefore records the first digest that a node
reports for the tag. That digest is then used on every node, in every slot, after every restart and
in later versions.

An image in the cluster's own registry is pinned when the job is submitted, before any node runs it.
An external image is also pinned on submission if its registry was queried and returned a digest that
differs from the running one. cube.data.deploys.image_choice chooses these digests.
"""

from collections.abc import Mapping

import msgspec

from cube.data.deploys.image_choice import commit_of, kept_digests, last_uses, pins, pins_of_deploy
from cube.model.cluster import Job, JobVersion
from cube.model.commands import SubmitJob
from cube.model.ids import JobId
from cube.model.images.references import digest_in, is_digest, pinned
from cube.model.images.repository import has
from cube.model.levels import LEVEL_0_7, LEVEL_0_8
from cube.model.outcome import Rejected, RejectReason
from cube.model.task import Task
from cube.statemachine.draft import Draft


def with_pins(entry: JobVersion, found: dict[str, str]) -> JobVersion:
    """Return a copy of the job version that has only the given pinned digests."""
    return msgspec.structs.replace(entry, digests=found, pinned=tuple(found))


def of_submission(draft: Draft, job: Job | None, body: SubmitJob, entry: JobVersion) -> JobVersion:
    """Return the submitted version with its digests, and with the commit that they came from."""
    newest = None if job is None else job.versions[-1]
    entry = with_pins(entry, pins_of_deploy(draft.base, body))
    if draft.level < LEVEL_0_7:
        return entry
    digests = kept_digests(draft.repositories, body, newest) | entry.digests
    commit = commit_of(body, entry.pins, () if job is None else job.versions)
    entry = msgspec.structs.replace(entry, digests=digests, commit=commit)
    if draft.level < LEVEL_0_8:
        return entry
    last = {image: use.digest for image, use in last_uses(draft.base, body.spec).items()}
    external = looked_up(draft, entry.pins)
    return msgspec.structs.replace(entry, digests=last | digests, looked_up=external)


def missing_build(draft: Draft, body: SubmitJob) -> Rejected | None:
    """Reject a deploy whose build is no longer in the cluster."""
    for image, digest in sorted(body.builds.items()):
        if digest and not has(draft.repositories, image, digest):
            return Rejected(
                RejectReason.REFUSED,
                f"this deploy's build of {image} is not in the cluster; deploy again with --build",
            )
    return None


def for_restart(draft: Draft, newest: JobVersion) -> JobVersion:
    """Return the version with the digests that a restart runs.

    Under Cube 0.6, a restart resolved all tags again.
    """
    if draft.level >= LEVEL_0_7:
        return newest
    found = pins(draft.repositories, SubmitJob(newest.spec, JobId("")), newest)
    own = {image: digest for image, digest in found.items() if image not in newest.looked_up}
    return with_pins(newest, own)


def platforms(body: SubmitJob, newest: JobVersion | None) -> dict[str, tuple[str, ...]]:
    """Return the known platforms of the submitted job's external images, by image name."""
    known = {**({} if newest is None else newest.platforms), **body.platforms}
    used = sorted({group.image for group in body.spec.groups.values()})
    return {image: known[image] for image in used if image in known}


def looked_up(draft: Draft, digests: Mapping[str, str]) -> tuple[str, ...]:
    """Return the pinned images that come from external registries."""
    return tuple(
        [image for image, digest in digests.items() if not has(draft.repositories, image, digest)]
    )


def record(draft: Draft, task: Task) -> None:
    """Record the task's image digest in each compatible job version that does not have a digest yet."""
    job = draft.job(task.job_id)
    if job is None or not is_digest(task.image_digest):
        return
    if draft.level >= LEVEL_0_8:
        _record_in_all_versions(draft, job, task)
        return
    known = {
        entry.version: _with_digest(entry, task.group, task.image_digest)
        for entry in job.versions
        if job.same_container(task.group, task.version, entry.version)
    }
    versions = tuple(known.get(entry.version, entry) for entry in job.versions)
    if versions == job.versions:
        return
    draft.put_job(msgspec.structs.replace(job, versions=versions), "")
    # An upgrade's version is not the parent's yet, and its number may go to another.
    parent = draft.job(job.parent) if job.parent and not task.is_upgrade else None
    # This job is a cron run. Later runs of the same version must use the same image.
    if parent is not None:
        versions = tuple(
            _with_digest(entry, task.group, task.image_digest)
            if entry.version == task.version
            else entry
            for entry in parent.versions
        )
        draft.put_job(msgspec.structs.replace(parent, versions=versions), "")


def _record_in_all_versions(draft: Draft, job: Job, task: Task) -> None:
    entry = job.entry_of(task.version)
    group = job.group_of(task)
    if entry is None or group is None or not group.image or digest_in(group.image):
        return
    image = group.image
    digest = entry.digests.get(image, task.image_digest)

    def with_digest(other: JobVersion) -> JobVersion:
        if image in other.digests or all(one.image != image for one in other.spec.groups.values()):
            return other
        return msgspec.structs.replace(other, digests={**other.digests, image: digest})

    # Later runs must use the same image. But an upgrade's version is not the parent's yet.
    parent = draft.job(job.parent) if job.parent and not task.is_upgrade else None
    for one in filter(None, (job, parent)):
        if (versions := tuple(map(with_digest, one.versions))) != one.versions:
            draft.put_job(msgspec.structs.replace(one, versions=versions), "")


def _with_digest(entry: JobVersion, group: str, digest: str) -> JobVersion:
    spec = entry.spec.groups.get(group)
    if spec is None or not spec.image or digest_in(spec.image) or spec.image in entry.digests:
        return entry
    return msgspec.structs.replace(entry, digests={**entry.digests, spec.image: digest})


def with_inherited_digests(job: Job) -> Job:
    """Return the job with earlier image digests copied into its newest version.

    A group inherits a digest unless it has changed or the whole job was restarted. The most recent
    version takes precedence.
    """
    newest = job.versions[-1]
    for entry in reversed(job.versions[:-1]):
        if entry.generation != newest.generation:
            continue
        for name, group in newest.spec.groups.items():
            digest = entry.digests.get(group.image)
            if digest and job.same_but_restarted(name, entry.version, newest.version):
                newest = _with_digest(newest, name, digest)
    if newest is job.versions[-1]:
        return job
    return msgspec.structs.replace(job, versions=(*job.versions[:-1], newest))


def keep_with_volumes(draft: Draft, job: Job) -> None:
    """Copy the job's external images to its volumes' records, which outlive its versions."""
    if draft.level < LEVEL_0_8:
        return
    digests = job.versions[-1].digests
    external = {image: pinned(image, digests[image]) for image in looked_up(draft, digests)}
    for volume in draft.volumes_under(job.id):
        group = job.spec.groups.get(volume.group)
        image = "" if group is None else external.get(group.image, "")
        if image != volume.image:
            draft.put_volume(msgspec.structs.replace(volume, image=image))
