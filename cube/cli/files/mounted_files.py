"""Read the local files that a compose file mounts, within the upload limits."""

from __future__ import annotations

import functools
import os
import stat
from pathlib import Path

from cube.cli.files.read_gate import real_path
from cube.compose.database_files import HEAD_BYTES, is_database_file
from cube.compose.hostpaths import FILES_MAX, is_within
from cube.compose.surroundings import Bundle, LocalFile, LocalFiles
from cube.model.storage import bundles
from cube.model.storage.stored_values import CONFIG_BYTES_MAX
from cube.model.units import format_size

# Maximum number of entries in a directory whose files become configs.
ENTRIES_MAX = 1_000

Found = list[tuple[str, os.stat_result]]


def files_at(path: Path) -> LocalFiles | None:
    """Read the file or directory at `path`, or return None if it does not exist."""
    try:
        info, top = path.stat(), real_path(path)
        pack = functools.cache(functools.partial(_pack, top))
        if stat.S_ISREG(info.st_mode):
            return LocalFiles({"": _file(path)}, pack=pack)
        if stat.S_ISDIR(info.st_mode):
            files, empty = _small_directory(top) or ({}, None)
            return LocalFiles(
                files,
                is_directory=True,
                is_large=empty is None,
                empty_directories=empty or (),
                owner=(info.st_uid, info.st_gid),
                mode=info.st_mode & 0o777,
                pack=pack,
            )
    except FileNotFoundError:
        return None
    except OSError as error:
        return LocalFiles({}, trouble=f"cannot be read ({error.strerror})")
    return LocalFiles({}, trouble="is neither a file nor a directory")


def _small_directory(top: Path) -> tuple[dict[str, LocalFile], tuple[str, ...]] | None:
    """Return the files and the empty directories, unless there is more than a few plain files."""
    try:
        found = _scan(top, (), ENTRIES_MAX)
        directories = {name for name, info in found if stat.S_ISDIR(info.st_mode)}
        names = [name for name, _ in found if name not in directories]
        if len(names) > FILES_MAX or not all((top / name).is_file() for name in names):
            return None
        empty = directories - {os.path.dirname(name) for name, _ in found}
        return {name: _file(top / name) for name in names}, tuple(sorted(empty))
    # Packing reports the problem, unless it is in a part that is mounted separately.
    except (OSError, ValueError):
        return None


def _file(path: Path) -> LocalFile:
    with path.open("rb") as opened:
        return LocalFile(opened.read(CONFIG_BYTES_MAX + 1), stat.S_IMODE(path.stat().st_mode))


def _scan(top: Path, left_out: tuple[str, ...], entries_max: int) -> Found:
    """List a directory tree, parents first. Raise OSError, or ValueError if it cannot be sent."""
    found: Found = []
    pending = [""]
    while pending:
        directory = pending.pop()
        for child in sorted(os.listdir(top / directory), key=os.fsencode):
            name = os.path.join(directory, child)
            if is_within(name, left_out):
                continue
            info = os.lstat(top / name)
            if not bundles.is_inner_name(name):
                raise ValueError(f"contains {name[:100]!r}, whose path is too long")
            if stat.S_ISDIR(info.st_mode):
                pending.append(name)
            elif stat.S_ISLNK(info.st_mode):
                if not real_path(top / name).is_relative_to(top):
                    raise ValueError(f"contains {name!r}, a link that points outside it")
            elif not stat.S_ISREG(info.st_mode):
                raise ValueError(f"contains {name!r}, which is not a regular file")
            found.append((name, info))
            if len(found) > entries_max:
                raise ValueError(f"has more than {entries_max} files")
    return found


def _pack(top: Path, left_out: tuple[str, ...], is_written: bool) -> Bundle | str:
    """Implement LocalFiles.pack."""
    from cube.cli.files.bundles import make_bundle

    try:
        info = top.stat()
        is_directory = stat.S_ISDIR(info.st_mode)
        found = _scan(top, left_out, bundles.ENTRIES_MAX) if is_directory else [("", info)]
        files = {name: one.st_size for name, one in found if stat.S_ISREG(one.st_mode)}
        if sum(files.values()) > bundles.BYTES_MAX:
            return f"is larger than {format_size(bundles.BYTES_MAX)}"
        for name in files if is_written else ():
            with (top / name).open("rb") as opened:
                if is_database_file(name or top.name, opened.read(HEAD_BYTES)):
                    subject = f"contains {name!r}, which " if name else ""
                    return f"{subject}looks like the files of a database that may be in use"
        bundle = make_bundle(top, found, info.st_mode if is_directory else 0o755)
    except OSError as error:
        name = os.path.relpath(error.filename or top, top)
        return f"cannot be read ({'' if name == '.' else f'{name!r}: '}{error.strerror})"
    except ValueError as error:
        return str(error)
    if len(bundles.encode_listing(bundle.listing)) > bundles.LISTING_BYTES_MAX:
        return "has too many long file names"
    return bundle
