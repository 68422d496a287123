"""What has to be done before the job of a compose file is submitted: values to store, images to build."""

from __future__ import annotations

import msgspec

from cube.model.storage.stored_values import StoredRef


class ValueToStore(msgspec.Struct, frozen=True):
    """A value to be stored before the job is submitted. `said`: where it comes from, for people."""

    ref: StoredRef
    data: bytes
    said: str
    is_file: bool = False  # `said` is its path from the compose file's directory

    def __repr__(self) -> str:
        return f"ValueToStore({self.ref}, {len(self.data)} bytes)"


class Build(msgspec.Struct, frozen=True):
    """One `docker build`, in the directory of the compose file. `images`: the services' own; `tags`: more
    names for the engine. `buildkit`: paths of keys that an engine without BuildKit does not take."""

    services: tuple[str, ...]
    images: tuple[str, ...]
    context: str
    flags: tuple[str, ...] = ()
    dockerfile: str = ""  # its text, if the file has it
    tags: tuple[str, ...] = ()
    contexts: tuple[tuple[str, str], ...] = ()  # further ones
    buildkit: tuple[str, ...] = ()
    variables: tuple[tuple[str, str], ...] = ()  # that secrets of the build come from
    is_named: bool = False  # by `image`: a registry may have it

    def __repr__(self) -> str:
        return f"Build({' '.join(self.services)}: {' '.join(self.images)})"
