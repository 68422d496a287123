"""Pin each version of a job to the image digests that it runs.

A tag can be moved to another image at any time. A version therefore records the first digest that a
node reports for the tag. That digest is then used on every node, in every slot and after every
restart. A new version resolves the tag again, except for groups whose tasks keep running.

An image in the cluster's own registry is pinned when the job is submitted, before any node runs it.
Later changes to the job, other than a restart, keep that pin. An external image is also pinned on
submission if its registry was queried and returned a digest that differs from the running one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType

import msgspec

from cube.model.cluster import Job, JobVersion
from cube.model.commands import SubmitJob
from cube.model.images.references import digest_in, is_digest
from cube.model.images.repository import has, resolve_tag
from cube.model.job import JobSpec
from cube.model.task import Task
from cube.statemachine.draft import Draft


def pins_of(entry: JobVersion) -> dict[str, str]:
    """Return the digests that were pinned when the version was submitted, by image name."""
    return {image: entry.digests[image] for image in entry.pinned}


def with_pins(entry: JobVersion, found: dict[str, str]) -> JobVersion:
    """Return a copy of the job version that has only the given pinned digests."""
    return msgspec.structs.replace(entry, digests=found, pinned=tuple(found))


def pins(
    draft: Draft,
    spec: JobSpec,
    newest: JobVersion | None,
    same: Collection[str] = (),
    tags: Mapping[str, str] = MappingProxyType({}),
) -> dict[str, str]:
    """Return the pinned digests, by image name, for a new version that follows `newest`.

    Images listed in `same`, and images whose tag was removed, keep their previous digest. `tags`
    holds the images' current digests in their registries, if they were looked up (see SubmitJob).
    """
    before = {} if newest is None else pins_of(newest)
    known = {} if newest is None else newest.digests
    always = {group.image for group in spec.groups.values() if group.docker.pull == "always"}
    by_image = {}
    for image in sorted({group.image for group in spec.groups.values()}):
        digest = "" if image in same else resolve_tag(draft.repositories, image)
        if (
            not digest
            and image not in same
            and known.get(image, "") not in ("", tags.get(image, ""))
        ):
            digest = tags.get(image, "")
        if newest is None or image not in newest.looked_up or image in always or image in same:
            digest = digest or before.get(image, "")
        if digest:
            by_image[image] = digest
    return by_image


def pins_for_restart(draft: Draft, newest: JobVersion) -> dict[str, str]:
    """Return the pinned digests for a job restart.

    Images from external registries are left out, because only nodes query those registries.
    """
    found = pins(draft, newest.spec, newest)
    return {image: digest for image, digest in found.items() if image not in newest.looked_up}


def platforms(body: SubmitJob, newest: JobVersion | None) -> dict[str, tuple[str, ...]]:
    """Return the known platforms of the submitted job's external images, by image name."""
    known = {**({} if newest is None else newest.platforms), **body.platforms}
    used = sorted({group.image for group in body.spec.groups.values()})
    return {image: known[image] for image in used if image in known}


def looked_up(draft: Draft, pinned: Mapping[str, str]) -> tuple[str, ...]:
    """Return the pinned images that come from external registries."""
    return tuple(
        [image for image, digest in pinned.items() if not has(draft.repositories, image, digest)]
    )


def record(draft: Draft, task: Task) -> None:
    """Record the task's image digest in each compatible job version that does not have a digest yet."""
    job = draft.job(task.job_id)
    if job is None or not is_digest(task.image_digest):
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
