"""Find out what a volume holds under the names that a copy is about to change.

The driver and `cube run` both read a volume as tar archives, and each archive costs a request.
"""

import hashlib
import itertools
import tarfile
from collections.abc import Collection, Container
from typing import IO, NamedTuple

from cube.data.specs.project_files import DIRECTORY_MARK, link_mark
from cube.model.storage.bundles import DIRECTORY_BITS

ARCHIVES_MAX = 64
_PIECE_BYTES = 1 << 20


class Present(NamedTuple):
    """An entry of a volume. `mark` is "" for a special file, and for a file that is too large."""

    mark: str
    mode: int = 0
    owner: tuple[int, int] = (0, 0)
    is_link: bool = False
    has_children: bool = False


def parents_of(name: str) -> list[str]:
    """Return the directories above a relative path, outermost first."""
    parts = name.split("/")
    return ["/".join(parts[:end]) for end in range(1, len(parts))]


def roots_of(names: Collection[str], roots_max: int = ARCHIVES_MAX) -> list[str]:
    """Return at most `roots_max` paths that contain all the names. "" is the whole volume."""
    # A request cannot name a path that is not UTF-8, so its directory is read instead.
    paths = [list(itertools.takewhile(str.isprintable, name.split("/"))) for name in names]
    for depth in range(max(map(len, paths), default=0) if all(paths) else 0, 0, -1):
        roots = {"/".join(parts[:depth]) for parts in paths}
        if len(roots) <= roots_max:
            return sorted(root for root in roots if roots.isdisjoint(parents_of(root)))
    return [""] if names else []


def read_survey(
    archive: IO[bytes], root: str, names: Container[str], bytes_max: int
) -> dict[str, Present]:
    """Return those of the `names` that are in an archive of `root`. May raise tarfile.TarError."""
    found: dict[str, Present] = {}
    with tarfile.open(fileobj=archive, mode="r|") as tar:
        while header := tar.next():
            tar.members.clear()  # type: ignore[attr-defined]  # a volume may have millions
            name = f"{root}/{header.name.partition('/')[2]}".strip("/")
            parent = name.rpartition("/")[0]
            if parent in found:
                found[parent] = found[parent]._replace(has_children=True)
            if name in names:
                is_large = header.size > bytes_max
                mark = "" if is_large else _mark(tar, header)
                found[name] = Present(
                    mark,
                    header.mode & (DIRECTORY_BITS if header.isdir() else 0o777),
                    (header.uid, header.gid),
                    header.issym(),
                )
                if is_large and name == root:
                    break
    return found


def _mark(tar: tarfile.TarFile, header: tarfile.TarInfo) -> str:
    if header.isdir():
        return DIRECTORY_MARK
    if header.issym():
        return link_mark(header.linkname)
    file = tar.extractfile(header) if header.isreg() else None
    if file is None:
        return ""
    digest = hashlib.sha256()
    while piece := file.read(_PIECE_BYTES):
        digest.update(piece)
    return digest.hexdigest()
