"""Read the local files that a compose file mounts, within the upload limits."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import msgspec

from cube.cli.files.read_gate import real_path
from cube.compose.hostpaths import FILES_MAX
from cube.compose.surroundings import LocalFile, LocalFiles
from cube.model.storage.stored_values import CONFIG_BYTES_MAX

# Maximum number of entries scanned in a directory tree. A larger tree is too big to upload anyway.
ENTRIES_MAX = 1_000


def files_at(path: Path) -> LocalFiles | None:
    """Read the file or directory at `path`, or return None if it does not exist."""
    try:
        info = path.stat()
        if stat.S_ISREG(info.st_mode):
            return LocalFiles({"": _file(path, info.st_mode)})
        if stat.S_ISDIR(info.st_mode):
            owner, mode = (info.st_uid, info.st_gid), info.st_mode & 0o777
            return msgspec.structs.replace(_directory(path), owner=owner, mode=mode)
    except FileNotFoundError:
        return None
    except OSError as error:
        return LocalFiles({}, trouble=f"cannot be read ({error.strerror})")
    return LocalFiles({}, trouble="is neither a file nor a directory")


def _directory(top: Path) -> LocalFiles:
    files: dict[str, LocalFile] = {}
    empty: list[str] = []
    entries = 0
    pending = [top]
    while pending:
        directory = pending.pop()
        children = sorted(os.scandir(directory), key=lambda entry: entry.name)
        if not children and directory != top:
            empty.append(str(directory.relative_to(top)))
        for child in children:
            entries += 1
            name = str(Path(child.path).relative_to(top))
            if child.is_dir(follow_symlinks=False):
                pending.append(Path(child.path))
            elif not real_path(child.path).is_relative_to(real_path(top)):
                return LocalFiles(files, True, f"has {name!r}, a link that leads out of it")
            elif child.is_file():
                files[name] = _file(Path(child.path), child.stat().st_mode)
            else:
                return LocalFiles(files, True, f"has {name!r}, which is not a file")
            if len(files) > FILES_MAX or entries > ENTRIES_MAX:
                return LocalFiles(files, True, f"has more than {FILES_MAX} files")
    return LocalFiles(files, is_directory=True, empty_directories=tuple(sorted(empty)))


def _file(path: Path, mode: int) -> LocalFile:
    with path.open("rb") as opened:
        return LocalFile(opened.read(CONFIG_BYTES_MAX + 1), stat.S_IMODE(mode))
