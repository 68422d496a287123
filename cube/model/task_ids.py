"""Immutable sets of task ids that are cheap to update.

A cluster has one set per node and per job, with up to a million ids in total.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import cast

from cube.model.ids import TaskId
from cube.model.tally import JobTally

_SEPARATOR = " "  # a space never occurs in task ids, which are hexadecimal


class TaskIdSet(Collection[TaskId]):
    """An immutable, unordered set of task ids. Sort the ids wherever order could affect output.

    The ids are stored in one string, so adding an id only copies bytes. Updating a tuple or tree
    would touch every id object in memory, which takes four times as long with 100 ids on each of
    10,000 nodes. In exchange, iteration is half as fast as for a tuple.
    """

    __slots__ = ("_text",)

    def __init__(self, ids: Iterable[TaskId] = ()) -> None:
        self._text = "".join([id_ + _SEPARATOR for id_ in ids])

    def __iter__(self) -> Iterator[TaskId]:
        return iter(cast("list[TaskId]", self._text.split()))

    def __contains__(self, id_: object) -> bool:
        return any(id_ == member for member in self)

    def __len__(self) -> int:
        return self._text.count(_SEPARATOR)

    def __bool__(self) -> bool:
        return self._text != ""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TaskIdSet) and set(self) == set(other)

    def __hash__(self) -> int:
        return hash(frozenset(self))

    def __repr__(self) -> str:
        return f"TaskIdSet({sorted(self)})"

    def with_(self, ids: Iterable[TaskId]) -> TaskIdSet:
        """Return a copy of the set with the given ids added. The ids must not already be present."""
        result = TaskIdSet(ids)
        result._text = self._text + result._text
        return result

    def without(self, ids: Collection[TaskId]) -> TaskIdSet:
        return TaskIdSet([id_ for id_ in self if id_ not in ids])


class JobTaskIds(Collection[TaskId]):
    """The immutable, sorted ids of a job's tasks.

    A job gets a new instance whenever one of its tasks changes, even if the ids stay the same. Data
    derived from the tasks is therefore valid for as long as the job has the same instance.
    """

    __slots__ = ("_ids", "tally")

    def __init__(self, ids: tuple[TaskId, ...] = ()) -> None:
        """Wrap a tuple of ids, which must already be sorted."""
        self._ids = ids
        self.tally: JobTally | None = None  # cached task counts; None until first requested

    def __iter__(self) -> Iterator[TaskId]:
        return iter(self._ids)

    def __contains__(self, id_: object) -> bool:
        return id_ in self._ids

    def __len__(self) -> int:
        return len(self._ids)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, JobTaskIds) and self._ids == other._ids

    def __hash__(self) -> int:
        return hash(self._ids)

    def __repr__(self) -> str:
        return f"JobTaskIds({self._ids})"

    def has_same(self, other: JobTaskIds) -> bool:
        """Return True if both instances share one tuple of ids, meaning that no task was added or
        removed.
        """
        return self._ids is other._ids

    def copy(self) -> JobTaskIds:
        """Return a new instance with the same ids."""
        return JobTaskIds(self._ids)

    def changed(self, gone: Collection[TaskId], added: Iterable[TaskId]) -> JobTaskIds:
        """Remove and add the given ids, returning a new instance even if nothing changed."""
        ids = self._ids
        if gone:
            ids = tuple([id_ for id_ in ids if id_ not in gone])
        new_ids = tuple(added)
        return JobTaskIds(tuple(sorted(ids + new_ids)) if new_ids else ids)


NO_TASKS = TaskIdSet()
NO_JOB_TASKS = JobTaskIds()
