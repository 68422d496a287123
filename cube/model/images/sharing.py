"""What nodes ask of each other about images of public registries."""

from __future__ import annotations

import enum

import msgspec


class Part(enum.StrEnum):
    TAG = "tag"
    MANIFEST = "manifest"
    BLOB = "blob"


class FetchRequest(msgspec.Struct, frozen=True):
    """`reference`: a tag for Part.TAG, else a digest."""

    part: Part
    repository: str
    reference: str


class Fetched(msgspec.Struct, frozen=True):
    """`digest`: the cluster's blobs have it (of a tag: this is what it means). `failure`: why the registry
    did not give it. Both empty: it is still coming; ask again."""

    digest: str = ""
    failure: str = ""
