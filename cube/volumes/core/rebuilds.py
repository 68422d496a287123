"""Decide whether a saved state and the saved images could start a project on new hosts."""

from collections.abc import Callable, Iterator

from cube.model.cluster import ClusterState, JobVersion
from cube.model.images.repository import Blob
from cube.model.storage.bundles import bundles_in
from cube.model.storage.stored_values import StoredKind, parse_key


def rebuilt_versions(saved: ClusterState, project: str, tested: JobVersion) -> list[JobVersion]:
    """Return the version that a rebuild starts, and the tested one if a rollback can reach it.

    Return [] if the state was saved before the tested version was deployed.
    """
    job = saved.job_named(project)
    if job is None or job.versions[-1].version < tested.version:
        return []
    return [entry for entry in job.versions if entry.version in (tested.version, job.version)]


def unreadable_values(
    saved: ClusterState, version: JobVersion, opens: Callable[[str, bytes], bool]
) -> Iterator[str]:
    """Yield `secret NAME` or `config NAME` for each value that is missing or cannot be decrypted.

    `opens` takes a secret's key and its encrypted value.
    """
    for key, number in sorted(version.uses.items()):
        ref = parse_key(key)
        value = None
        if (stored := saved.stored.get(key)) is not None:
            value = stored.at(number) if number else stored.newest
        if value is None or (ref.kind is StoredKind.SECRET and not opens(key, value.data)):
            yield f"{ref.kind} {ref.name}"


def needed_blobs(saved: ClusterState, version: JobVersion) -> dict[Blob, str]:
    """Map the blobs of the version's own images and bundles to `image NAME`."""
    digests = {*version.digests.values(), *(digest for _, digest in bundles_in(version.spec))}
    return {
        blob: f"image {repository.name}"
        for repository in saved.repositories.values()
        for image in repository.images
        if image.digest in digests
        for blob in image.blobs
    }
