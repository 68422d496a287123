"""What a task writes on its host is another's once it has ended, whichever job the two belong to.

Only tasks that are to go are waited for: jobs that live may share a directory or a volume. Of one job
the slots (group_pass) and its groups (removed_groups) see to that themselves. Nothing that ends waits
for anything, so there is no deadlock. Cost: a shared directory delays a new task by the stop_timeout of
an unrelated one.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cube.model.cluster import ClusterState
from cube.model.ids import JobId, NodeId
from cube.model.storage.volumes import written_by
from cube.model.task import Task
from cube.scheduler import singleton
from cube.scheduler.placement.preempt import HELD_UNTIL_MS
from cube.scheduler.work import PlacementRequest


class Writer(msgspec.Struct, frozen=True):
    """A task that has yet to end, and what it writes: a volume's name, or a path."""

    task: Task
    source: str

    @property
    def sentence(self) -> str:
        what = "directory" if self.source.startswith("/") else "volume"
        return f"{what} {self.source} is in use until {self.task.name} ({self.task.id}) has stopped"


class Writers:
    """Those of one state. `silent_ms`: see singleton.leased_slots. Many requests may share a directory, so
    its writers are looked up once."""

    def __init__(
        self, state: ClusterState, now_ms: int, silent_ms: Mapping[NodeId, int] | None = None
    ) -> None:
        self._state = state
        self._now_ms = now_ms
        self._silent_ms = silent_ms
        self._found: dict[str, dict[str, list[Writer]]] = {}  # by source and host
        self._jobs: dict[str, set[JobId]] = {}  # by source: whose tasks those are
        self._nodes: dict[str, list[NodeId]] = {}  # by host
        # What `near` has found: alike for all jobs but those that write there themselves.
        self._near: dict[tuple[tuple[str, ...], JobId | None], dict[NodeId, Writer]] = {}

    def near(self, request: PlacementRequest) -> dict[NodeId, Writer]:
        """By node: whom a task of the request has to wait for there."""
        sources = written_by(request.spec) if self._state.ending else ()
        if not any([self._of(source) for source in sources]):
            return {}
        is_among = any([request.job.id in self._jobs[source] for source in sources])
        key = (sources, request.job.id if is_among else None)
        found = self._near.get(key)
        if found is None:
            found = self._near[key] = {}
            for source in sources:
                for host, writers in self._of(source).items():
                    other = next(
                        (one for one in writers if one.task.job_id != request.job.id), None
                    )
                    if other is not None:
                        found |= dict.fromkeys(self._nodes_of(host), other)
        return found

    def closed(self, request: PlacementRequest) -> PlacementRequest:
        """The request, with the nodes closed to it on which it has to wait."""
        found = self.near(request)
        if not found:
            return request
        avoid = {**request.avoid, **dict.fromkeys(sorted(found), HELD_UNTIL_MS)}
        return msgspec.structs.replace(request, avoid=avoid)

    def _of(self, source: str) -> dict[str, list[Writer]]:
        """On each host, the first tasks of two jobs: one of them is not the request's own."""
        known = self._found.get(source)
        if known is not None:
            return known
        state, found = self._state, self._found.setdefault(source, {})
        jobs = self._jobs.setdefault(source, set())
        for task_id in sorted(state.ending.get(source, ())):
            task = state.tasks[task_id]
            if singleton.may_run(state, task, self._now_ms, self._silent_ms):
                jobs.add(task.job_id)
                node = state.nodes.get(task.node_id)
                address = task.address if node is None else node.facts.advertise
                writers = found.setdefault(_host_of(address), [])
                if len(writers) < 2 and all(one.task.job_id != task.job_id for one in writers):
                    writers.append(Writer(task, source))
        return found

    def _nodes_of(self, host: str) -> list[NodeId]:
        if not self._nodes:
            for node in self._state.nodes.values():
                self._nodes.setdefault(_host_of(node.facts.advertise), []).append(node.id)
        return self._nodes.get(host, [])


def _host_of(address: str) -> str:
    """Nodes with one address are on one host, and so are those that have only loopback addresses."""
    return "127" if address.startswith("127.") else address
