"""Mutable working copies of the cluster state's immutable maps, nested maps and id sets."""

from collections.abc import Collection, Iterable

import immutables

from cube.model.ids import TaskId
from cube.model.tally import Change, tally_after
from cube.model.task import Task
from cube.model.task_ids import NO_JOB_TASKS, NO_TASKS, JobTaskIds, TaskIdSet


class NestedMapDraft[K, IK, V]:
    """A mutable working copy of an immutable map of maps. Empty inner maps are dropped.

    An inner map is either open (being mutated) or folded (immutable and safe to iterate).
    """

    def __init__(self, base: immutables.Map[K, immutables.Map[IK, V]]) -> None:
        self._base = base
        self._open: dict[K, immutables.MapMutation[IK, V]] = {}
        self._folded: dict[K, immutables.Map[IK, V]] = {}

    def fold(self, key: K) -> immutables.Map[IK, V]:
        """Return the current inner map for `key` as an immutable map."""
        mutation = self._open.pop(key, None)
        if mutation is not None:
            self._folded[key] = mutation.finish()
        folded = self._folded.get(key)
        if folded is None:
            folded = self._base.get(key)
        return immutables.Map() if folded is None else folded

    def open(self, key: K) -> immutables.MapMutation[IK, V]:
        inner = self._open.get(key)
        if inner is None:
            inner = self._open[key] = self.fold(key).mutate()
        return inner

    def set(self, key: K, inner_key: IK, value: V) -> None:
        inner = self._open.get(key)
        if inner is not None:
            inner[inner_key] = value
        elif key in self._folded:
            self.open(key)[inner_key] = value
        # A log entry writes to most inner maps only once, so opening a map for mutation would cost
        # more than it saves.
        else:
            base = self._base.get(key)
            self._folded[key] = (immutables.Map() if base is None else base).set(inner_key, value)

    def discard(self, key: K, inner_key: IK) -> None:
        inner = self.open(key)
        if inner_key in inner:
            del inner[inner_key]

    def get(self, key: K, inner_key: IK) -> V | None:
        inner = self._open.get(key)
        return self.fold(key).get(inner_key) if inner is None else inner.get(inner_key)

    def finish(self) -> immutables.Map[K, immutables.Map[IK, V]]:
        for key in list(self._open):
            self.fold(key)
        if not self._folded:
            return self._base
        outer = self._base.mutate()
        for key, inner in self._folded.items():
            if inner:
                outer[key] = inner
            elif key in outer:
                del outer[key]
        return outer.finish()


class MapDraft[K, V]:
    """A mutable working copy of an immutable map.

    If nothing changed, the result is the original map object, because callers compare maps by
    identity first.
    """

    def __init__(self, base: immutables.Map[K, V]) -> None:
        self._base = base
        self._open: immutables.MapMutation[K, V] | None = None

    def open(self) -> immutables.MapMutation[K, V]:
        if self._open is None:
            self._open = self._base.mutate()
        return self._open

    def get(self, key: K) -> V | None:
        return self._base.get(key) if self._open is None else self._open.get(key)

    def __getitem__(self, key: K) -> V:
        return self._base[key] if self._open is None else self._open[key]

    def __setitem__(self, key: K, value: V) -> None:
        self.open()[key] = value

    def __contains__(self, key: K) -> bool:
        return key in (self._base if self._open is None else self._open)

    def __len__(self) -> int:
        return len(self._base if self._open is None else self._open)

    def discard(self, key: K) -> None:
        if key in self:
            del self.open()[key]

    def values(self) -> Iterable[V]:
        """Return the current values in arbitrary order. Callers must sort them if the order matters."""
        return self.finish().values()

    def finish(self) -> immutables.Map[K, V]:
        if self._open is not None:
            self._base = self._open.finish()
            self._open = None
        return self._base


