"""Recognise names that are numbered alike, as those of a quorum's members often are."""

from __future__ import annotations

import re

QUORUM_MIN = 3  # fewer members cannot lose one and keep a majority
_NUMBERING = re.compile(r"(\d+|(?<=[\d_-])[a-z])$")


def unnumbered(name: str) -> str:
    """Return a name such as etcd1, shard1a or node-b without its last number or letter."""
    return _NUMBERING.sub("", name)
