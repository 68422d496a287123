"""Keep tasks stopped while a move copies the last changes of their volumes.

A hold ends the running attempt, which does not count as a failure, and the next attempt waits. The
log entry that completes a move ends the hold and stops the tasks at once, so they never start
again. If the move fails, only the hold ends. See cube/volumes/DESIGN.md.
"""

from __future__ import annotations

from collections.abc import Collection

from cube.model.lifecycle import VOLUME_HELD
from cube.model.storage.volumes import volumes_of
from cube.worker.core.local_task import Cause, LocalTask, Phase
from cube.worker.core.step import StepContext

HOLD = Cause(VOLUME_HELD, "stopped for a move of its volumes")


def is_on_hold(local: LocalTask, step: StepContext) -> bool:
    """Return True if the task mounts a volume that no running task may mount."""
    return any(_mounts(local, names) for names in step.holds.values())


def may_use(local: LocalTask, names: Collection[str]) -> bool:
    """Return True unless it is certain that no attempt of the task is using one of the volumes."""
    if local.has_template and not _mounts(local, names):
        return False
    return local.may_run or bool(local.leftovers) or local.phase is Phase.HELD


def _mounts(local: LocalTask, names: Collection[str]) -> bool:
    return any(name in names for name in volumes_of(local.group))