class _IdSets[K, S: Collection[TaskId]]:
    """A mutable working copy of a map from keys to sets of task ids. Empty sets are dropped.

    Additions and removals are collected and applied to each set in one batch.
    """

    def __init__(self, base: immutables.Map[K, S], empty: S) -> None:
        self._base = base
        self._empty = empty
        self._changed: dict[K, S] = {}
        self._added: dict[K, list[TaskId]] = {}  # additions not yet applied to `_changed`
        self._removed: dict[K, set[TaskId]] = {}  # removals not yet applied to `_changed`

    def add(self, key: K, id_: TaskId) -> None:
        """Add a task id to the set for `key`. The id must not already be in the set."""
        added = self._added.get(key)
        if added is None:
            self._added[key] = [id_]
        else:
            added.append(id_)

    def add_all(self, key: K, ids: Iterable[TaskId]) -> None:
        self._added.setdefault(key, []).extend(ids)

    def discard(self, key: K, id_: TaskId) -> None:
        if key in self._added:
            self.of(key)
        self._removed.setdefault(key, set()).add(id_)

    def of(self, key: K) -> S:
        """Return the set of task ids for `key`, after applying any pending changes."""
        found = self._changed.get(key)
        if found is None:
            found = self._base.get(key, self._empty)
        removed = self._removed.pop(key, None)
        added = self._added.pop(key, None)
        if removed is None and added is None:
            return found
        # Apply removals first, so that an id that was removed and then added again is present.
        found = self._changed[key] = self._folded(found, removed or set(), added or [])
        return found

    def _folded(self, found: S, removed: set[TaskId], added: list[TaskId]) -> S:
        raise NotImplementedError

    def finish(self) -> immutables.Map[K, S]:
        for key in [*self._removed, *self._added]:
            self.of(key)
        if not self._changed:
            return self._base
        outer = self._base.mutate()
        for key, ids in self._changed.items():
            if ids:
                outer[key] = ids
            elif key in outer:
                del outer[key]
        return outer.finish()


class JobIds[K](_IdSets[K, JobTaskIds]):
    """Task id sets by job, optimised for few keys, large changes and frequent reads.

    If a job has cached task counts (cube.model.tally), they are updated incrementally.
    """

    def __init__(self, base: immutables.Map[K, JobTaskIds]) -> None:
        super().__init__(base, NO_JOB_TASKS)
        self._changes: dict[K, list[Change]] = {}

    def change(self, key: K, old: Task, new: Task) -> None:
        """Record a change to one of the job's tasks."""
        changes = self._changes.get(key)
        if changes is None:
            changes = self._changes[key] = []
        changes.append((old, new))

    def place(self, key: K, tasks: Collection[Task]) -> None:
        self.add_all(key, [task.id for task in tasks])
        self._changes.setdefault(key, []).extend([(None, task) for task in tasks])

    def drop(self, key: K, task: Task) -> None:
        self.discard(key, task.id)
        self._changes.setdefault(key, []).append((task, None))

    def finish(self) -> immutables.Map[K, JobTaskIds]:
        folded = super().finish()
        if not self._changes:
            return folded
        outer = folded.mutate()
        for key, changes in self._changes.items():
            ids = self._changed.get(key)
            if ids is None:
                ids = outer[key] = folded[key].copy()
            before = self._base.get(key)
            if before is not None and before.tally is not None and ids:
                ids.tally = tally_after(before.tally, changes)
        return outer.finish()

    def _folded(self, found: JobTaskIds, removed: set[TaskId], added: list[TaskId]) -> JobTaskIds:
        return found.changed(removed, added)


class NodeIds[K](_IdSets[K, TaskIdSet]):
    """Task id sets by node, optimised for many keys with small changes."""

    def __init__(self, base: immutables.Map[K, TaskIdSet]) -> None:
        super().__init__(base, NO_TASKS)

    def _folded(self, found: TaskIdSet, removed: set[TaskId], added: list[TaskId]) -> TaskIdSet:
        if removed:
            found = found.without(removed)
        return found.with_(added)
