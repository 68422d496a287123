"""Let a job's tasks be replaced on a node whose disk is too low for new work.

A slot that is pinned to its node is there already (PlacementRequest.is_in_place). The others use
such a node only if they fit nowhere else. The node itself refuses to pull an image.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from cube.model.ids import NodeId
from cube.model.task import Task
from cube.scheduler.locality import pin_request
from cube.scheduler.removed_groups import has_place
from cube.scheduler.work import PlacementRequest, WorkDraft


def stay_on_low_disks(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Pin the slots that fit on no other node to the low disk that they were on."""
    state = draft.state
    if not draft.requests:
        return
    parent = state.jobs.get(draft.job.parent)
    low = [
        task
        for task in (tasks if parent is None else state.tasks_under(parent))
        if (node := state.nodes.get(task.node_id)) and node.low_disk(task.driver)
    ]
    low.sort(key=lambda task: task.fence)
    for at, request in enumerate(draft.requests if low else ()):
        homes = {} if request.only_on else _homes(draft, request, low)
        if not homes or has_place(draft, request):
            continue
        pinned = pin_request(request, list(homes.items()))
        if request.replaces:  # a pinned request cannot skip one of the tasks that it replaces
            slot = pinned.slots[0]
            old = request.replaces[request.slots.index(slot)]
            pinned = replace(pin_request(request, [(slot, homes[slot])]), replaces=(old,))
        draft.requests[at] = pinned


def _homes(draft: WorkDraft, request: PlacementRequest, low: Sequence[Task]) -> dict[int, NodeId]:
    """Map slots to their former nodes. `low` holds the job's tasks on low disks, oldest first."""
    if request.spec.one_shot:  # a deploy may add a migration, which its services wait for
        homes = dict.fromkeys(request.slots, low[-1].node_id)
    else:
        others = draft.job.spec.groups.keys() - {request.group}  # a group may have been renamed
        homes = {task.slot: task.node_id for task in low if task.group not in others}
    return {
        slot: homes[slot]
        for slot in request.slots
        if slot in homes and homes[slot] not in request.avoid
    }
