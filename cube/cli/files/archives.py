"""Pack local files into a streamed tar archive, and safely unpack such an archive.

Archives come from tasks and are untrusted. No member may escape the destination or be written
through a link. Only files, directories and links to targets inside the destination are created.
Links that point outside the destination are skipped and reported. The user can still copy the
target of such a link by specifying the target's path directly.
"""

import contextlib
import itertools
import os
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import msgspec

from cube.model.sessions import FileOwner, one_line

READ_BYTES = 256 * 1024
# Limits on the headers that precede a file (name, attributes and links), because tarfile holds them
# in memory.
HEADER_BYTES_MAX = 64 * 1024  # the maximum size of a Linux extended attribute
GLOBAL_HEADERS_MAX = 64  # pax headers that apply to all following files
LINKS_REPORTED_MAX = 5
NAME_CHARS_MAX = 200  # maximum length of a file name from a task when quoted in a message
PARTIAL_SUFFIX = ".cube-part"  # suffix of a partially written file


class ArchiveRefused(Exception):
    """Raised when an archive cannot be unpacked safely. The message gives the reason."""


_HEADERS = frozenset(
    {
        tarfile.XHDTYPE,
        tarfile.XGLTYPE,
        tarfile.SOLARIS_XHDTYPE,
        tarfile.GNUTYPE_LONGNAME,
        tarfile.GNUTYPE_LONGLINK,
    }
)


class BoundedMember(tarfile.TarInfo):
    """A tar member that rejects oversized and sparse headers before tarfile reads them.

    tarfile would load a header of any length into memory. The two overridden methods are the only
    hooks that run early enough to check the length.
    """

    def _proc_member(self, tar: tarfile.TarFile) -> tarfile.TarInfo:
        if self.type in _HEADERS and self.size > HEADER_BYTES_MAX:
            raise ArchiveRefused(f"an archive header is too large ({self.size} bytes)")
        if self.type == tarfile.GNUTYPE_SPARSE:
            raise _sparse_file_error(self.name)
        found: tarfile.TarInfo = super()._proc_member(tar)  # type: ignore[misc]
        return found

    def _proc_gnusparse_10(self, next_: tarfile.TarInfo, *_: object) -> None:
        raise _sparse_file_error(next_.name)


def _sparse_file_error(name: str) -> ArchiveRefused:
    return ArchiveRefused(f"{name[:200]!r} is a sparse file, which could fill this disk")


class Counts(msgspec.Struct):
    files: int = 0
    bytes: int = 0
    skipped: int = 0  # number of devices, sockets and pipes that were skipped
    links: int = 0  # number of links that were skipped because they point outside the destination
    left_out: list[str] = []  # the first `LINKS_REPORTED_MAX` skipped links, as "NAME -> TARGET"


def pack(source: Path, name: str, out: IO[bytes], owner: FileOwner | None = None) -> Counts:
    """Write an archive that contains `source` under the name `name`.

    All files belong to `owner`, or to the unpacking user if `owner` is None. May raise OSError.
    """
    counts = Counts()
    owner = owner or FileOwner()

    def note(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
        info.uid = owner.uid
        info.gid = owner.gid
        info.uname = info.gname = ""
        if not (info.isreg() or info.isdir() or info.issym() or info.islnk()):
            counts.skipped += 1
            return None
        counts.files += info.isreg()
        counts.bytes += info.size
        return info

    with tarfile.open(fileobj=out, mode="w|", bufsize=READ_BYTES, format=tarfile.GNU_FORMAT) as tar:
        tar.add(source, name, filter=note)
    return counts


class Destination(msgspec.Struct, frozen=True):
    """The destination of an unpacked archive.

    The archive's top level is unpacked as `name` in `directory`, or into `directory` itself if
    `name` is empty. If `has_top` is True, every member's path starts with the top-level name.
    Otherwise the archive holds a directory's contents.
    """

    directory: Path
    name: str
    has_top: bool


def unpack(archive: IO[bytes], directory: Path, name: str, *, has_top: bool = True) -> Counts:
    """Unpack an archive below `directory`. See `Destination` for the meaning of the arguments.

    May raise ArchiveRefused or OSError.
    """
    counts = Counts()
    destination = Destination(directory, name, has_top)
    with rejecting_malformed_archives():
        with tarfile.open(
            fileobj=archive, mode="r|", bufsize=READ_BYTES, tarinfo=BoundedMember
        ) as tar:
            for member in tar:
                if len(tar.pax_headers) > GLOBAL_HEADERS_MAX:
                    raise ArchiveRefused(
                        f"the archive has more than {GLOBAL_HEADERS_MAX} global headers"
                    )
                # prevent tarfile from keeping every member in memory
                tar.members.clear()  # type: ignore[attr-defined]
                _unpack_member(tar, member, destination, counts)
        # Read the trailing padding, so that the sender does not get a broken pipe error.
        while archive.read(READ_BYTES):
            pass
    return counts


@contextlib.contextmanager
def rejecting_malformed_archives() -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, ValueError, OverflowError, RecursionError) as error:
        # ValueError and OverflowError come from invalid times, names or numbers. RecursionError
        # comes from deeply nested headers.
        raise ArchiveRefused(f"the archive is incomplete: {error}") from None


