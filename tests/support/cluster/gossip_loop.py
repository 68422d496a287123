"""Helpers for unit/cluster/test_gossip_loop.py, which other tests use too."""

from cube.gossip.settings import GossipSettings

FAST = GossipSettings(
    probe_ms=150, probe_timeout_ms=60, gossip_ms=20, tick_ms=10, sync_ms=500, reconnect_ms=200
).check()
