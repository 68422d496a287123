"""Announce an agent's restart to the cluster, so that its tasks are not rescheduled."""

import asyncio
import logging
from collections.abc import Callable

from cube.asyncutil.timeouts import within
from cube.data.protection.leases import wait_ms
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.outcome import Rejected
from cube.model.restarts import AnnounceRestart
from cube.ports.cluster import Cluster

# This timeout is long enough for a leader election. Without a quorum, the restart announcement
# fails, but the cluster cannot move any tasks either.
ANNOUNCE_TIMEOUT_S = 2.0
STAND_DOWN_TIMEOUT_S = 2.0
POLL_S = 0.02

_log = logging.getLogger(__name__)


async def announce_restart(
    cluster: Cluster, grace_ms: int, is_guarding: Callable[[], bool] = lambda: False
) -> None:
    """Ask the cluster to wait for this node to restart.

    Do nothing if the node is being drained, because it may be leaving the cluster. `is_guarding`
    returns True until the worker has ended the guards of the project leases, which outlive an agent.
    """
    node = cluster.state().nodes.get(cluster.node_id())
    if not grace_ms or node is None or node.drain_deadline_ms is not None:
        return
    within_ms = back_within_ms(cluster.state(), node.id, grace_ms)
    try:
        async with asyncio.timeout(ANNOUNCE_TIMEOUT_S):
            proposed = await cluster.propose(AnnounceRestart(node.id, within_ms), actor="node")
    except (TimeoutError, Unavailable, OutcomeUnknown) as error:
        _log.warning("restart_not_announced cause=%s", str(error) or "no leader")
        return
    if isinstance(proposed.outcome, Rejected):
        _log.warning("restart_not_announced cause=%s", proposed.outcome.message)
    else:
        _log.info("restart_announced within_ms=%d", within_ms)
        await within(STAND_DOWN_TIMEOUT_S, _wait_for_guards(is_guarding))


async def _wait_for_guards(is_guarding: Callable[[], bool]) -> None:
    while is_guarding():  # noqa: ASYNC110 - the worker needs only one step
        await asyncio.sleep(POLL_S)


def back_within_ms(state: ClusterState, node_id: NodeId, grace_ms: int) -> int:
    """Return the restart grace period, capped at the shortest lease of any task on the node.

    A task stops when its lease expires, so waiting longer would only delay its replacement. The
    announcement itself ends the project leases.
    """
    leases = [
        wait_ms(state.jobs[task.job_id], task)
        for task in state.tasks_of_node(node_id)
        if not (task.ended or task.has_project_lease)
    ]
    return min([grace_ms, *[lease for lease in leases if lease is not None]])