def _unpack_member(
    tar: tarfile.TarFile, member: tarfile.TarInfo, destination: Destination, counts: Counts
) -> None:
    directory = destination.directory
    target = _target(destination, member.name)
    _check_parents(directory, target)
    if member.isdir():
        # leave the permissions of an existing directory unchanged
        if not target.is_dir() or target.is_symlink():
            target.mkdir()
            target.chmod(member.mode & 0o777 | 0o700)
    elif member.issparse():
        raise _sparse_file_error(member.name)
    elif member.isreg():
        source = tar.extractfile(member)
        assert source is not None, "a regular file has data"
        _write(source, target, member)
        counts.files += 1
        counts.bytes += member.size
    elif member.issym():
        top = directory / destination.name
        if _stays_inside(directory if target == top else top, target, member.linkname):
            _unlink_if_exists(target)
            target.symlink_to(member.linkname)
        elif target == directory / destination.name:  # the link is the only thing being copied
            raise ArchiveRefused(
                f"{target.name} is a link to {member.linkname[:NAME_CHARS_MAX]!r}, which is outside "
                "the archive; copy the link's target instead"
            )
        else:
            _leave_out(member, counts)
    elif member.islnk():
        other = _target(destination, member.linkname)
        _check_parents(directory, other)
        try:
            mode = os.lstat(other).st_mode
        except FileNotFoundError:  # the member is a hard link to a file that was skipped
            _leave_out(member, counts)
            return
        if not stat.S_ISREG(mode):
            raise ArchiveRefused(
                f"{member.name[:NAME_CHARS_MAX]!r} is a link whose target is not a file"
            )
        _unlink_if_exists(target)
        os.link(other, target)
        counts.files += 1
    else:
        counts.skipped += 1


def _target(destination: Destination, member: str) -> Path:
    """Return a member's destination path, or raise ArchiveRefused if it would escape."""
    parts = [part for part in member.split("/") if part not in ("", ".")]
    if member.startswith("/") or ".." in parts or "\0" in member:
        raise ArchiveRefused(f"the path {member[:200]!r} points outside the archive")
    return destination.directory.joinpath(destination.name, *parts[destination.has_top :])


def _check_parents(directory: Path, target: Path) -> None:
    """Create any missing parents of `target`, and reject parents that are links or files."""
    step = directory
    for part in target.relative_to(directory).parts[:-1]:
        step = step / part
        try:
            mode = os.lstat(step).st_mode
        except FileNotFoundError:
            step.mkdir()
            continue
        if not stat.S_ISDIR(mode):
            raise ArchiveRefused(f"cannot copy into {step}: it is not a local directory")


def _stays_inside(directory: Path, target: Path, link: str) -> bool:
    where = os.path.normpath(os.path.join(os.path.dirname(target), link))
    inside = os.path.commonpath([where, str(directory)]) == str(directory)
    parts = [part for part in link.split("/") if part not in ("", ".")]
    # A `..` that follows a possible symlink in a path may resolve to an unexpected location.
    has_inner_dotdot = any(
        part == ".." and before != ".." for before, part in itertools.pairwise(parts)
    )
    return inside and not has_inner_dotdot and not os.path.isabs(link)


def _leave_out(member: tarfile.TarInfo, counts: Counts) -> None:
    counts.links += 1
    if len(counts.left_out) < LINKS_REPORTED_MAX:
        description = f"{member.name} -> {member.linkname}"
        counts.left_out.append(one_line(description, NAME_CHARS_MAX))


def _unlink_if_exists(target: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        target.unlink()


def _write(source: IO[bytes], target: Path, member: tarfile.TarInfo) -> None:
    """Write a file atomically, leaving any existing file unchanged on failure."""
    if target.is_dir() and not target.is_symlink():
        raise ArchiveRefused(f"{target} is a directory here, but a file in the task")
    part = target.with_name(target.name + PARTIAL_SUFFIX)
    _unlink_if_exists(part)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
    try:
        with open(os.open(part, flags, 0o600), "wb") as file:
            remaining = member.size
            while remaining:
                data = source.read(min(remaining, READ_BYTES))
                if not data:
                    raise ArchiveRefused(f"{member.name!r} is incomplete")
                file.write(data)
                remaining -= len(data)
            os.fchmod(file.fileno(), member.mode & 0o777)
        os.utime(part, (member.mtime, member.mtime))
        os.rename(part, target)
    except BaseException:
        _unlink_if_exists(part)
        raise
