"""The result types of a dry run, which predicts what a command would do if it were run now."""

import msgspec

from cube.model.cluster import JobVersion
from cube.model.diagnostics.explain import Explanation
from cube.model.outcome import Outcome


class GroupEffect(msgspec.Struct, frozen=True):
    """Counts of a group's slots by predicted change. Each slot is counted at most once.

    - `create`: an empty slot gets a task.
    - `stop`: the slot is no longer wanted.
    - `update_in_place`: the task stays but moves to another version.
    - `replace`: the slot gets a different task.
    - `unplaced`: the slot is wanted but cannot be placed.
    """

    create: int = 0
    stop: int = 0
    update_in_place: int = 0
    replace: int = 0
    unplaced: int = 0

    @property
    def changes(self) -> bool:
        """Return True if any task would start, stop or change its version."""
        return bool(self.create or self.stop or self.update_in_place or self.replace)


class Move(msgspec.Struct, frozen=True):
    """A slot whose task would change, with the names of its old and new nodes.

    `came_from` is empty if the slot had no task, and `node` is empty if it gets none.
    """

    group: str
    slot: int
    came_from: str
    node: str


class JobEffect(msgspec.Struct, frozen=True):
    """The predicted effect of a command on one job.

    `groups` contains the groups with changes or unplaced slots. `moves` is sorted by group and
    slot. `displaced` counts the slots that had a task and end up unplaced. If the rollout would
    fail, `fails` gives the reason. The other fields ignore the resulting rollback.
    """

    job: str
    groups: dict[str, GroupEffect]
    moves: tuple[Move, ...] = ()
    explanations: tuple[Explanation, ...] = ()
    displaced: int = 0
    fails: str = ""


class DryRun(msgspec.Struct, frozen=True):
    """The result of a dry run.

    - `outcome`: the command's response. If it is a rejection, the other results are empty.
    - `index`: the index of the state that the simulation started from.
    - `jobs`: the targeted jobs and any others that change, sorted by name.
    - `cut`: why the simulation stopped before the cluster settled; empty if it settled.
    - `submitted`: the job's newest version after a SubmitJob.
    """

    outcome: Outcome
    index: int
    jobs: tuple[JobEffect, ...] = ()
    cut: str = ""
    submitted: JobVersion | None = None
