"""Sets of task ids that take changes well: a cluster has one for each node and each job, and a million
ids in all."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import cast

from cube.model.ids import TaskId
from cube.model.tally import JobTally

_BETWEEN = " "  # in no id: they are hex digits


class TaskIdSet(Collection[TaskId]):
    """Immutable, in no particular order: sort before order can reach an output.

    One text of all ids. A copy with one more is made by copying bytes, where a tuple or a tree would
    touch each of the ids' objects in memory: for 100 ids on each of 10,000 nodes that takes four
    times as long. Going through it takes twice as long as through a tuple.
    """

    __slots__ = ("_text",)

    def __init__(self, ids: Iterable[TaskId] = ()) -> None:
        self._text = "".join([id_ + _BETWEEN for id_ in ids])

    def __iter__(self) -> Iterator[TaskId]:
        return iter(cast("list[TaskId]", self._text.split()))

    def __contains__(self, id_: object) -> bool:
        return any(id_ == one for one in self)

    def __len__(self) -> int:
        return self._text.count(_BETWEEN)

    def __bool__(self) -> bool:
        return self._text != ""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TaskIdSet) and set(self) == set(other)

    def __hash__(self) -> int:
        return hash(frozenset(self))

    def __repr__(self) -> str:
        return f"TaskIdSet({sorted(self)})"

    def with_(self, ids: Iterable[TaskId]) -> TaskIdSet:
        """None of them is in it."""
        made = TaskIdSet(ids)
        made._text = self._text + made._text
        return made

    def without(self, ids: Collection[TaskId]) -> TaskIdSet:
        return TaskIdSet([id_ for id_ in self if id_ not in ids])


class JobTaskIds(Collection[TaskId]):
    """Immutable and sorted. A job has another one, though it may hold the same ids, whenever one of
    its tasks has changed: what was derived from a job's tasks is good for as long as `is` says so."""

    __slots__ = ("_ids", "tally")

    def __init__(self, ids: tuple[TaskId, ...] = ()) -> None:
        """They are sorted."""
        self._ids = ids
        self.tally: JobTally | None = None  # of the tasks; None: nobody has asked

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
        """Return True where only the tasks have changed, and not which there are."""
        return self._ids is other._ids

    def again(self) -> JobTaskIds:
        """Another one with the same ids."""
        return JobTaskIds(self._ids)

    def changed(self, gone: Collection[TaskId], added: Iterable[TaskId]) -> JobTaskIds:
        """Another one, also when nothing is gone or added."""
        ids = self._ids
        if gone:
            ids = tuple([id_ for id_ in ids if id_ not in gone])
        more = tuple(added)
        return JobTaskIds(tuple(sorted(ids + more)) if more else ids)


NO_TASKS = TaskIdSet()
NO_JOB_TASKS = JobTaskIds()
