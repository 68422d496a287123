"""The external inputs of a compose file: local files and environment variables."""

from collections.abc import Callable, Mapping

import msgspec

from cube.model.images.repository import digest_of
from cube.model.storage.bundles import KeptOwner, Listing


class Bundle(msgspec.Struct, frozen=True):
    """The local files at the absolute `path`, ready to be sent. See cube.model.storage.bundles."""

    path: str
    listing: Listing
    manifest: bytes

    @property
    def digest(self) -> str:
        return digest_of(self.manifest)


class LocalFile(msgspec.Struct, frozen=True):
    # truncated to one byte more than the config size limit, so that oversized files can be detected
    data: bytes
    mode: int = 0o644


class LocalFiles(msgspec.Struct, frozen=True):
    """The contents of a path relative to the compose file.

    A directory's files are keyed by their relative paths, and a single file is keyed by "".
    `trouble` is a message explaining why some files could not be read. `files` is empty if the
    directory `is_large`, or has more than plain files.

    `pack` makes a bundle of the path, or returns the reason why it cannot. It takes the names to
    leave out, and True if tasks may write to the files.
    """

    files: Mapping[str, LocalFile]
    is_directory: bool = False
    trouble: str = ""
    empty_directories: tuple[str, ...] = ()  # relative paths, like the keys of `files`
    owner: tuple[int, int] = (0, 0)  # of a directory
    mode: int = 0o755
    is_large: bool = False
    # the entries that are not the deploying user's; the path itself is ""
    kept_owners: Mapping[str, KeptOwner] = {}
    # the directories whose owner only a bundle can keep, because they are not like the top one
    odd_directories: tuple[str, ...] = ()
    pack: Callable[[tuple[str, ...], bool], Bundle | str] = lambda *_: "cannot be read"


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
    volumes: frozenset[str] = frozenset()  # existing volumes, which stand in for unsendable data
    imported: frozenset[str] = frozenset()  # those of them that also stand in for a bundle
    bundles_all: bool = False  # bundle small directories too, whose files would take many mounts
    may_nest_volumes: bool = True  # nodes refuse nested volumes in an application's job
    # active profiles; if this is empty, COMPOSE_PROFILES is used instead
    profiles: tuple[str, ...] = ()
    tool: str = ""  # a service that is read whatever its profiles are, to be run once
