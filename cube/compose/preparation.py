"""The values to store and the images to build before a compose project is submitted."""

import msgspec

from cube.compose.surroundings import Bundle
from cube.model.storage.stored_values import StoredRef


class ValueToStore(msgspec.Struct, frozen=True):
    """A secret or config to store before the job is submitted.

    `origin` describes the value's source, for use in messages.
    """

    ref: StoredRef
    data: bytes
    origin: str
    # True if the value's source (`origin`) is a path relative to the compose file
    is_file: bool = False
    is_confidential: bool = False  # True for a config that contains the value of a variable

    def __repr__(self) -> str:
        return f"ValueToStore({self.ref}, {len(self.data)} bytes)"


class BundleToSend(msgspec.Struct, frozen=True):
    """A bundle to send before the job is submitted. `origin` is its path in the compose file.

    `tag` is the name of the path's volume, and shows later that the volume is not an imported one.
    """

    origin: str
    repository: str
    tag: str
    bundle: Bundle

    @property
    def source(self) -> str:
        return f"{self.repository}@{self.bundle.digest}"


class Build(msgspec.Struct, frozen=True):
    """One `docker build` run in the compose file's directory.

    `images` are the services' image names, and `tags` are additional names in the local engine.
    `buildkit` lists the paths of the keys that require BuildKit.
    """

    services: tuple[str, ...]
    images: tuple[str, ...]
    context: str
    flags: tuple[str, ...] = ()
    dockerfile: str = ""  # contents of an inline Dockerfile, if any
    tags: tuple[str, ...] = ()
    contexts: tuple[tuple[str, str], ...] = ()  # additional build contexts
    buildkit: tuple[str, ...] = ()
    variables: tuple[tuple[str, str], ...] = ()  # environment variables that supply build secrets
    # True if the service has an explicit `image`, which may therefore exist in a registry
    is_named: bool = False
    platforms: tuple[str, ...] = ()  # as the file names them; by default, the nodes decide
    private_files: tuple[str, ...] = ()  # the project's files of variables and of secrets

    def __repr__(self) -> str:
        return f"Build({' '.join(self.services)}: {' '.join(self.images)})"
