"""The digest of what a state contains: see model.encoding.content. The bytes of a snapshot are
no witness, since a
release that has a field more writes it.
"""

from __future__ import annotations

from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.encoding.content import encode_content
from cube.model.encoding.saved_state import DigestOf
from cube.statemachine.snapshot import dump_slices


def content_digest(state: ClusterState, pause: Callable[[], object] = lambda: None) -> str:
    """32 hex digits. `pause` is called after each millisecond's work or two."""
    found = DigestOf()
    for data in dump_slices(state, encode_content):
        found.add(data)
        pause()
    return found.hex
