"""Limit how many tasks without reservations a batch group runs at once.

Assumed resources refuse no task, so nothing else would keep a large batch job from starting all of
its tasks together. The limit ignores other jobs, so a busy cluster never blocks the group.
"""

from cube.model.cluster import ClusterState, Job
from cube.model.job import GroupSpec
from cube.scheduler.filters import is_suitable_for


def tasks_at_once(state: ClusterState, job: Job, group: GroupSpec) -> int:
    """Return how many tasks' assumed resources the group's nodes could hold, at least one a node.

    Return the group's count if that is less, if it assumes nothing, or if no node suits it.
    """
    need = group.resources
    total = 0
    if not (need.assumed_cpu_milli or need.assumed_memory_bytes):
        return group.count
    platforms = state.platforms_of(job, group)
    for node in state.nodes.values():
        if node.accepts_tasks and is_suitable_for(group, node, platforms):
            amounts = (
                (node.facts.capacity.cpu_milli, need.assumed_cpu_milli),
                (node.facts.capacity.memory_bytes, need.assumed_memory_bytes),
            )
            total += max(1, min(have // each for have, each in amounts if each))
            if total >= group.count:
                return group.count
    return total or group.count
