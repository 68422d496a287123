"""Delay a new task while stopping tasks of other jobs still use its volumes or directories.

A new task waits only for tasks that are being stopped, because running jobs may share a directory
or a volume. Within one job, group_pass handles this for slots, and removed_groups handles it for
groups. A stopping task never waits for anything, so there is no deadlock. The drawback is that a
shared directory can delay a new task by the stop_timeout of an unrelated task.

Only a database server also waits for a running task, if that is another server on its directory.
"""

from collections.abc import Mapping

import msgspec

from cube.data.specs.database_servers import rival_tasks, server_of, servers_in
from cube.model.cluster import ClusterState
from cube.model.ids import JobId, NodeId
from cube.model.storage.volumes import is_host_directory, retired_id, written_by
from cube.model.task import Task
from cube.scheduler import singleton
from cube.scheduler.placement.preempt import HELD_UNTIL_MS
from cube.scheduler.work import PlacementRequest


class Writer(msgspec.Struct, frozen=True):
    """A task that has not stopped yet, and the volume name or path (`source`) that it writes to."""

    task: Task
    source: str

    @property
    def describe(self) -> str:
        kind = "directory" if is_host_directory(self.source) else "volume"
        if self.task.live:
            return f"{self.task.name} already runs a database server in {kind} {self.source}"
        return f"{kind} {self.source} is in use until {self.task.name} ({self.task.id}) has stopped"


class Writers:
    """An index of stopping tasks by the volume or directory that they write to.

    The index is valid for one cluster state. Many requests may share a directory, so the tasks that
    write to each directory are looked up only once. `silent_ms` maps nodes to the time since their
    last acknowledged heartbeat (see singleton.leased_slots).
    """

    def __init__(
        self, state: ClusterState, now_ms: int, silent_ms: Mapping[NodeId, int] | None = None
    ) -> None:
        self._state = state
        self._now_ms = now_ms
        self._silent_ms = silent_ms
        # stopping tasks, keyed by the volume or directory that they write to and then by host
        self._writers: dict[str, dict[str, list[Writer]]] = {}
        # job ids of the stopping tasks, keyed by volume or directory
        self._jobs: dict[str, set[JobId]] = {}
        self._nodes: dict[str, list[NodeId]] = {}  # the ids of the nodes on each host
        # Cached results of `writers_by_node`. A result is shared by all jobs that have no stopping
        # task of their own writing to the same storage.
        self._writers_by_node: dict[tuple[tuple[str, ...], JobId | None], dict[NodeId, Writer]] = {}

    def writers_by_node(self, request: PlacementRequest) -> dict[NodeId, Writer]:
        """Return a mapping from each node to a stopping task that blocks the request there.

        A stopping task blocks the request if it still writes to storage that the requested tasks
        need.
        """
        declared = self._of_declared(request)
        anonymous = self._of_namesakes(request)
        found = anonymous | declared if anonymous else declared
        servers = self._of_servers(request)
        return found | servers if servers else found

    def _of_servers(self, request: PlacementRequest) -> dict[NodeId, Writer]:
        """Find the other servers that use the directory of the requested database."""
        state = self._state
        if (server := server_of(request.spec)) is None:
            return {}
        tasks = (
            task
            for job in sorted(state.jobs.values(), key=lambda job: job.id)
            if any(servers_in(entry.spec) for entry in job.versions)
            for task in state.tasks_of_job(job.id)
        )
        rivals = rival_tasks(state, tasks, request.job, request.group, server, request.slots)
        return {task.node_id: Writer(task, server.source) for task in rivals}

    def _of_namesakes(self, request: PlacementRequest) -> dict[NodeId, Writer]:
        """Find the tasks of removed jobs of the same name that still use an anonymous volume."""
        state = self._state
        job = request.job
        if not (removed := state.removed.get(job.name)) or job.volumes_id not in state.volumes:
            return {}
        ids = [id_ for id_ in (job.volumes_id, retired_id(job.name)) if id_ in state.volumes]
        needed = {
            (record.node_id, record.group): record.name
            for id_ in ids
            for record in sorted(state.volumes[id_].values(), key=lambda one: one.key)
            if record.is_anonymous
            and (record.group == request.group or record.name in written_by(request.spec))
        }
        return {
            task.node_id: Writer(task, needed[task.node_id, task.group])
            for job_id in (removed if needed else ())
            for task in state.tasks_of_job(job_id)
            if task.ending
            and (task.node_id, task.group) in needed
            and singleton.may_run(state, task, self._now_ms, self._silent_ms)
        }

    def _of_declared(self, request: PlacementRequest) -> dict[NodeId, Writer]:
        sources = written_by(request.spec) if self._state.ending else ()
        if not any([self._writers_of(source) for source in sources]):
            return {}
        is_writer = any([request.job.id in self._jobs[source] for source in sources])
        key = (sources, request.job.id if is_writer else None)
        by_node = self._writers_by_node.get(key)
        if by_node is None:
            by_node = self._writers_by_node[key] = {}
            for source in sources:
                for host, writers in self._writers_of(source).items():
                    other = next(
                        (writer for writer in writers if writer.task.job_id != request.job.id), None
                    )
                    if other is not None:
                        by_node |= dict.fromkeys(self._nodes_of(host), other)
        return by_node

    def closed(self, request: PlacementRequest) -> PlacementRequest:
        """Return a copy of the request that avoids nodes where its storage is still in use.

        On those nodes, the new tasks would have to wait for other tasks to stop.
        """
        found = self.writers_by_node(request)
        if not found:
            return request
        avoid = {**request.avoid, **dict.fromkeys(sorted(found), HELD_UNTIL_MS)}
        return msgspec.structs.replace(request, avoid=avoid)

    def _writers_of(self, source: str) -> dict[str, list[Writer]]:
        """Return up to two stopping tasks per host, from different jobs, that write to `source`.

        `source` is a volume or a directory. Two tasks are enough, because at least one of them does
        not belong to the requesting job.
        """
        known = self._writers.get(source)
        if known is not None:
            return known
        state = self._state
        found = self._writers.setdefault(source, {})
        jobs = self._jobs.setdefault(source, set())
        for task_id in sorted(state.ending.get(source, ())):
            task = state.tasks[task_id]
            if singleton.may_run(state, task, self._now_ms, self._silent_ms):
                jobs.add(task.job_id)
                node = state.nodes.get(task.node_id)
                address = task.address if node is None else node.facts.advertise
                writers = found.setdefault(_host_of(address), [])
                if len(writers) < 2 and all(
                    writer.task.job_id != task.job_id for writer in writers
                ):
                    writers.append(Writer(task, source))
        return found

    def _nodes_of(self, host: str) -> list[NodeId]:
        if not self._nodes:
            for node in self._state.nodes.values():
                self._nodes.setdefault(_host_of(node.facts.advertise), []).append(node.id)
        return self._nodes.get(host, [])


def _host_of(address: str) -> str:
    """Return a key for the host at `address`. All loopback addresses are treated as one host."""
    return "127" if address.startswith("127.") else address
