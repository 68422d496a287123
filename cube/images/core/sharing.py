"""Decide which public images nodes share with each other, and which node fetches them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from cube.model.ids import NodeId
from cube.model.images.references import canonical, repository
from cube.model.images.repository import TAG, is_repository
from cube.model.images.sharing import FetchRequest, Part

PEERS_TRIED_MAX = 2  # peers to try before this node fetches the image itself
# A public registry has a dotted name and no port. A port or an IP address implies a private one.
_PUBLIC_HOST = re.compile(r"(?:[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\.)+[a-z][a-z0-9-]*[a-z0-9]")


def public_name(image: str) -> tuple[str, str] | None:
    """Return (repository, tag) if the image may be in a public registry, else None.

    The tag is empty if the image is referenced by digest.
    """
    full = canonical(image)
    name = repository(full)
    tag = "" if "@" in full else full.removeprefix(f"{name}:")
    host = name.partition("/")[0]
    is_valid = (
        _PUBLIC_HOST.fullmatch(host) and is_repository(name) and (not tag or TAG.fullmatch(tag))
    )
    return (name, tag) if is_valid else None


def is_public(repository: str) -> bool:
    """Return True if `repository` is the canonical name of a repository in a public registry."""
    name = public_name(repository)
    return name is not None and name[0] == repository


def fetchers(ranked: Sequence[NodeId], me: NodeId) -> list[NodeId]:
    """Return the nodes to ask for a fetch, in order, ending with this node.

    `ranked` must be the same on all nodes that want the same item.
    """
    first = list(ranked[:PEERS_TRIED_MAX])
    return [*first[: first.index(me)], me] if me in first else [*first, me]


def ranking_key(request: FetchRequest) -> str:
    """Return the key for ranking nodes, chosen so that one of a blob's holders fetches it."""
    if request.part is Part.TAG:
        return f"{request.repository}:{request.reference}"
    return request.reference
