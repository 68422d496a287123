"""What lies at a path beside a compose file: read as far as it may travel with a job, never further."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from cube.cli.files.read_gate import real_path
from cube.compose.hostpaths import FILES_MAX
from cube.compose.surroundings import LocalFile, LocalFiles
from cube.model.storage.stored_values import CONFIG_BYTES_MAX

ENTRIES_MAX = 1_000  # looked at in one directory and below it: what has more has too much anyway


def files_at(path: Path) -> LocalFiles | None:
    """None: there is nothing."""
    try:
        about = path.stat()
        if stat.S_ISREG(about.st_mode):
            return LocalFiles({"": _file(path, about.st_mode)})
        if stat.S_ISDIR(about.st_mode):
            return _directory(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        return LocalFiles({}, trouble=f"cannot be read ({error.strerror})")
    return LocalFiles({}, trouble="is neither a file nor a directory")


def _directory(top: Path) -> LocalFiles:
    files: dict[str, LocalFile] = {}
    entries = 0
    waiting = [top]
    while waiting:
        directory = waiting.pop()
        for one in sorted(os.scandir(directory), key=lambda entry: entry.name):
            entries += 1
            name = str(Path(one.path).relative_to(top))
            if one.is_dir(follow_symlinks=False):
                waiting.append(Path(one.path))
            elif not real_path(one.path).is_relative_to(real_path(top)):
                return LocalFiles(files, True, f"has {name!r}, a link that leads out of it")
            elif one.is_file():
                files[name] = _file(Path(one.path), one.stat().st_mode)
            else:
                return LocalFiles(files, True, f"has {name!r}, which is not a file")
            if len(files) > FILES_MAX or entries > ENTRIES_MAX:
                return LocalFiles(files, True, f"has more than {FILES_MAX} files")
    return LocalFiles(files, is_directory=True)


def _file(path: Path, mode: int) -> LocalFile:
    with path.open("rb") as opened:
        return LocalFile(opened.read(CONFIG_BYTES_MAX + 1), stat.S_IMODE(mode))
