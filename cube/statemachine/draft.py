"""A mutable view of the cluster state while one entry is applied.

Changes to the persistent maps are collected and folded into a new state at the end. A draft never
leaves this package. Every change to a task goes through put_task or drop_task, which maintain all
indexes. A discarded draft has no effect.
"""

from collections.abc import Collection, Iterable

import msgspec

from cube.data.protection.set_plans import replanned
from cube.model.cluster import ClusterState, Forgotten, Job, Node, port_key, published_keys
from cube.model.events import DeploymentEvent, Event, JobEvent, NodeEvent, TaskEvent
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.images.repository import Repository
from cube.model.job import GROUPS_MAX
from cube.model.lifecycle import UNINDEXED, TaskState
from cube.model.network.addressing import SERVICE_NUMBER_MAX, KeptAddress
from cube.model.network.certificates import Challenge, SiteCertificate
from cube.model.network.lookups import Lookup
from cube.model.resources import NOTHING, Resources
from cube.model.storage.stored_values import Stored, StoredKind
from cube.model.storage.volumes import Volume, volume_key, written_by
from cube.model.task import Task
from cube.statemachine import specs
from cube.statemachine.tables import JobIds, MapDraft, NestedMapDraft, NodeIds


class Draft:
    """The pending changes that one log entry makes to the cluster state.

    `now_ms`, `index` and `term` come from the entry, and `actor` from its command.
    """

    def __init__(
        self, state: ClusterState, index: int, term: int, now_ms: int, actor: str = ""
    ) -> None:
        self.base = state
        self.index = index
        self.term = term
        self.now_ms = now_ms
        self.actor = actor
        self.events: list[Event] = []
        self.cluster_id = state.cluster_id
        self.cluster_name = state.cluster_name
        self.settings = state.settings
        self.level = state.level
        self.rebalance_since_ms = state.rebalance_since_ms
        self.trust = state.trust
        self.apps = state.apps
        self.storage = state.storage
        self.notifications = state.notifications
        self.dns_names = state.dns_names
        self.address_lease = state.address_lease
        self.specs_bytes = state.specs_bytes
        self._nodes = MapDraft(state.nodes)
        self._node_names = MapDraft(state.node_names)
        self._jobs = MapDraft(state.jobs)
        self._job_names = MapDraft(state.job_names)
        self._tasks = MapDraft(state.tasks)
        self._preempted = MapDraft(state.preempted)
        self._pulling = MapDraft(state.pulling)
        self._reserved = MapDraft(state.reserved)
        self._by_job = JobIds(state.tasks_by_job)
        self._by_node = NodeIds(state.tasks_by_node)
        self._by_state: NestedMapDraft[TaskState, TaskId, None] = NestedMapDraft(
            state.tasks_by_state
        )
        self._ports: NestedMapDraft[str, int, TaskId] = NestedMapDraft(state.ports)
        self._task_numbers = MapDraft(state.task_numbers)
        self._service_numbers = MapDraft(state.service_numbers)
        self._service_flags: bytearray | None = None  # built on first use
        self._published = MapDraft(state.published)
        self._ending: NestedMapDraft[str, TaskId, None] = NestedMapDraft(state.ending)
        self._removed = MapDraft(state.removed)
        self._volumes: NestedMapDraft[JobId, str, Volume] = NestedMapDraft(state.volumes)
        self._jobs_to_replan: set[JobId] = set()
        self._stored = MapDraft(state.stored)
        self.certificates: MapDraft[str, SiteCertificate] = MapDraft(state.certificates)
        self.challenges: MapDraft[str, Challenge] = MapDraft(state.acme_challenges)
        self.lookups: MapDraft[str, Lookup] = MapDraft(state.lookups)
        self.repositories: MapDraft[str, Repository] = MapDraft(state.repositories)
        self.kept_addresses: NestedMapDraft[int, int, KeptAddress] = NestedMapDraft(
            state.kept_addresses
        )

    # Nodes

    def node(self, node_id: NodeId) -> Node | None:
        return self._nodes.get(node_id)

    def node_named(self, name: str) -> NodeId | None:
        return self._node_names.get(name)

    def node_count(self) -> int:
        return len(self._nodes)

    def unordered_nodes(self) -> Iterable[Node]:
        """Return all nodes in an order that may differ between replicas."""
        return self._nodes.values()

    def every_node(self) -> list[Node]:
        """Return all nodes, sorted by id."""
        return sorted(self._nodes.values(), key=lambda node: node.id)

    def put_node(self, node: Node, kind: str) -> None:
        old = self._nodes.get(node.id)
        if old is not None and old.name != node.name:
            self._node_names.discard(old.name)
        self._nodes[node.id] = node
        self._node_names[node.name] = node.id
        self.announce_node(node, kind)

    def drop_node(self, node: Node) -> None:
        self._nodes.discard(node.id)
        self._node_names.discard(node.name)
        self._reserved.discard(node.id)
        self._task_numbers.discard(node.id)
        self.announce_node(node, "removed")

    def announce_node(self, node: Node, kind: str, message: str = "") -> None:
        is_draining = node.drain_deadline_ms is not None
        if kind == "registered":
            message = self._joined_with(node.id)
        elif kind == "drain":
            message = "moving its tasks to other nodes" if is_draining else "ended"
        elif kind == "dns":
            message = "being removed from DNS" if node.dns_until_ms else "back in DNS"
        elif kind == "eligibility":
            message = (
                "is accepting new tasks again" if node.eligible else "is not accepting new tasks"
            )
        self.events.append(
            NodeEvent(
                node_id=node.id,
                node=node.name,
                kind=kind,
                status=node.status,
                reason=node.display_reason,
                message=message,
                eligible=node.eligible,
                draining=is_draining,
            )
        )

    def _joined_with(self, node_id: NodeId) -> str:
        used = (token.id for token in self.trust.join_tokens if node_id in token.used_by)
        id_ = next(used, None)
        return "" if id_ is None else f"joined with join token {id_}"

    # Jobs

    def job(self, job_id: JobId) -> Job | None:
        return self._jobs.get(job_id)

    def job_named(self, name: str) -> Job | None:
        job_id = self._job_names.get(name)
        return None if job_id is None else self._jobs[job_id]

    def jobs_using(self, key: str) -> list[Job]:
        """Return the jobs that use this secret or config in any version, sorted by id.

        Cron runs and deleted jobs are included.
        """
        found = [
            job for job in self._jobs.values() if any(key in entry.uses for entry in job.versions)
        ]
        return sorted(found, key=lambda job: job.id)

    def jobs_with_images(self) -> list[Job]:
        """Return the jobs that may still start tasks, sorted by id.

        Deleted jobs and finished cron runs are excluded.
        """
        found = [
            job for job in self._jobs.values() if not (job.deleted or (job.parent and job.stopped))
        ]
        return sorted(found, key=lambda job: job.id)

    def jobs_in_order(self) -> list[Job]:
        """Return the jobs sorted by id, excluding cron runs and deleted jobs."""
        return sorted((job for job in self._jobs.values() if job.listed), key=lambda job: job.id)

    def job_count(self) -> int:
        """Return the number of jobs that users have submitted and not deleted."""
        return len(self._job_names)

    def put_job(self, job: Job, kind: str) -> None:
        """Store a job, stamped with the entry's index and time, and emit its events.

        An empty `kind` suppresses the job event. Use it if a more detailed event was already
        emitted or if only the deployments changed.
        """
        old = self._jobs.get(job.id)
        self.specs_bytes += specs.growth(() if old is None else old.versions, job.versions)
        job = msgspec.structs.replace(job, modified_at_ms=self.now_ms, modified_index=self.index)
        self._jobs[job.id] = job
        self._index_network(old, job)
        if old is None or (old.spec, old.databases) != (job.spec, job.databases):
            self._jobs_to_replan.add(job.id)
        if job.deleted:
            if self._job_names.get(job.name) == job.id:
                self._job_names.discard(job.name)
            known = self._removed.get(job.name) or ()
            self._removed[job.name] = tuple(sorted({*known, job.id}))
        elif not job.parent:
            self._job_names[job.name] = job.id
        if kind:
            self.events.append(JobEvent(job.id, job.name, kind, job.version, job.run))
        before = {} if old is None else {entry.version: entry for entry in old.deployments}
        # Emit events only for changed deployments. A new deployment is covered by the JobEvent for
        # the new job version.
        self.events.extend(
            DeploymentEvent(job.id, job.name, entry.version, entry.status, entry.message)
            for entry in job.deployments
            if before.get(entry.version, entry) != entry
        )

    def taken_service_numbers(self) -> bytearray:
        """Return a new byte array, indexed by service number, in which 1 marks a number in use."""
        if self._service_flags is None:
            self._service_flags = bytearray(SERVICE_NUMBER_MAX + 1)
            for job in self._jobs.values():
                self._flag_service_numbers(job, 1)
        return self._service_flags.copy()

    def _flag_service_numbers(self, job: Job, flag: int) -> None:
        if self._service_flags is not None:
            for number in job.addresses.values():
                self._service_flags[number] = flag

    def publisher(self, key: int) -> Job | None:
        """Return the job that publishes this port (a port_key) on every node."""
        job_ids = self._published.get(key)
        return self._jobs[job_ids[0]] if job_ids else None

    def _index_network(self, old: Job | None, job: Job) -> None:
        if old is None or old.addresses is not job.addresses:
            for number in job.addresses.values():
                self._service_numbers[number] = job.id
            self._flag_service_numbers(job, 1)
        before = frozenset() if old is None else published_keys(old)
        after = published_keys(job)
        for key in sorted(before ^ after):
            others = [entry for entry in self._published.get(key) or () if entry != job.id]
            wanted = tuple(sorted([*others, job.id] if key in after else others))
            if wanted:
                self._published[key] = wanted
            else:
                self._published.discard(key)

    def _drop_job(self, job: Job) -> None:
        assert job.deleted, "only a deleted job is dropped: its name is another's by now"
        self._jobs.discard(job.id)
        self._jobs_to_replan.add(job.id)
        self.specs_bytes += specs.growth(job.versions, ())
        others = tuple(id_ for id_ in self._removed[job.name] if id_ != job.id)
        if others:
            self._removed[job.name] = others
        else:
            self._removed.discard(job.name)
        for number in job.addresses.values():
            self._service_numbers.discard(number)
        self._flag_service_numbers(job, 0)
        kind = "run_removed" if job.parent else "removed"
        self.events.append(JobEvent(job.id, job.name, kind, job.version, job.run))

    # Tasks

    def task(self, task_id: TaskId) -> Task | None:
        return self._tasks.get(task_id)

    def tasks_of_job(self, job_id: JobId) -> list[Task]:
        """Return the job's tasks, including pending changes, sorted by group, slot, age and id."""
        found = [self._tasks[task_id] for task_id in self._by_job.of(job_id)]
        found.sort(key=lambda task: (task.group, task.slot, task.created_at_ms, task.id))
        return found

    def tasks_of_group(self, job_id: JobId, name: str) -> list[Task]:
        """Return the group's tasks, including pending changes, sorted by slot, age and id."""
        job_tasks = [self._tasks[task_id] for task_id in self._by_job.of(job_id)]
        found = [task for task in job_tasks if task.group == name]
        found.sort(key=lambda task: (task.slot, task.created_at_ms, task.id))
        return found

    def tasks_of_node(self, node_id: NodeId) -> list[Task]:
        """Return the node's tasks, including pending changes, sorted by id."""
        return [self._tasks[task_id] for task_id in sorted(self._by_node.of(node_id))]

    def reserved(self, node_id: NodeId) -> Resources:
        return self._reserved.get(node_id) or NOTHING

    def task_numbers(self, node_id: NodeId) -> int:
        """Return a bit mask of the overlay address numbers in use by the node's tasks."""
        return self._task_numbers.get(node_id) or 0

    def port_holder(self, address: str, key: int) -> TaskId | None:
        return self._ports.get(address, key)

    def hold(self, task: Task, reserved: Resources) -> None:
        """Reserve a new task's resources, overlay network address and host ports.

        add_tasks must be called afterwards. `reserved` is the amount already reserved on the task's
        node.
        """
        if task.resources != NOTHING:
            self._reserved[task.node_id] = reserved + task.resources
        if task.number:
            self._task_numbers[task.node_id] = self.task_numbers(task.node_id) | 1 << task.number
        for port in task.ports:
            self._ports.set(task.address, port_key(port.host, port.protocol), task.id)

    def add_tasks(self, job_id: JobId, tasks: Collection[Task]) -> None:
        """Add a job's newly placed tasks, whose resources must already be reserved with hold().

        This is a bulk version of put_task, because adding tasks is most of the work in a plan.
        """
        if not tasks:
            return
        all_tasks = self._tasks.open()
        by_node = self._by_node.add
        for task in tasks:
            assert task.state is TaskState.SCHEDULED, "it has an index of its own otherwise"
            all_tasks[task.id] = task
            by_node(task.node_id, task.id)
            self._announce_task(task, "placed")
        self._by_job.place(job_id, tasks)

    def put_task(self, task: Task, kind: str) -> None:
        """Update an existing task, maintain the indexes and emit an event.

        A task's node, job, slot and ports never change, but its address can (moving.py), and an
        update in place can give up a reservation.
        When the last task of a deleted job is released, the job's record is removed too.
        """
        old = self._tasks[task.id]
        self._tasks[task.id] = task
        self._by_job.change(task.job_id, old, task)
        if old.address != task.address:
            for port in task.ports:
                key = port_key(port.host, port.protocol)
                # if two nodes swapped addresses, another task may already hold this port
                if self._ports.get(old.address, key) == task.id:
                    self._ports.discard(old.address, key)
                self._ports.set(task.address, key, task.id)
        if old.state is not task.state:
            if old.state not in UNINDEXED:
                self._by_state.discard(old.state, task.id)
            if task.state not in UNINDEXED:
                self._by_state.set(task.state, task.id, None)
        if task.resources != old.resources:
            self._reserved[task.node_id] = (
                self.reserved(task.node_id) - old.resources + task.resources
            )
        if task.released and not old.released:
            self._release_resources(task)
        if task.ending is not old.ending:
            self._index_ending(task, is_ending=task.ending)
        assert task.released or not old.released, "a released task cannot hold again"
        if task.preempted_by and not task.released:
            self._preempted[task.id] = None
        elif old.preempted_by:
            self._preempted.discard(task.id)
        if task.awaits_pull:
            self._pulling[task.id] = None
        elif old.awaits_pull:
            self._pulling.discard(task.id)
        self._announce_task(task, kind)
        if task.released:
            job = self._jobs.get(task.job_id)
            if job is not None and job.deleted:
                self.drop_task(task)

    def note_task(self, task: Task) -> None:
        """Store a task without emitting an event.

        The caller may change only the task's annotations, which have their own event.
        """
        self._by_job.change(task.job_id, self._tasks[task.id], task)
        self._tasks[task.id] = task

    def drop_task(self, task: Task) -> None:
        """Remove a task's record from the state.

        `task` must be the current record, including any pending changes.
        """
        assert self._tasks[task.id] is task, "an older one was counted otherwise"
        if not task.released:
            self._release_resources(task)
        if task.ending:
            self._index_ending(task, is_ending=False)
        self._tasks.discard(task.id)
        self._preempted.discard(task.id)
        self._pulling.discard(task.id)
        self._by_job.drop(task.job_id, task)
        self._by_node.discard(task.node_id, task.id)
        if task.state not in UNINDEXED:
            self._by_state.discard(task.state, task.id)
        self._announce_task(task, "removed")
        if not task.one_off:
            self._note_forgotten(task)
        self.drop_job_if_over(task.job_id)

    def _note_forgotten(self, task: Task) -> None:
        """Record that a task's output is gone, so that readers of its job's logs can be told."""
        job = self._jobs.get(task.job_id)
        job = job and self._jobs.get(job.parent or job.id)
        has_run = task.started_at_ms or task.attempt > 1 or task.exit_code is not None
        if job is None or job.deleted or not has_run:
            return
        new = Forgotten(task.group, task.finished_at_ms or self.now_ms)
        by_time = sorted((*job.forgotten, new), key=lambda one: one.at_ms)
        newest = {one.group: one for one in by_time}
        kept = sorted(newest.values(), key=lambda one: one.at_ms)[-GROUPS_MAX:]
        self._jobs[job.id] = msgspec.structs.replace(job, forgotten=tuple(kept))

    def drop_job_if_over(self, job_id: JobId) -> None:
        """Remove a deleted job or a one-off once it has no tasks left."""
        job = self._jobs.get(job_id)
        if job is not None and (job.deleted or job.one_off) and not self._by_job.of(job_id):
            if not job.deleted:
                self.put_job(msgspec.structs.replace(job, deleted=True), "")
            self._drop_job(self._jobs[job_id])

    def _index_ending(self, task: Task, *, is_ending: bool) -> None:
        """Update the index from volumes and directories to the stopping tasks that write to them.

        The task's job version is still available, because it is retained until the node releases
        the task.
        """
        job = self._jobs.get(task.job_id)
        group = None if job is None else job.group_of(task)
        for source in () if group is None else written_by(group):
            if is_ending:
                self._ending.set(source, task.id, None)
            else:
                self._ending.discard(source, task.id)

    def _release_resources(self, task: Task) -> None:
        left = self.reserved(task.node_id) - task.resources
        if left == NOTHING:
            self._reserved.discard(task.node_id)
        else:
            self._reserved[task.node_id] = left
        for port in task.ports:
            self._ports.discard(task.address, port_key(port.host, port.protocol))
        if task.number:
            numbers = self.task_numbers(task.node_id) & ~(1 << task.number)
            if numbers:
                self._task_numbers[task.node_id] = numbers
            else:
                self._task_numbers.discard(task.node_id)

    # Volumes

    def volume(self, job_id: JobId, group: str, slot: int, name: str) -> Volume | None:
        return self._volumes.get(job_id, volume_key(group, slot, name))

    def put_volume(self, volume: Volume) -> None:
        self._volumes.set(volume.job_id, volume.key, volume)
        self._jobs_to_replan.add(volume.job_id)

    def drop_volume(self, volume: Volume) -> None:
        self._volumes.discard(volume.job_id, volume.key)
        self._jobs_to_replan.add(volume.job_id)

    def volumes_under(self, job_id: JobId) -> list[Volume]:
        """Return the volume records stored under this job id, sorted by key."""
        return sorted(self._volumes.fold(job_id).values(), key=lambda volume: volume.key)

    # Secrets and configs

    def stored(self, key: str) -> Stored | None:
        return self._stored.get(key)

    def every_stored(self) -> list[Stored]:
        """Return all secrets and configs, sorted by kind and name."""
        return sorted(self._stored.values(), key=lambda stored: stored.ref)

    def stored_bytes(self) -> int:
        """Return the total size of all versions of all secrets and configs."""
        return sum(
            version.size_bytes for item in self._stored.values() for version in item.versions
        )

    def count_stored(self, kind: StoredKind) -> int:
        return sum(item.kind is kind for item in self._stored.values())

    def put_stored(self, stored: Stored) -> None:
        self._stored[stored.ref.key] = stored

    def drop_stored(self, key: str) -> None:
        self._stored.discard(key)

    def _announce_task(self, task: Task, kind: str) -> None:
        self.events.append(
            TaskEvent(
                task.id,
                task.name,
                task.job_id,
                task.job,
                task.group,
                task.slot,
                task.node_id,
                kind,
                task.state,
                task.desired,
                task.shown_health,
                task.attempt,
                task.reason,
                task.shown_message,
            )
        )

    def finish(self) -> ClusterState:
        """Return the new state. The caller still has to record the command's outcome."""
        state = msgspec.structs.replace(
            self.base,
            cluster_id=self.cluster_id,
            cluster_name=self.cluster_name,
            settings=self.settings,
            level=self.level,
            rebalance_since_ms=self.rebalance_since_ms,
            trust=self.trust,
            apps=self.apps,
            storage=self.storage,
            notifications=self.notifications,
            dns_names=self.dns_names,
            address_lease=self.address_lease,
            specs_bytes=self.specs_bytes,
            index=self.index,
            term=self.term,
            now_ms=self.now_ms,
            nodes=self._nodes.finish(),
            node_names=self._node_names.finish(),
            jobs=self._jobs.finish(),
            job_names=self._job_names.finish(),
            tasks=self._tasks.finish(),
            preempted=self._preempted.finish(),
            pulling=self._pulling.finish(),
            reserved=self._reserved.finish(),
            tasks_by_job=self._by_job.finish(),
            tasks_by_node=self._by_node.finish(),
            tasks_by_state=self._by_state.finish(),
            ports=self._ports.finish(),
            task_numbers=self._task_numbers.finish(),
            service_numbers=self._service_numbers.finish(),
            published=self._published.finish(),
            ending=self._ending.finish(),
            removed=self._removed.finish(),
            volumes=self._volumes.finish(),
            stored=self._stored.finish(),
            certificates=self.certificates.finish(),
            acme_challenges=self.challenges.finish(),
            lookups=self.lookups.finish(),
            repositories=self.repositories.finish(),
            kept_addresses=self.kept_addresses.finish(),
        )
        return replanned(self.base, state, self._jobs_to_replan)
