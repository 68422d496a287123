"""Keep tasks stopped ("on hold") while a move copies the final changes to their volumes.

A hold ends the running attempt without counting it as a failure, and delays the next attempt. If
the move succeeds, a single log entry both lifts the hold and stops the tasks, so they never start
again. If the move fails, the hold is lifted and the tasks resume. See cube/volumes/DESIGN.md.
A host that shuts down holds its tasks in the same way (cube.volumes.shutdown), and so does the
home of a database that is cut off (cube.postgres.primary_loop).
"""

from collections.abc import Collection

from cube.model.lifecycle import VOLUME_HELD
from cube.model.storage.volumes import volumes_of
from cube.worker.core.local_task import Cause, LocalTask, Phase
from cube.worker.core.step import StepContext

HOLD = Cause(VOLUME_HELD, "stopped while its volumes are copied")
CUT_OFF_HOLD = "cut off"  # the id of the only hold that is not in the cluster state
_CUT_OFF = Cause(VOLUME_HELD, "stopped while its node cannot reach the standby or a leader")


def hold_cause(local: LocalTask, step: StepContext) -> Cause:
    """Return the reason and the message to report for a task that is on hold."""
    return _CUT_OFF if _mounts(local, step.holds.get(CUT_OFF_HOLD, ())) else HOLD


def is_on_hold(local: LocalTask, step: StepContext) -> bool:
    """Return True if the task must stay stopped because one of its volumes is being moved."""
    return any(_mounts(local, names) for names in step.holds.values())


def may_use(local: LocalTask, names: Collection[str]) -> bool:
    """Return True if any attempt of the task might be using one of the volumes."""
    if local.has_template and not _mounts(local, names):
        return False
    return local.may_run or bool(local.leftovers) or local.phase is Phase.HELD


def _mounts(local: LocalTask, names: Collection[str]) -> bool:
    return any(name in names for name in (local.id, *volumes_of(local.group), *local.copies))
