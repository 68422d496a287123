"""Decide when the cluster's feature level can be raised. See model.levels."""

from __future__ import annotations

from cube.model.cluster import ClusterState
from cube.model.levels import SETTLED_MS


class LevelWatch:
    """The leader's tracker of the feature level that all nodes support.

    A new leader restarts the timer, which is harmless because it only delays the upgrade.
    """

    def __init__(self) -> None:
        self._supported = 0
        self._since_ms = 0

    def look(self, state: ClusterState, now_ms: int) -> int | None:
        """Return the level to raise the cluster to, or None.

        All nodes must have supported the level for SETTLED_MS, and `hold_level` must be off.
        """
        supported = min((node.facts.level for node in state.nodes.values()), default=0)
        if supported != self._supported:
            self._supported, self._since_ms = supported, now_ms
        is_settled = now_ms - self._since_ms >= SETTLED_MS
        return (
            supported
            if supported > state.level and is_settled and not state.settings.hold_level
            else None
        )
