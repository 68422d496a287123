"""Describe the checkout from which a compose file is deployed. See cube.model.checkouts."""

import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cube.cli.exits import clean
from cube.cli.files.read_gate import real_path
from cube.cli.files.tracked_files import TrackedFiles
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.compose.project import Composed
from cube.data.deploys.checkout_changes import exact_roots, is_below
from cube.data.deploys.surveys import parents_of, roots_of
from cube.data.specs import project_files
from cube.jobfile.read import parse_tree
from cube.model.checkouts import NAMES_SHOWN_MAX, ROOTS_MAX, Checkout, Roots
from cube.model.errors import BadConfig
from cube.model.images.manifests import OCI_IMAGE, parse_manifest
from cube.model.job import JobSpec, MountType
from cube.model.storage import bundles
from cube.model.storage.bundles import EntryKind, Listing
from cube.model.units import listed, plural

NO_REPOSITORY = "without a Git repository, Cube cannot tell whether they are data"

Entries = dict[str, bool]  # maps each name in a volume to True if it is a directory


class _Copied(NamedTuple):
    """The entries that a job copies into a volume, and a place in which a task sees them."""

    group: str
    target: str
    entries: Entries


def describe_checkout(
    client: Client, composed: Composed, directory: Path
) -> tuple[Checkout | None, dict[str, str]]:
    """Return the record to send with the job, and the deletions to confirm, by volume.

    Print a note about the files that this checkout lacks, and that the volumes keep.
    """
    listings = {item.source: item.bundle.listing for item in composed.to_send}
    wanted = _copied(composed.spec, listings.__getitem__)
    if not wanted and composed.checkout == Checkout():
        return None, {}
    untracked = dict(_untracked(wanted, composed, directory))
    old, before = _deployed(client, composed.spec.name) if wanted else (None, Checkout())
    had = _copied(old, lambda source: listings.get(source) or _listing(client, source))
    deleted: Roots = {}
    kept: Roots = {}
    questions: dict[str, str] = {}
    for volume in sorted(wanted.keys() & had.keys()):
        entries = had[volume].entries
        place = wanted[volume]
        gone = {name for name in entries if place.entries.get(name) != entries[name]}
        if not gone:
            continue
        if volume in untracked or volume in before.untracked:
            untracked_roots = before.untracked.get(volume, ("",))
            staying = {name for name in gone if is_below(name, untracked_roots)}
            if staying:
                kept[volume] = untracked_roots
            doubtful = _in_the_way(staying, place.entries)
            staying -= doubtful
            # Wider roots would include files that must stay, so the rest is left to the manifest.
            roots = exact_roots(gone - staying, entries.keys() - (gone - staying))
            deleted[volume] = tuple(filter(str.isprintable, roots))[:ROOTS_MAX]
            if files := _file_names(staying, entries):
                _note_kept(composed.spec.name, volume, place, files)
            why = "Git did not track them, but new files need their place"
        else:
            doubtful = gone
            deleted[volume] = tuple(roots_of(exact_roots(gone, entries.keys() - gone), ROOTS_MAX))
            why = NO_REPOSITORY
        if files := _file_names(doubtful, entries):
            questions[volume] = (
                f"volume {volume} would lose {files} that this checkout lacks; {why}"
            )
    checkout = replace(composed.checkout, untracked=untracked, deleted=deleted, kept=kept)
    return checkout, questions


def _in_the_way(names: set[str], wanted: Entries) -> set[str]:
    """Return the names that must go because a file becomes a directory, or the reverse."""
    files = {name for name, is_directory in wanted.items() if not is_directory}
    directories = {parent for name in wanted for parent in (*parents_of(name), name)} - files
    return {name for name in names if name in directories or is_below(name, files)}


def _note_kept(job: str, volume: str, place: _Copied, files: str) -> None:
    command = f"cube task run {job}/{place.group} -- rm {shlex.quote(place.target)}/FILE"
    note(
        clean(
            f"note: volume {volume} keeps {files} that this checkout lacks, because a deploy "
            f"deletes only what Git tracked; to delete a file, run {command}"
        )
    )


def _file_names(names: set[str], entries: Entries) -> str:
    """Count and list the entries other than directories, or return "" if there are none."""
    files = [repr(name) for name in sorted(names) if not entries[name]]
    return f"{plural(len(files), 'file')} ({listed(files, NAMES_SHOWN_MAX)})" if files else ""


def _untracked(
    wanted: dict[str, _Copied], composed: Composed, directory: Path
) -> Iterator[tuple[str, tuple[str, ...]]]:
    for volume, copied in wanted.items():
        if (path := composed.volume_paths.get(volume)) is None:
            continue  # x-cube has added the mount
        top = real_path(directory / path)
        repository = TrackedFiles(top)
        if repository.exists:
            tracked = {name for name in copied.entries if repository.lists(top / name)}
            roots = exact_roots(copied.entries.keys() - tracked, tracked)
            yield volume, tuple(roots_of(roots, ROOTS_MAX))


def _copied(spec: JobSpec | None, listing_of: Callable[[str], Listing]) -> dict[str, _Copied]:
    """Return what the job copies into each volume that holds a directory."""
    found: dict[str, _Copied] = {}
    for name, group in spec.groups.items() if spec else ():
        for mount in group.mounts:
            volume = project_files.volume_at(mount.copy_to, group.mounts) if mount.copy_to else None
            if volume is None or project_files.is_file_volume(volume):
                continue
            entries = found[volume.source].entries if volume.source in found else {}
            if volume.source not in found or not volume.read_only:
                found[volume.source] = _Copied(name, mount.copy_to, entries)
            if mount.type is not MountType.FILES:
                entries[project_files.name_in(volume, mount.target)] = False
            elif not entries:
                bundled = listing_of(mount.source).entries
                entries |= {entry.name: entry.kind is EntryKind.DIRECTORY for entry in bundled}
    return found


def _deployed(client: Client, name: str) -> tuple[JobSpec | None, Checkout]:
    try:
        job = client.job(name)
        return parse_tree(job.spec), job.checkout or Checkout()
    except ApiProblem as problem:
        if problem.status not in (403, 404):
            raise
    except BadConfig:  # the agent may have accepted a job that this release does not
        pass
    return None, Checkout()


def _listing(client: Client, source: str) -> Listing:
    """Download a bundle's listing. It is empty if it cannot be read, so that nothing is deleted."""
    repository, digest = bundles.split_source(source)
    registry = client.registry()
    bytes_max = bundles.LISTING_BYTES_MAX
    try:
        manifest = registry.get(f"/v2/{repository}/manifests/{digest}", bytes_max)
        _, listing, *packs = (layer.blob for layer in parse_manifest(manifest, OCI_IMAGE).blobs)
        data = registry.get(f"/v2/{repository}/blobs/{listing.digest}", bytes_max)
        return bundles.parse_listing(data, packs)
    except ApiProblem, ValueError:
        return Listing(())
