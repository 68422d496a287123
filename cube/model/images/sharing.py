"""The messages that nodes exchange to share images from public registries."""

from __future__ import annotations

import enum

import msgspec


class Part(enum.StrEnum):
    TAG = "tag"
    MANIFEST = "manifest"
    BLOB = "blob"


class FetchRequest(msgspec.Struct, frozen=True):
    """A request to fetch from a public registry. `reference` is a tag for Part.TAG, else a digest."""

    part: Part
    repository: str
    reference: str


class Fetched(msgspec.Struct, frozen=True):
    """The response to a FetchRequest.

    `digest` is set once the blob is in the cluster or the tag is resolved. `failure` is the
    registry's error. If both are empty, the fetch is still running and the caller should ask again.
    """

    digest: str = ""
    failure: str = ""
