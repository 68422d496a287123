"""Which image a version of a job runs: the first digest that a node reports for its tag, everywhere.

A tag may come to mean another image at any time. What a version ran first it runs on every node, in every
slot and after every restart; a new version asks anew, but for the groups whose tasks go on.

An image that the cluster has itself is known before any node runs it: submitting a job pins it to what its
tag means then, and all that is done to the job later keeps that, but for a restart. So is one whose
registry was asked, when that has another one by now than the job runs.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType

import msgspec

from cube.model.cluster import Job, JobVersion
from cube.model.images.references import digest_in, is_digest
from cube.model.images.repository import has, meant
from cube.model.job import JobSpec
from cube.model.task import Task
from cube.statemachine.draft import Draft


def pins_of(entry: JobVersion) -> dict[str, str]:
    """By image: its digest, for those that were known when the version was submitted."""
    return {image: entry.digests[image] for image in entry.pinned}


def with_pins(entry: JobVersion, found: dict[str, str]) -> JobVersion:
    """That version, with these (pins_of) and no others."""
    return msgspec.structs.replace(entry, digests=found, pinned=tuple(found))


def pins(
    draft: Draft,
    spec: JobSpec,
    newest: JobVersion | None,
    same: Collection[str] = (),
    tags: Mapping[str, str] = MappingProxyType({}),
) -> dict[str, str]:
    """The same for a version that is submitted now, after `newest`. An image whose tag is gone stays what
    it was, as `same` do. `tags`: see SubmitJob."""
    before = {} if newest is None else pins_of(newest)
    known = {} if newest is None else newest.digests
    always = {group.image for group in spec.groups.values() if group.docker.pull == "always"}
    found = {}
    for image in sorted({group.image for group in spec.groups.values()}):
        digest = "" if image in same else meant(draft.repositories, image)
        if (
            not digest
            and image not in same
            and known.get(image, "") not in ("", tags.get(image, ""))
        ):
            digest = tags.get(image, "")
        if newest is None or image not in newest.looked_up or image in always or image in same:
            digest = digest or before.get(image, "")
        if digest:
            found[image] = digest
    return found


def pins_anew(draft: Draft, newest: JobVersion) -> dict[str, str]:
    """The same when the job is restarted: only nodes ask other registries."""
    found = pins(draft, newest.spec, newest)
    return {image: digest for image, digest in found.items() if image not in newest.looked_up}


def looked_up(draft: Draft, pinned: Mapping[str, str]) -> tuple[str, ...]:
    """JobVersion.looked_up."""
    return tuple(
        [one for one, digest in pinned.items() if not has(draft.repositories, one, digest)]
    )


def record(draft: Draft, task: Task) -> None:
    """The versions that the task may go on in know the digest of its image, unless they know one."""
    job = draft.job(task.job_id)
    if job is None or not is_digest(task.image_digest):
        return
    known = {
        entry.version: _with(entry, task.group, task.image_digest)
        for entry in job.versions
        if job.same_container(task.group, task.version, entry.version)
    }
    versions = tuple(known.get(entry.version, entry) for entry in job.versions)
    if versions == job.versions:
        return
    draft.put_job(msgspec.structs.replace(job, versions=versions), "")
    parent = draft.job(job.parent) if job.parent else None
    if parent is not None:  # of a run: later runs of the same version have the same image
        versions = tuple(
            _with(entry, task.group, task.image_digest) if entry.version == task.version else entry
            for entry in parent.versions
        )
        draft.put_job(msgspec.structs.replace(parent, versions=versions), "")


def _with(entry: JobVersion, group: str, digest: str) -> JobVersion:
    spec = entry.spec.groups.get(group)
    if spec is None or not spec.image or digest_in(spec.image) or spec.image in entry.digests:
        return entry
    return msgspec.structs.replace(entry, digests={**entry.digests, spec.image: digest})


def inherited(job: Job) -> Job:
    """The newest version has the digests of those groups whose tasks go on in it; of several versions
    the newest one's counts."""
    newest = job.versions[-1]
    for entry in reversed(job.versions[:-1]):
        for name, group in newest.spec.groups.items():
            digest = entry.digests.get(group.image)
            if digest and job.same_container(name, entry.version, newest.version):
                newest = _with(newest, name, digest)
    if newest is job.versions[-1]:
        return job
    return msgspec.structs.replace(job, versions=(*job.versions[:-1], newest))
