"""Compute a digest of a cluster state's content (see model.encoding.content).

Snapshots cannot be compared byte for byte, because a release that adds a field encodes the same
state differently.
"""

from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.encoding.content import encode_content
from cube.model.encoding.saved_state import StreamDigest
from cube.statemachine.snapshot import dump_slices


def content_digest(state: ClusterState, pause: Callable[[], object] = lambda: None) -> str:
    """Return the state's digest as 32 hex digits. `pause` is called every millisecond or two."""
    digest = StreamDigest()
    for data in dump_slices(state, encode_content):
        digest.add(data)
        pause()
    return digest.hex
