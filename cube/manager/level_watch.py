"""When the cluster's level may rise: see model.levels. Pure."""

from __future__ import annotations

from cube.model.cluster import ClusterState
from cube.model.levels import SETTLED_MS


class LevelWatch:
    """On the leader. A new one begins anew: nobody is hurt if the level rises later."""

    def __init__(self) -> None:
        self._known = 0
        self._since_ms = 0

    def look(self, state: ClusterState, now_ms: int) -> int | None:
        """What to raise it to: every node has known that for SETTLED_MS, and nobody holds it."""
        known = min((node.facts.level for node in state.nodes.values()), default=0)
        if known != self._known:
            self._known, self._since_ms = known, now_ms
        is_settled = now_ms - self._since_ms >= SETTLED_MS
        return (
            known if known > state.level and is_settled and not state.settings.hold_level else None
        )
