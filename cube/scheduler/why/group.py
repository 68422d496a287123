"""A view of one group of a job, shared by the modules that implement `cube why`."""

from collections.abc import Sequence

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind, NodeExplanation, Reason
from cube.model.job import GroupSpec
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.model.units import plural
from cube.scheduler.advice import advice
from cube.scheduler.completions import up_to_date
from cube.scheduler.failures import FAILED_STATES, failures_of
from cube.scheduler.slots import Slot, slots_of

LAST = -1  # special version number that stands for the version of a slot's newest finished task
FAILURES_MAX = 5  # maximum number of recent failures shown per explanation
_NO_SLOT = Slot()


class GroupView:
    """A group's slots, with helpers for common queries.

    `tasks` holds all of the group's tasks that are still in the cluster state.
    """

    def __init__(
        self, state: ClusterState, now_ms: int, job: Job, name: str, tasks: Sequence[Task]
    ) -> None:
        self.state = state
        self.now_ms = now_ms
        self.job = job
        self.name = name
        self.group: GroupSpec = job.spec.groups[name]
        self.tasks = tasks
        self.slots = slots_of(tasks)

    def make(
        self,
        slots: Sequence[int],
        kind: ExplanationKind,
        summary: str,
        *,
        reasons: Sequence[Reason] = (),
        nodes: Sequence[NodeExplanation] = (),
        hints: Sequence[str] = (),
        since_ms: int | None = None,
        cause: str = "",
    ) -> Explanation:
        """Build an Explanation for these slots.

        `since_ms` defaults to the time when the slots became empty.
        """
        return Explanation(
            self.job.name,
            self.name,
            tuple(slots),
            kind,
            summary,
            tuple(reasons),
            tuple(nodes),
            tuple(hints),
            self._empty_since_ms(slots) if since_ms is None else since_ms,
            cause,
        )

    def advice(self, failure: Reason | None, task_name: str) -> tuple[str, ...]:
        """Return what to try after this failure of one of the group's tasks."""
        return advice(
            failure, self.name, task_name, self.job.spelling, has_checks=bool(self.group.checks)
        )

    def has_slot(self, number: int) -> bool:
        """Return True if the group should have a slot with this number."""
        return self.job.spec.is_everywhere(self.group) or number < self.group.count

    def live(self) -> list[Task]:
        """Return the live tasks of the group's desired slots, in slot order."""
        return [
            task
            for number, slot in sorted(self.slots.items())
            if self.has_slot(number)
            for task in slot.live
        ]

    def task_name(self, slots: Sequence[int]) -> str:
        return f"{self.job.name}.{self.name}.{slots[0] if slots else 0}"

    def ended(self, number: int, version: int = 0) -> list[Task]:
        """Return the slot's finished tasks that belong to the given version, oldest first.

        Version 0 means the desired version. LAST means the version of the newest finished task.
        During a rollout, that may be an older version.
        """
        ended = self.slots.get(number, _NO_SLOT).ended
        if version == LAST and ended:
            version = ended[-1].version
        return [task for task in ended if up_to_date(self.job, task, version)]

    def failures(self, slots: Sequence[int], version: int = 0) -> list[Reason]:
        """Return the reasons why tasks of these slots failed or were lost, newest first."""
        tasks = [task for number in slots for task in self.ended(number, version)]
        tasks.sort(key=lambda task: (-task.finished_at_ms, task.slot, task.id))
        reasons: list[Reason] = []
        for task in tasks:
            if task.state is TaskState.LOST:
                reasons.append(Reason(task.reason or "lost", task.message or "its node is down"))
            elif task.state in FAILED_STATES:
                reasons.extend(failures_of(task))
        return list(dict.fromkeys(reasons))[:FAILURES_MAX]

    def last_failure(self, slots: Sequence[int], version: int = 0) -> Reason | None:
        """Return the most recent failure among the newest tasks of these slots, or None."""
        newest = [ended[-1] for number in slots if (ended := self.ended(number, version))]
        failed = [task for task in newest if task.state in FAILED_STATES]
        for task in sorted(failed, key=lambda task: (-task.finished_at_ms, task.slot)):
            found = failures_of(task)
            if found:
                return found[0]
        return None

    def _empty_since_ms(self, slots: Sequence[int]) -> int:
        newest = self.job.versions[-1].created_at_ms
        last = [
            self.slots[number].ended[-1].finished_at_ms
            for number in slots
            if number in self.slots and self.slots[number].ended
        ]
        return max([newest, *last])


def task_count(slots: Sequence[object]) -> str:
    """Format a task count, such as `1 task` or `3 tasks`."""
    return plural(len(slots), "task")


def failure_text(failure: Reason | None) -> str:
    return failure.message if failure is not None else "see its output"
