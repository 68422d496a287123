"""Add the lines of the file that CUBE_DOTENV names to a project's `.env`.

A pipeline keeps its secrets there, because a build could copy them from the project's directory.
"""

import atexit
import functools
import os
import shutil
import tempfile
from pathlib import Path

from cube.cli.exits import USAGE, CommandError

VARIABLE = "CUBE_DOTENV"


def source_of(directory: Path, file: Path) -> Path:
    """Return the path from which to read a file of the project in `directory`."""
    more = os.environ.get(VARIABLE)
    is_dotenv = os.path.normpath(file) == os.path.normpath(directory / ".env")
    return _merged(directory / ".env", Path(more)) if more and is_dotenv else file


@functools.cache
def _merged(dotenv: Path, more: Path) -> Path:
    try:
        added = more.read_bytes()
    except OSError as error:
        what = f"cannot read the file that {VARIABLE} names: {error.strerror}"
        raise CommandError(USAGE, what, hint="set it to a path, not to the contents") from None
    merged = Path(tempfile.mkdtemp(), dotenv.name)
    atexit.register(shutil.rmtree, merged.parent, ignore_errors=True)
    merged.write_bytes(dotenv.read_bytes() + b"\n" + added if dotenv.is_file() else added)
    return merged
