"""Group tasks into slots, and decide which finished tasks to forget.

A crash loop must not grow the cluster state or fill the nodes' disks.
"""

from collections.abc import Sequence

from cube.model.task import Task
from cube.scheduler.completions import completed_by_itself, is_undone
from cube.scheduler.failures import FAILING_WINDOW_MS, failed_since
from cube.scheduler.work import WorkDraft

# keep enough failed tasks to detect two failing nodes, with five failures on each
FAILED_PER_SLOT_MAX = 10


class Slot:
    """The tasks of one slot, with each list sorted oldest first."""

    __slots__ = ("ended", "live", "stopping")

    def __init__(self) -> None:
        self.live: list[Task] = []
        # tasks that have been asked to stop but have not finished yet
        self.stopping: list[Task] = []
        self.ended: list[Task] = []

    def serves(self) -> bool:
        return any(task.serving for task in self.live)


def slots_of(tasks: Sequence[Task]) -> dict[int, Slot]:
    """Group tasks by slot number. `tasks` must be sorted by slot and age."""
    slots: dict[int, Slot] = {}
    for task in tasks:
        slot = slots.get(task.slot)
        if slot is None:
            slot = slots[task.slot] = Slot()
        if task.ended:
            slot.ended.append(task)
        elif task.live:
            slot.live.append(task)
        else:
            slot.stopping.append(task)
    return slots


def reap_surplus(draft: WorkDraft, slot: Slot) -> None:
    """Remove the records of excess or expired finished tasks from a slot that is still needed.

    The newest task and the newest successfully completed task are kept, because they show whether
    the slot is waiting or done. So are the newest whose changes the data still has, and recently
    failed tasks.
    """
    ended = slot.ended
    settings = draft.state.settings
    now_ms = draft.now_ms
    if len(ended) <= 1:
        return
    completed = [task for task in ended if completed_by_itself(task)]
    valid = [task for task in completed if not is_undone(task)]
    needed = {task.id for task in (ended[-1], *completed[-1:], *valid[-1:])}
    extra = len(ended) - settings.finished_per_slot
    too_many = len(ended) - max(FAILED_PER_SLOT_MAX, settings.finished_per_slot)
    since_ms = now_ms - FAILING_WINDOW_MS
    keep_ms = settings.finished_for_ms
    for at, task in enumerate(ended):
        if not task.released or task.id in needed:
            continue
        old_at_ms = _ended_at_ms(task) + keep_ms if keep_ms else None
        if at < extra or (old_at_ms is not None and old_at_ms <= now_ms):
            if at < too_many or not failed_since(task, since_ms):
                draft.reaps.append(task.id)
        else:
            draft.wake(old_at_ms)


def reap_unwanted_slot(draft: WorkDraft, slot: Slot) -> None:
    """Remove the finished tasks of a slot that is no longer needed, after a retention period."""
    for task in slot.ended:
        if task.released:
            at_ms = _ended_at_ms(task) + draft.state.settings.finished_beyond_ms
            if at_ms <= draft.now_ms:
                draft.reaps.append(task.id)
            else:
                draft.wake(at_ms)


def _ended_at_ms(task: Task) -> int:
    return max(task.finished_at_ms, task.state_at_ms)
