"""The external inputs of a compose file: local files and environment variables."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class LocalFile(msgspec.Struct, frozen=True):
    # truncated to one byte more than the config size limit, so that oversized files can be detected
    data: bytes
    mode: int = 0o644


class LocalFiles(msgspec.Struct, frozen=True):
    """The contents of a path relative to the compose file.

    A directory's files are keyed by their relative paths, and a single file is keyed by "".
    `trouble` is a message explaining why some files could not be read.
    """

    files: Mapping[str, LocalFile]
    is_directory: bool = False
    trouble: str = ""
    empty_directories: tuple[str, ...] = ()  # relative paths, like the keys of `files`
    owner: tuple[int, int] = (0, 0)  # of a directory
    mode: int = 0o755


class ProjectInputs(msgspec.Struct, frozen=True):
    """The files and environment that a compose file may refer to.

    The API uses the defaults, which provide no files and no environment. `directory` is the
    absolute directory of the compose file, or empty if no files are available. `variables` is None
    if there is no environment. `files` holds the contents read so far, keyed by the path in the
    compose file, with None for a missing file. `mounted` does the same for mounted paths, relative
    to `directory`.
    """

    directory: str = ""
    home: str = ""
    project: str = ""  # job name to use if the file has none
    variables: Mapping[str, str] | None = None
    files: Mapping[str, bytes | None] = {}
    mounted: Mapping[str, LocalFiles | None] = {}
    file_modes: Mapping[str, int] = {}  # the permission bits of the entries in `files`
    volumes: frozenset[str] = frozenset()  # existing volumes, which stand in for large directories
    may_nest_volumes: bool = True  # nodes refuse nested volumes in an application's job
    # active profiles; if this is empty, COMPOSE_PROFILES is used instead
    profiles: tuple[str, ...] = ()
