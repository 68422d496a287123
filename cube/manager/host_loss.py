"""Simulate the death of one host, with the leader's own rules for replacements and failovers."""

from collections.abc import Mapping

import msgspec

from cube.data.protection.failovers import is_gone
from cube.data.protection.project_leases import needing_project_lease
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import (
    VolumeSet,
    copies_in,
    set_of,
    set_or_alone,
    sets_on,
    slots_in_use,
    tasks_of_set,
)
from cube.manager.project_verdicts import Adviser
from cube.manager.simulation import Simulation
from cube.model import commands as c
from cube.model.cluster import ClusterState, Job
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.diagnostics.forecast import (
    Surroundings,
    host_paths,
    image_of,
    is_pulled_from_cluster,
)
from cube.model.diagnostics.refusals import IMAGE_ABSENT
from cube.model.ids import JobId, NodeId
from cube.model.images.references import digest_in
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.outcome import Done, Outcome
from cube.model.previews import is_preview
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    Contents,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import OperationKind
from cube.model.storage.standbys import RecordStandbyRound, Standby, StandbyCopy
from cube.model.storage.streams import RecordStream, StreamStep
from cube.model.task import Task
from cube.scheduler.completions import is_undone
from cube.scheduler.failovers import failover_outlook, next_step
from cube.scheduler.liveness import BRAKE_WINDOW_MS, NODE_GRACE_MS, is_mass_failure
from cube.scheduler.reconcile import reconcile
from cube.scheduler.standbys import next_change
from cube.scheduler.work import WaitCause

# Tasks that nodes keep rejecting are retried for ever. They count as down after this long.
RETRIES_FOR_MS = 300_000

GroupKey = tuple[JobId, str]


class MissingImage(msgspec.Struct, frozen=True):
    image: str


class MissingPath(msgspec.Struct, frozen=True):
    path: str  # on the host


Lack = MissingImage | MissingPath


