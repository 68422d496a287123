"""Run this node's part in notifications while the cluster has targets."""

from cube.agent.base import Base
from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.model.cluster import ClusterState
from cube.model.findings import Finding
from cube.notify.notify_loop import NotifyLoop
from cube.ports.notify import Sender


async def keep_notifying(base: Base, sender: Sender) -> None:
    """Run until cancelled. Without targets, this only waits for the state to change."""
    cluster = base.cluster
    slots = SlotsOfJobs()

    def find(state: ClusterState, now_ms: int) -> list[Finding]:
        return findings(state, now_ms, cluster.warnings_by_topic(), slots, cluster.explain)

    while True:
        while not base.state().notifications.targets:
            await base.feed.changed(base.state().index)
        await NotifyLoop(cluster, find, sender, base.time).run()
