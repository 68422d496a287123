"""Say how a job's version differs from the one before it."""

from collections.abc import Iterator

from msgspec.structs import replace

from cube.model.cluster import Job, JobVersion
from cube.model.units import listed

NAMES_SHOWN_MAX = 3


def describe_change(job: Job, version: JobVersion) -> str:
    """Return a short summary such as "new image for web", or "" if the earlier version is gone."""
    before = job.entry_of(version.version - 1)
    if before is None:
        return "first version" if version.version == 1 else ""
    if version.is_rollback:
        earlier = (old for old in reversed(job.versions) if old.version < before.version)
        same = next((old for old in earlier if not any(_changes(old, version))), None)
        failed = (item.rolls_back for item in job.deployments if item.version == version.version)
        why = f" because v{number} failed" if (number := next(failed, 0)) else ""
        return f"the same as v{same.version}; rolled back{why}" if same else f"rolled back{why}"
    names_by_change: dict[str, list[str]] = {}
    for change, name in _changes(before, version):
        names_by_change.setdefault(change, []).append(job.spelling.service(name))
    summary = "; ".join(
        f"{change} {listed(names, NAMES_SHOWN_MAX)}" for change, names in names_by_change.items()
    )
    return summary or "deployed again"


def _changes(before: JobVersion, after: JobVersion) -> Iterator[tuple[str, str]]:
    """Yield each kind of change, with the name of the thing that it applies to."""
    for name in sorted(before.spec.groups.keys() - after.spec.groups.keys()):
        yield "removed", name
    for name, new in sorted(after.spec.groups.items()):
        if (old := before.spec.groups.get(name)) is None:
            yield "added", name
            continue
        digests = {before.digests.get(old.image), after.digests.get(new.image)} - {None}
        if old.image != new.image or len(digests) > 1:
            yield "new image for", name
        if old.count != new.count:
            yield "scaled", name
        if replace(old, image=new.image, count=new.count) != new:
            yield "changed", name
        if before.generation_of(name) != after.generation_of(name):
            yield "restart of", name
    for key, number in sorted(after.uses.items()):
        if before.uses.get(key, number) != number:
            yield "new value of", key
    if replace(before.spec, groups=after.spec.groups) != after.spec:
        yield "new settings for", after.spec.name
