"""Which images nodes take from each other instead of a public registry, and who fetches them. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from cube.model.ids import NodeId
from cube.model.images.references import canonical, repository
from cube.model.images.repository import TAG, is_repository
from cube.model.images.sharing import FetchRequest, Part

ASKED_MAX = 2  # nodes that may be down, before this one fetches by itself
# A name with a dot, and no port: on a port, or by an address, it is somebody's own registry.
_PUBLIC_HOST = re.compile(r"(?:[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\.)+[a-z][a-z0-9-]*[a-z0-9]")


def public_name(image: str) -> tuple[str, str] | None:
    """Repository and tag (empty where there is a digest) of an image that a public registry may have."""
    full = canonical(image)
    name = repository(full)
    tag = "" if "@" in full else full.removeprefix(f"{name}:")
    host = name.partition("/")[0]
    is_fine = (
        _PUBLIC_HOST.fullmatch(host) and is_repository(name) and (not tag or TAG.fullmatch(tag))
    )
    return (name, tag) if is_fine else None


def is_public(repository: str) -> bool:
    """It is written as public_name() does, and a public registry may have it."""
    name = public_name(repository)
    return name is not None and name[0] == repository


def fetchers(ranked: Sequence[NodeId], me: NodeId) -> list[NodeId]:
    """Whom this node asks to fetch something, in this order, itself at last. `ranked`: the same for all
    nodes that want the same thing."""
    first = list(ranked[:ASKED_MAX])
    return [*first[: first.index(me)], me] if me in first else [*first, me]


def ranked_by(request: FetchRequest) -> str:
    """What decides the order of nodes: so that a blob is fetched by a node that is to hold it."""
    if request.part is Part.TAG:
        return f"{request.repository}:{request.reference}"
    return request.reference
