"""Examine each slot of a group and decide what action it needs. All job types use this module."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import assert_never

import msgspec

from cube.data.volumes.task_volumes import anonymous_volumes, anonymous_volumes_of
from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Reason
from cube.model.ids import NodeId, TaskId
from cube.model.job import GroupSpec, JobType
from cube.model.lifecycle import TaskState
from cube.model.reasons import StopReason, stop_reason_of
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task
from cube.scheduler import cron, dependencies, pacing, peers, rollout, singleton
from cube.scheduler.completions import is_optional, up_to_date
from cube.scheduler.failures import last_resorts
from cube.scheduler.misplaced import MisplacedTasks
from cube.scheduler.removed_groups import has_place
from cube.scheduler.restart import Next, SlotHistory, awaiting_address, slot_history
from cube.scheduler.rollout import Backlog, StepAction
from cube.scheduler.slots import Slot, reap_surplus
from cube.scheduler.watch import GroupWatch
from cube.scheduler.work import GroupProgress, PlacementRequest, WaitCause, Waiting, WorkDraft

NEW = SlotHistory(Next.PLACE)  # the history of a slot that never had a task
_PLACED_REASON = {
    TaskState.LOST: StopReason.LOST,
    TaskState.FAILED: StopReason.FAILED,
    TaskState.REJECTED: StopReason.REJECTED,
}

PORT_WAIT_MS = 60_000  # how long a site's closed port delays the updates of dependent groups


class Vacancy(msgspec.Struct, frozen=True):
    """An empty slot that may be given a new task, and the job version that the task should run."""

    past: SlotHistory
    version: int


class GroupPass:
    """One reconciliation pass over the slots of a group.

    Call `classify_slot` for each desired slot, then `finish`.
    """

    def __init__(
        self,
        draft: WorkDraft,
        name: str,
        group: GroupSpec,
        slots: Mapping[int, Slot],
        tasks: Sequence[Task],
    ) -> None:
        self.draft = draft
        self.name = name
        self.group = group
        self.slots = slots
        self.tasks = tasks
        self.phase = rollout.phase_of(draft.job, name)
        self._watch = GroupWatch(draft.state, draft.job, name, tasks)
        self._is_everywhere = draft.job.spec.is_everywhere(group)
        # numbers of the slots that are updated first, as canaries
        self.canaries: Collection[int] = range(group.canaries)
        self.fresh: Sequence[int] = []  # slots that never had a task
        self.empty: dict[int, Vacancy] = {}  # slots that will get a new task in this pass
        self.progress = GroupProgress()
        # failed tasks of the newest version that will not be retried
        self.given_up: list[Task] = []
        self._vacant: list[int] = []  # slots whose tasks have all ended
        # waiting slots, keyed by the cause of the wait and the time at which it ends
        self._waiting: dict[tuple[WaitCause, int], list[int]] = {}
        self._backlog = Backlog()
        self._misplaced_tasks = MisplacedTasks(draft, name, group)
        self._unfilled_count = 0  # number of slots that lack a task that is meant to be running
        self._in_transit = 0
        self._moving = 0  # number of slots being updated to the newest version

    def classify_slot(self, number: int) -> None:
        """Classify one desired slot by the action that it needs."""
        slot = self.slots[number]
        if len(slot.ended) > 1:
            reap_surplus(self.draft, slot)
        if slot.live:
            survivor = slot.live[0] if len(slot.live) == 1 else self._stop_duplicates(slot)
            if len(slot.live) > 1 or slot.stopping:
                is_trusted = self._record_progress(survivor)
                # A canary that awaits manual promotion must not block a drain.
                self._in_transit += not (self.phase.is_gated and is_trusted)
                self._moving += 1
            else:
                self._handle_live_task(survivor)
        elif slot.stopping:
            # wait for the task to stop, so that the slot never runs two tasks at once
            self._in_transit += 1
            self._unfilled_count += 1
            self._moving += slot.stopping[-1].stop_reason is StopReason.UPDATE
            self.progress.unsettled += 1
        else:
            self._vacant.append(number)

    # Slots with a live task

    def _stop_duplicates(self, slot: Slot) -> Task:
        """Pick one of the slot's live tasks to keep, stop the duplicates, and return that task.

        A duplicate is stopped only after the kept task has been healthy for long enough. However, a
        task whose node has reached its drain deadline is always stopped, even if its replacement is
        a canary that has not been promoted.
        """
        draft = self.draft
        staying = []
        for task in slot.live:
            node = draft.state.nodes.get(task.node_id)
            draft.wake(rollout.drain_deadline_ms(draft.job, node))
            if rollout.drain_due(draft.job, node, draft.now_ms):
                draft.stops.append((task.id, StopReason.DRAIN_DEADLINE))
            else:
                staying.append(task)
        survivor = min(staying or slot.live, key=lambda task: self._keep_key(slot, task))
        for task in staying:
            if task is not survivor and self._may_stop_other(survivor, task):
                draft.stops.append((task.id, self._stop_reason(survivor, task)))
        return survivor

    def _keep_key(self, slot: Slot, task: Task) -> tuple[bool, bool, bool, bool, int, TaskId]:
        """Return a sort key for a slot's tasks. The task with the smallest key keeps the slot.

        Among up-to-date tasks, a task that is being replaced sorts last. Among outdated tasks, a
        serving task sorts first.
        """
        job = self.draft.job
        is_draining = rollout.is_draining(self.draft.state.nodes.get(task.node_id))
        is_draining = is_draining or self._obstacle(task) is not None
        if up_to_date(job, task):
            is_replaced = any(other.replaces == task.id for other in slot.live)
            order = (False, is_draining, is_replaced, not task.serving)
        else:
            order = (True, not task.serving, not self._is_base(task), is_draining)
        return (*order, task.created_at_ms, task.id)

    def _is_base(self, task: Task) -> bool:
        base = self.phase.base_version
        return base > 0 and up_to_date(self.draft.job, task, base)

    def _may_stop_other(self, survivor: Task, other: Task) -> bool:
        job = self.draft.job
        is_update = up_to_date(job, survivor) and not up_to_date(job, other)
        if is_update and (self.phase.is_held or (self.phase.is_gated and self._is_base(other))):
            return False  # keep tasks of the rollback version running alongside the canaries
        if (times := self._watch.milestones(survivor)) is not None:
            if times.next_ms <= self.draft.now_ms:
                return True
            self.draft.wake(times.next_ms)
        elif survivor.is_up and survivor.fence < other.fence and self.shares_network:
            return True  # the program that opens the site's port follows the newest task
        return not other.serving and (survivor.serving or not up_to_date(job, survivor))

    @property
    def shares_network(self) -> bool:
        """Return True if another group runs in this group's network."""
        return any(group.partner == self.name for group in self.draft.job.spec.groups.values())

    def is_settled(self, task: Task) -> bool:
        times = self._watch.milestones(task)
        return times is not None and times.settled_ms <= self.draft.now_ms

    def _stop_reason(self, survivor: Task, other: Task) -> StopReason:
        if not up_to_date(self.draft.job, other):
            return StopReason.UPDATE
        if rollout.is_draining(self.draft.state.nodes.get(other.node_id)):
            return StopReason.DRAIN
        reason = stop_reason_of(survivor.placed_reason)
        # A drain that has finished is no longer a reason to stop a task.
        if survivor.replaces != other.id or reason is StopReason.DRAIN:
            return StopReason.DUPLICATE
        return reason

    def _record_progress(self, task: Task) -> bool:
        """Update the group's rollout progress to account for this task.

        Return True if the task is up to date and has served long enough for the next replacement.
        """
        now_ms = self.draft.now_ms
        progress = self.progress
        times = self._watch.milestones(task) if up_to_date(self.draft.job, task) else None
        if times is None:
            progress.unsettled += 1
            if task.is_up and not task.serving and up_to_date(self.draft.job, task):
                due_ms = task.serving_since_ms + PORT_WAIT_MS
                progress.awaits_port |= due_ms <= now_ms
                if due_ms > now_ms:
                    progress.settles_at(due_ms)
            return False
        for at_ms in times:
            if at_ms > now_ms:
                progress.settles_at(at_ms)
        if times.settled_ms > now_ms:
            progress.unsettled += 1
            progress.watched += times.up_ms <= now_ms
        return times.next_ms <= now_ms

    def _handle_live_task(self, task: Task) -> None:
        """Decide what to do with a slot's only live task."""
        draft = self.draft
        backlog = self._backlog
        node = draft.state.nodes.get(task.node_id)
        is_current = up_to_date(draft.job, task)
        is_trusted = self._record_progress(task)
        if is_current and self.group.one_shot and self._gives_up_on(task):
            draft.stops.append((task.id, StopReason.UPDATE))
            return
        if not (is_trusted if is_current else task.serving):
            backlog.unreliable.add(task.id)
        if rollout.is_draining(node):
            draft.wake(rollout.drain_deadline_ms(draft.job, node))
            moves = moves_when_drained(draft.state, draft.job, self.group, task)
            is_kept_version = is_current or self.phase.is_held or self.phase.is_gated
            is_due = rollout.drain_due(draft.job, node, draft.now_ms)
            if is_kept_version and (moves or is_due):
                if is_due or not self._failed_before(task):
                    backlog.drained.append(task)
                return
        if not is_current:
            if task.serving and self._is_stranded(task):
                return
            is_kept_version = self.phase.is_held or self.phase.is_gated
            if not (is_kept_version and self._will_move(task)) and not self._failed_before(task):
                backlog.outdated.append(task)
            return
        if task.version != draft.job.version and not self.phase.is_held:
            if self._is_rechecked(task):
                backlog.rechecked.append(task)
                self.progress.unsettled += self.is_settled(task)
                return
            draft.updates.append((task.id, draft.job.version))
        if not draft.is_well_placed and self._will_move(task):
            return
        if not is_trusted:
            # The task is being updated in place, so count it as in transition rather than as
            # unreliable.
            backlog.unreliable.discard(task.id)
            self._in_transit += 1
            self._moving += self.phase.base is not None

    def is_excused(self, task: Task) -> bool:
        """Return True if this is a one-shot task whose failure does not fail the deployment."""
        return self.group.one_shot and is_optional(self.draft.job, self.slots[task.slot].ended)

    def _gives_up_on(self, task: Task) -> bool:
        """Return True if an excused task has failed, or hangs, as if it awaited its own schema."""
        if not self.is_excused(task):
            return False
        due_ms = task.created_at_ms + self.group.update.deadline_ms // 2
        self.draft.wake(due_ms)
        return task.attempt > 1 or due_ms <= self.draft.now_ms

    def _obstacle(self, task: Task) -> Reason | None:
        """Return why the task's node is unsuitable for the task's own job version, or None."""
        if self._is_everywhere:
            return None
        return self._misplaced_tasks.obstacle(
            task, 0 if up_to_date(self.draft.job, task) else task.version
        )

    def _is_stranded(self, task: Task) -> bool:
        is_service = self.draft.job.spec.type is JobType.SERVICE and not self._is_everywhere
        return is_service and self._misplaced_tasks.is_stranded(task)

    def _will_move(self, task: Task) -> bool:
        """Return True if the task is on an unsuitable node and will be moved when its turn comes."""
        obstacle = self._obstacle(task)
        if obstacle is None and not self._is_everywhere:
            obstacle = self._misplaced_tasks.crowding(task)
        if obstacle is None:
            return False
        if not self._misplaced_tasks.may_move(task, obstacle, self.slots[task.slot].ended):
            return False
        if not self._failed_before(task):
            self._backlog.misplaced.append(task)
        return True

    def _filter_misplaced(self) -> None:
        """Cancel the pending moves of misplaced tasks that do not fit on any other node.

        If the newest version made such a task's node unsuitable, the task prevents that version's
        deployment from succeeding.
        """
        deployment = self.draft.job.deployment
        backlog = self._backlog
        found = backlog.misplaced
        homeless = self._unfilled_count + len(self._vacant) + len(self.fresh)
        movable = self._misplaced_tasks.movable_tasks(found, homeless, count_by_node(self.tasks))
        base = 0 if deployment is None else deployment.from_version
        for number, task in enumerate(found):  # the tasks that can move come first
            is_caused_by_version = base > 0 and self._misplaced_tasks.obstacle(task, base) is None
            if number < len(movable) or is_caused_by_version:
                self.progress.unsettled += self.is_settled(task)
            if number >= len(movable):
                backlog.unreliable.discard(task.id)
        backlog.misplaced = movable

    def _failed_before(self, task: Task) -> bool:
        """Return True if the newest version failed in this task's slot and must not be retried yet."""
        ended = self.slots[task.slot].ended
        job = self.draft.job
        if not ended or not up_to_date(job, ended[-1]):
            return False
        if up_to_date(job, task) and ended[-1].created_at_ms < task.created_at_ms:
            return False  # the failed task is older than this task
        past = slot_history(self.draft.job, self.group, ended, self.draft.state, self.draft.now_ms)
        if past.verdict not in (Next.WAIT, Next.OVER):
            return False
        self._wait(task.slot, past)
        self._in_transit += 1
        return True

    def _wait(self, number: int, past: SlotHistory) -> None:
        """Record that the slot will not get a new task for now.

        The slot's history, `past`, determines whether this is temporary or permanent.
        """
        cause = WaitCause.OVER
        if past.verdict is Next.OVER and past.last is not None:
            self.given_up.append(past.last)
        if past.verdict is Next.WAIT:
            lost = past.last is not None and past.last.state is TaskState.LOST
            cause = WaitCause.RETURNING if lost else WaitCause.BACKOFF
        self._waiting.setdefault((cause, past.until_ms), []).append(number)
        self.draft.wake(past.until_ms)

    def _keeps_data(self, number: int) -> bool:
        """Return True if the slot's next task mounts an anonymous volume."""
        state = self.draft.state
        job = self.draft.job
        return bool(anonymous_volumes(state, job, self.name, self.group, number))

    def _is_rechecked(self, task: Task) -> bool:
        if not self.phase.is_open:
            return False
        made_from = self.draft.job.spec_of(task.version)
        return made_from is not None and self.group.changes_checks_of(made_from.groups[self.name])

    # Slots without a live task

    def _fill(self) -> None:
        """Choose a job version for each vacant slot, and classify the slot as waiting, done or empty."""
        vacant = [(number, self.slots[number].ended[-1]) for number in self._vacant]
        vacant.sort(key=lambda item: (item[1].stop_reason is not StopReason.UPDATE, item[0]))
        for number, last in vacant:
            version = self._version_for(number, last)
            if version is None:
                self.progress.unsettled += 1
                self._waiting.setdefault((WaitCause.ROLLOUT, 0), []).append(number)
            else:
                self._apply_slot_history(number, version)
        self.progress.unsettled += len(self.fresh)
        self._in_transit += len(self.fresh)
        # there is no version to roll back to, so all slots get the newest version
        if self.phase.base is None:
            return
        fresh = []
        for number in self.fresh:
            version = self._version_for(number, None)
            if version is None:
                self._in_transit -= 1  # a slot that waits for the canary must not block it
                self._waiting.setdefault((WaitCause.ROLLOUT, 0), []).append(number)
            elif version == self.draft.job.version:
                fresh.append(number)
            else:
                self.empty[number] = Vacancy(NEW, version)
        self.fresh = fresh

    def _version_for(self, number: int, last: Task | None) -> int | None:
        """Return the job version to place in a slot, or None if the slot must wait.

        If the rollout has not reached the slot yet, the slot must have lost its task for another
        reason. In that case, the slot gets the last healthy version.
        """
        newest = self.draft.job.version
        phase = self.phase
        if phase.base is None or (last is not None and up_to_date(self.draft.job, last)):
            return newest
        if self._is_everywhere:  # a newly joined node does not wait for the rollout
            is_free = last is None and not (phase.is_held or phase.is_gated)
            base = None if is_free else phase.base_version
        else:
            base = phase.base_version if number < phase.base.count else None
        is_moving = last is not None and last.stop_reason is StopReason.UPDATE
        if phase.is_held:
            return base
        if self.group.one_shot and not phase.is_gated:
            return newest  # may_start() makes it wait
        if last is not None and last.stop_reason is StopReason.JOB_STOPPED and not phase.is_gated:
            return newest
        if phase.base.count and not is_moving and self._awaits_own_job():
            return base
        if phase.is_gated:
            is_canary = number in self.canaries
            return newest if is_canary and (is_moving or base is None) else base
        if is_moving or self._moving < max(1, self.group.update.parallelism) or base is None:
            self._moving += 1
            return newest
        return base

    def _awaits_own_job(self) -> bool:
        return dependencies.awaits_own_job(self.draft.state, self.draft.job, self.group)

    def template(self, version: int) -> GroupSpec:
        if version == self.draft.job.version or self.phase.base is None:
            return self.group
        return self.phase.base

    def _apply_slot_history(self, number: int, version: int) -> None:
        draft = self.draft
        past = slot_history(
            draft.job,
            self.template(version),
            self.slots[number].ended,
            draft.state,
            draft.now_ms,
            version,
            is_pinned=self._keeps_data(number),
        )
        if volumes_of(self.group) or self._keeps_data(number):
            past = awaiting_address(past, draft.state.nodes, draft.now_ms)
        if past.verdict is Next.DONE:
            return
        self._in_transit += 1
        self.progress.unsettled += 1
        match past.verdict:
            case Next.PLACE:
                self.empty[number] = Vacancy(past, version)
            case Next.WAIT | Next.OVER:
                self._wait(number, past)
            case _:
                assert_never(past.verdict)

    # Resulting actions

    def finish(self, is_behind: bool = False) -> None:
        """Add the resulting stops, updates, start-first replacements and waiting slots to the plan.

        `is_behind` is True if one of this group's dependencies is not up to date yet.
        """
        draft = self.draft
        self._fill()
        if self._backlog.misplaced:
            self._filter_misplaced()
        if draft.job.spec.type is JobType.BATCH:
            draft.stops.extend((task.id, StopReason.UPDATE) for task in self._backlog.outdated)
            draft.stops.extend(
                (task.id, StopReason.DRAIN_DEADLINE) for task in self._backlog.drained
            )
        elif self._backlog:
            self._step(is_behind or self._depends_on_unmet())
        if self.phase.is_open or self._backlog or self._moving:
            draft.wake(self.progress.due_ms)
        for (cause, until_ms), numbers in sorted(self._waiting.items()):
            draft.waiting.append(Waiting(self.name, tuple(numbers), cause, until_ms))
        draft.progress[self.name] = self.progress

    def _depends_on_unmet(self) -> bool:
        draft = self.draft
        outdated = self._backlog.outdated
        if not outdated or self.phase.is_held:
            return False
        unmet = dependencies.missing_services(draft.state, draft.job, self.group)
        unmet += dependencies.unmet(
            draft.state, draft.job, self.group, is_any_version=self._is_awaited()
        )
        if unmet:
            slots = tuple(sorted(task.slot for task in outdated))
            self._wait_for(unmet, slots)
        return bool(unmet)

    def _is_awaited(self) -> bool:
        """Return True if a dependency's update may be waiting for this group's."""
        draft = self.draft
        earlier = (draft.progress[name] for name in self.group.depends_on if name in draft.progress)
        return any(progress.awaits_port for progress in earlier) or peers.has_casualty(
            draft.state, draft.job, self.name, self.tasks
        )

    def _wait_for(self, unmet: Sequence[tuple[str, str]], slots: tuple[int, ...]) -> None:
        detail = "; ".join(f"{name}: {problem}" for name, problem in unmet)
        self.draft.waiting.append(Waiting(self.name, slots, WaitCause.DEPENDS_ON, 0, detail))

    def _step(self, is_waiting: bool) -> None:
        draft = self.draft
        backlog = self._backlog
        waiting = (*backlog.outdated, *backlog.drained, *backlog.misplaced)
        backlog.stateful = {
            task.id
            for task in waiting
            if anonymous_volumes_of(draft.state, task) or self._keeps_data(task.slot)
        }
        serving = sum(task.live and task.serving for task in self.tasks)
        backlog.lacks_majority = 2 * serving < self.group.count and peers.has_casualty(
            draft.state, draft.job, self.name, self.tasks
        )
        steps = rollout.next_steps(
            draft.job,
            self.name,
            self.phase,
            backlog,
            self._in_transit,
            draft.state.nodes,
            draft.now_ms,
            is_waiting,
            self.canaries,
        )
        for step in steps:
            if step.how is StepAction.STOP:
                draft.stops.append((step.task.id, step.reason))
                if step.reason is StopReason.NOT_ELIGIBLE:
                    self._misplaced_tasks.promise(step.task)
            elif step.how is StepAction.UPDATE:
                draft.updates.append((step.task.id, draft.job.version))
        for reason, tasks in rollout.replacements(steps).items():
            self._replace(reason, tasks)
        for task in backlog.outdated:
            node = draft.state.nodes.get(task.node_id)
            draft.wake(rollout.drain_deadline_ms(draft.job, node))

    def _replace(self, reason: StopReason, tasks: Sequence[Task]) -> None:
        """Request replacements that start while the given tasks are still running.

        The old tasks are left out of the per-node task counts, because they are about to stop.
        """
        leaving = {task.id for task in tasks}
        on_node = count_by_node([task for task in self.tasks if task.id not in leaving])
        failing = last_resorts(
            self.draft.state, self.draft.job, self.group, self.tasks, self.draft.now_ms
        )
        by_kind: dict[tuple[int, tuple[NodeId, ...]], list[Task]] = {}
        for task in tasks:
            version = self.draft.job.version
            if reason is not StopReason.UPDATE and not up_to_date(self.draft.job, task):
                version = self.phase.base_version or version
            by_kind.setdefault((version, self._failed_on(task)), []).append(task)
        for (version, failed_on), similar_tasks in sorted(by_kind.items()):
            request = PlacementRequest(
                job=self.draft.job,
                group=self.name,
                spec=self.template(version),
                slots=tuple(task.slot for task in similar_tasks),
                version=version,
                replaces=tuple(task.id for task in similar_tasks),
                failing_nodes=failing,
                failed_on=failed_on,
                on_node=on_node,
                reason=reason,
            )
            may_stop_first = self.group.update.prefers_start_first and not self.phase.is_gated
            if may_stop_first and not has_place(self.draft, request):
                self.draft.stops.extend((task.id, reason) for task in similar_tasks)
            else:
                self.draft.requests.append(request)

    def _failed_on(self, task: Task) -> tuple[NodeId, ...]:
        """Return the node on which this task's replacement failed or was rejected, if any."""
        ended = self.slots[task.slot].ended
        if not ended or ended[-1].state not in (TaskState.FAILED, TaskState.REJECTED):
            return ()
        return (ended[-1].node_id,) if up_to_date(self.draft.job, ended[-1]) else ()

    def may_start(self) -> bool:
        """Return True if the group has empty slots that are not blocked by `depends_on` or by a lease."""
        draft = self.draft
        numbers = tuple(sorted((*self.fresh, *self.empty)))
        if not numbers:
            return False
        unmet = dependencies.missing_services(draft.state, draft.job, self.group)
        if self.group.depends_on and not self._has_passed_dependencies():
            unmet += dependencies.unmet(draft.state, draft.job, self.group)
        if unmet:
            self._wait_for(unmet, numbers)
            return False
        if self.group.depends_on:
            self._hold_added_slots()
        if draft.job.parent and (detail := cron.waits_for(draft.state, draft.job)):
            draft.waiting.append(Waiting(self.name, numbers, WaitCause.RUN, 0, detail))
            return False
        tasks = [
            *singleton.predecessor_tasks(draft.state, draft.job, self.name, self.group),
            *self.tasks,
        ]
        held = singleton.leased_slots(
            draft.state, draft.job, self.group, tasks, numbers, draft.now_ms, draft.silent_ms
        )
        for number, why in sorted(held.items()):
            draft.waiting.append(
                Waiting(self.name, (number,), WaitCause.ON_PARTITION, why.until_ms, why.detail)
            )
            draft.wake(why.until_ms)
            self.empty.pop(number, None)
        if held:
            self.fresh = [number for number in self.fresh if number not in held]
        if draft.job.spec.type is JobType.BATCH or self.group.one_shot:
            self._pace()
        return bool(self.fresh or self.empty)

    def _hold_added_slots(self) -> None:
        """Hold back the slots that a deploy adds, until it has deployed their dependencies."""
        added = set(self.fresh) | {
            number
            for number, vacancy in self.empty.items()
            if (last := vacancy.past.last) and last.stop_reason is StopReason.SCALE_DOWN
        }
        draft = self.draft
        if added and (unmet := dependencies.unmet_changes(draft.state, draft.job, self.group)):
            self._wait_for(unmet, tuple(sorted(added)))
            self.fresh = ()
            self.empty = {
                number: self.empty[number] for number in self.empty if number not in added
            }

    def _has_passed_dependencies(self) -> bool:
        if self.group.one_shot:
            return False
        base = self.phase.base
        has_base = base is not None and bool(base.count)
        return dependencies.has_passed(self.draft.job, self.tasks, has_base=has_base)

    def _pace(self) -> None:
        """Hold back the empty slots that exceed the number of tasks that may run at once."""
        limit = pacing.tasks_at_once(self.draft.state, self.draft.job, self.group)
        if limit == self.group.count or self._is_everywhere:
            return
        room = max(0, limit - sum(not task.ended for task in self.tasks))
        numbers = sorted((*self.fresh, *self.empty))
        if later := tuple(numbers[room:]):
            detail = f"tasks without a reservation in `resources` run {limit} at a time"
            self.draft.waiting.append(Waiting(self.name, later, WaitCause.TURN, 0, detail))
            self.fresh = [number for number in numbers[:room] if number not in self.empty]
            self.empty = {one: self.empty[one] for one in numbers[:room] if one in self.empty}


def moves_when_drained(state: ClusterState, job: Job, group: GroupSpec, task: Task) -> bool:
    """Return True if a drain replaces the task, instead of leaving it until the deadline.

    Batch tasks may finish by themselves, tasks that run on every node have nowhere to go, and tasks
    with volumes follow their data (see volume_drains).
    """
    return (
        job.spec.type is JobType.SERVICE
        and not job.spec.is_everywhere(group)
        and not volumes_of(group)
        and not anonymous_volumes_of(state, task)
    )


def count_by_node(tasks: Sequence[Task]) -> Mapping[NodeId, int]:
    """Count the unfinished tasks on each node."""
    return Counter(task.node_id for task in tasks if not task.ended)


def placed_reason(past: SlotHistory) -> StopReason:
    """Return the value of Task.placed_reason for a new task, given its slot's history."""
    if past.last is None:
        return StopReason.NONE
    if past.is_refused:
        return StopReason.FAILED  # this reason makes the node treat another rejection as a failure
    return _PLACED_REASON.get(past.last.state, StopReason.REPLACED)