class HostLoss(Simulation):
    """A simulation in which a node may die, and nodes reject tasks whose image or path they lack.

    - `serving`: for each job that has changed, the groups that have a serving task.
    - `interrupted`: the groups that have been without one, and `back_at_ms`: when they got one again.
    - `lacking`: the image or path for which a node has rejected a group's task or its failover.
    """

    def __init__(self, state: ClusterState, now_ms: int, surroundings: Surroundings) -> None:
        super().__init__(state, now_ms)
        self.surroundings = surroundings
        self.real = state
        self.adviser = Adviser(state)
        self._begin(None)
        for name in sorted(state.job_names):
            if is_preview(state.apps, name):  # it would give way, and its own fate does not matter
                self.do(c.DeleteJob(name))
        self._simulate_reports()

    def _begin(self, lost: NodeId | None) -> None:
        self.lost = lost
        self.died_at_ms = self.now_ms
        self.touched = set()
        self.serving: dict[JobId, set[str]] = {}
        self.interrupted: set[GroupKey] = set()
        self.back_at_ms: dict[GroupKey, int] = {}
        self.lacking: dict[GroupKey, Lack] = {}
        self.is_braked = False

    def settle(self) -> None:
        """Start the pending tasks, but do not advance any rollout."""
        self.run(())

    def roll_out(self, job_id: JobId) -> None:
        """Finish the job's rollout, and give its volumes their standbys, each with a fresh copy."""
        self.run([job_id], to_completion=True)
        records = self.state.volumes.get(job_id, {}).values()
        for node_id in sorted({record.node_id for record in records}):
            while change := next_change(self.state, node_id, self.now_ms, f"{self.state.index}"):
                if self.do(change) != Done():
                    break
        for record in records:  # a node would report that new copies of files are unchanged
            copies = copies_in(self.state, set_or_alone(self.state, record.node_id, record.name))
            data = self.state.storage.data_of(record.node_id, record.name)
            if record.name in copies and not (data.contents or data.must_exist):
                seen = SeenVolume(data.name, data.engine_name, Contents.FILLED, is_unchanged=True)
                self.do(ReportVolumes(record.node_id, seen=(seen,)))
        own = {(record.node_id, record.name) for record in records}
        for standby in self.state.storage.standbys:
            is_own = any((standby.source, name) in own for name in standby.names)
            if not is_own or standby.failure is not None:
                continue
            if standby.stream is not None:
                self._bring_into_sync(standby, standby.stream.fills)
            else:
                copy = StandbyCopy(
                    node_id=standby.target, copy_id=standby.copy_id, at_ms=self.now_ms
                )
                self.do(RecordStandbyRound(id=standby.id, round=standby.round + 1, copy=copy))
        self._report_leases(job_id)  # the nodes ask for the leases
        self._report_leases(job_id)  # and confirm them

    def _report_leases(self, job_id: JobId) -> None:
        """Make the nodes report that the running tasks have gained or lost their project leases."""
        names = {record.name for record in self.state.volumes.get(job_id, {}).values()}
        users = {record.job_id for name in names for record in records_named(self.state, name)}
        users.add(job_id)
        jobs = (job for job in self.state.jobs.values() if job.volumes_id in users)
        tasks = [task for job in jobs for task in self.state.tasks_of_job(job.id)]
        leased = needing_project_lease(self.state, tasks)
        for task in tasks:
            if not task.ended and task.has_project_lease != (task.id in leased):
                leases = {task.id: task.id in leased}
                self.do(c.ReportTasks(task.node_id, (), leases, self.state.index))

    def _bring_into_sync(self, standby: Standby, fills: int) -> None:
        """Take a streaming standby's remaining steps. The last fails if its server was refused."""
        self.do(RecordStream(id=standby.id, step=StreamStep.FILLED, number=fills))
        number = (self.state.storage.standby(standby.id) or standby).round + 1
        self.do(RecordStream(id=standby.id, step=StreamStep.IN_SYNC, number=number))

    def without(self, node_id: NodeId) -> HostLoss:
        """Return a fork in which the node has died, and the leader has done all that it can."""
        fork = self.fork()
        fork._begin(node_id)
        fork._lose(node_id)
        return fork

    def _lose(self, node_id: NodeId) -> None:
        jobs = {task.job_id for task in self.state.tasks_of_node(node_id) if not task.ended}
        for job_id in jobs:
            self._watch(job_id)
        if not self.surroundings.keeps_quorum(self.state.nodes[node_id].facts.member):
            return
        if (down_at_ms := self._down_at_ms()) is None:
            self.is_braked = True
        elif jobs or sets_on(self.state, node_id):
            self.now_ms = down_at_ms
            self.do(c.SetNodeStatus(self.state.term, node_id, NodeStatus.DOWN, "lost"))
            self.run(jobs)
            tasks_of = self.state.tasks_of_job
            repeating = [job_id for job_id in sorted(jobs) if any(map(is_undone, tasks_of(job_id)))]
            while not self.cut and self._complete_one_shots(repeating):
                self.run(jobs)

    def _down_at_ms(self) -> int | None:
        """Return when the leader would mark the node as down, or None if the brake forbids that."""
        nodes = [one for one in self.state.nodes.values() if one.status is not NodeStatus.LEFT]
        failing = 1 + sum(one.is_braked and one.id != self.lost for one in nodes)
        first_ms = self.now_ms + NODE_GRACE_MS
        ends = [
            end_ms
            for one in nodes
            if one.status is NodeStatus.DOWN
            and (end_ms := one.status_at_ms + BRAKE_WINDOW_MS) > first_ms
        ]
        for at_ms in sorted([first_ms, *ends]):
            if not is_mass_failure(failing + sum(end_ms > at_ms for end_ms in ends), len(nodes)):
                return at_ms
        return None

    def serving_tasks(self, job_id: JobId) -> list[Task]:
        """Return the job's tasks that a client can use."""
        state = self.state
        tasks = (state.tasks[task_id] for task_id in state.ids_of_job(job_id))
        return [
            task
            for task in tasks
            if task.live
            and task.serving
            and task.node_id != self.lost
            and not state.nodes[task.node_id].is_braked
        ]

    def do(self, body: c.Body) -> Outcome:
        earlier, self.touched = self.touched, set()
        outcome = super().do(body)
        for job_id in self.touched if self.lost else ():
            self._watch(job_id)
        self.touched |= earlier
        return outcome

    def _watch(self, job_id: JobId) -> None:
        if (job := self.state.jobs.get(job_id)) is None:
            return
        serving = self.serving[job_id] = {task.group for task in self.serving_tasks(job_id)}
        for name in job.spec.groups:
            if name not in serving:
                self.interrupted.add((job_id, name))
                self.back_at_ms.pop((job_id, name), None)
            elif (job_id, name) in self.interrupted:
                self.back_at_ms.setdefault((job_id, name), self.now_ms)

    # Images and host paths

    def lacks(self, node_id: NodeId, job: Job, name: str, group: GroupSpec) -> Lack | None:
        """Return an image or host path without which the node cannot run the group, if any."""
        absent = self.surroundings.absent
        if not (here := absent.get(node_id)):
            return None
        ran_on = {
            task.node_id
            for task in self.real.tasks_under(self.real.jobs.get(job.volumes_id, job))
            if task.group == name and task.started_at_ms and task.version == job.version
        }
        image = image_of(job, group)
        is_stranded = (digest_in(image), self.lost) in self.surroundings.sole_copies
        is_in_cluster = is_pulled_from_cluster(self.state, job, group)
        if image in here and (is_stranded or not is_in_cluster):
            return MissingImage(image)
        # An agent may not see the engine's files, and then misses a path where a task is using it.
        unseen = set[str]().union(*(absent.get(other, ()) for other in ran_on))
        missing = here - unseen
        return next((MissingPath(path) for path in host_paths(group) if path in missing), None)

    def _report(self, task: Task) -> c.TaskReport | None:
        job = self.state.jobs[task.job_id]
        group = self.state.group_of(task)
        is_new = task.live and task.state is TaskState.SCHEDULED
        lack = self.lacks(task.node_id, job, task.group, group) if is_new and group else None
        # A failover has checked the image already.
        if lack and (isinstance(lack, MissingPath) or not self._has_failed_over(task)):
            self.lacking[job.id, task.group] = lack
            code = IMAGE_ABSENT if group and group.docker.pull == "never" else "image_missing"
            code = "mount_missing" if isinstance(lack, MissingPath) else code
            return c.TaskReport(
                task.id, task.attempt, TaskState.REJECTED, reason=code, released=True
            )
        return super()._report(task)

    # Failovers

    def _has_failed_over(self, task: Task) -> bool:
        return any(
            task in tasks_of_set(self.state, set_or_alone(self.state, one.target, one.names[0]))
            for one in self.state.storage.failovers
            if one.at_ms > self.died_at_ms
        )

    def _silent_ms(self) -> Mapping[NodeId, int]:
        return {
            node.id: self.now_ms
            - (self.died_at_ms if node.id == self.lost else node.status_at_ms - NODE_GRACE_MS)
            for node in self.state.nodes.values()
            if is_gone(self.state, node.id)
        }

    def _move_volumes(self) -> bool:
        return (bool(self.state.storage.standbys) and self._fail_over()) or super()._move_volumes()

    def _fail_over(self) -> bool:
        """Take a failover's next step, as its target or the leader would. Return False if none is due."""
        state = self.state
        for operation in state.storage.active():
            request = operation.request
            if request.kind is not OperationKind.FAILOVER or is_gone(state, request.target):
                continue
            volume_set = set_of(state, *request.key)
            if volume_set is not None and self._lacks_image(volume_set, request.target):
                failure = VolumeFailure(FailureCode.IMAGE)
                self.do(AdvanceVolumeOperation(request.id, OperationStep.FAILED, failure))
                return True
            if operation.step is OperationStep.HOLDING:
                self.do(AdvanceVolumeOperation(request.id, OperationStep.DONE))
                return True
        step = next_step(state, self.now_ms, state.term, f"{state.index}", self._silent_ms())
        return step is not None and self.do(step) == Done()

    def _lacks_image(self, volume_set: VolumeSet, target: NodeId) -> bool:
        standbys = self.real.storage.standbys_of(volume_set.node_id, volume_set.names)
        standby = next(reversed(standbys.copiers or standbys.streams), None)  # rounds report images
        if standby is None or not (standby.copy or standby.missing_image):
            return False  # its copy is only planned, and the images will come with it
        reported = standby.missing_image if standby.target == target else ""
        missing = {
            (job.id, name): MissingImage(image_of(job, group))
            for job, name, group in slots_in_use(self.state, volume_set)
            if group.image
            and not group.cron  # a failover does not wait for its image
            and (
                group.image == reported
                or isinstance(self.lacks(target, job, name, group), MissingImage)
            )
        }
        self.lacking.update(missing)
        return bool(missing)

    def _next_wake_ms(self, job_ids: list[JobId]) -> int | None:
        """Return when a lease or a delay ends, or a failover is due. Rollouts no longer matter."""
        if self.lost is None:
            return super()._next_wake_ms(job_ids)
        state = self.state
        silent_ms = self._silent_ms()
        wakes = [
            waiting.until_ms
            for job_id in self.serving
            if (job := state.jobs.get(job_id)) is not None
            for waiting in reconcile(state, job, self.now_ms, silent_ms).waiting
            if waiting.cause is not WaitCause.BACKOFF
            or waiting.until_ms <= self.died_at_ms + RETRIES_FOR_MS
        ]
        for node_id in {one.source for one in state.storage.standbys} & silent_ms.keys():
            for volume_set in sets_on(state, node_id):
                outlook = failover_outlook(state, volume_set, self.now_ms, silent_ms[node_id])
                wakes.append(outlook.at_ms)
        return min((at_ms for at_ms in wakes if at_ms > self.now_ms), default=None)
