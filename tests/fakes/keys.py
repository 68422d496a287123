"""Keyrings for tests. By default, every node has the same keys."""

from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.security.trust import NodeKeys
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.joining.keyring import Keyring
from cube.trust.stored_values import StoredValues
from tests.fakes.disk import FakeDisk

NODE_KEYS = NodeKeys(cluster_key=b"c" * 32, gossip_keys=(b"g" * 32,))


def keyring(keys: NodeKeys = NODE_KEYS) -> Keyring:
    ring = Keyring(FakeDisk())
    ring.take(keys)
    return ring


def stored_values(state: Callable[[], ClusterState], keys: NodeKeys = NODE_KEYS) -> StoredValues:
    return StoredValues(state, keyring(keys), open_envelope, seal_envelope)
