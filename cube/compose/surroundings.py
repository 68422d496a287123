"""What a compose file may name that is not in it: files beside it, and the environment."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class LocalFile(msgspec.Struct, frozen=True):
    data: bytes  # one byte more than a config may have says that it is larger
    mode: int = 0o644


class LocalFiles(msgspec.Struct, frozen=True):
    """What lies at a path beside the compose file: a directory's files by their paths in it, a file's own
    bytes under the empty name. `trouble`: why they are not all here, for people."""

    files: Mapping[str, LocalFile]
    is_directory: bool = False
    trouble: str = ""


class Surroundings(msgspec.Struct, frozen=True):
    """What a compose file may name that is not in it. The default is that of the API: nothing.

    `directory` is the compose file's, absolute; empty: there are no files. `variables` None: there is no
    environment. `files`: what was read, None for one that is not there, by the path the file names.
    `mounted`: likewise what services mount, by its path from `directory`.
    """

    directory: str = ""
    home: str = ""
    project: str = ""  # the job's name, when the file has none
    variables: Mapping[str, str] | None = None
    files: Mapping[str, bytes | None] = {}
    mounted: Mapping[str, LocalFiles | None] = {}
    profiles: tuple[str, ...] = ()  # those that are active; none: COMPOSE_PROFILES says which
