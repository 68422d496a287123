"""Apply scheduler plans, validating each stop, update, placement and removal separately."""

import msgspec

from cube.data.protection.project_leases import starts_with_project_lease
from cube.data.specs.database_servers import Server, rival_tasks, server_of
from cube.data.volumes.task_volumes import anonymous_volumes
from cube.model import commands as c
from cube.model.cluster import Job, Node, in_mesh, port_key
from cube.model.exposure import loopback_ports, newest_group
from cube.model.ids import NodeId, TaskId, TaskIds
from cube.model.job import GroupSpec
from cube.model.levels import LEVEL_0_7
from cube.model.lifecycle import PARTITIONED, Desired, Health, TaskState
from cube.model.outcome import (
    REFUSED_MAX,
    Outcome,
    PlanApplied,
    RefusedPlacement,
    Rejected,
    RejectReason,
    stale_term,
)
from cube.model.parsing.addresses import is_loopback
from cube.model.reasons import DATA_REPLACED, StopReason
from cube.model.resources import Resources
from cube.model.task import PULLING, HistoryEntry, NextImage, Task, TaskPort
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import deployments, runs
from cube.statemachine.handlers.task_addresses import (
    former_number,
    has_address,
    keep_address,
    task_number,
)
from cube.statemachine.handlers.tasks import set_desired
from cube.statemachine.handlers.volumes import assign_to_node, is_on_other_node, sticky


def apply_plan(draft: Draft, plan: c.ApplyPlan) -> Outcome:
    """Apply the parts of the plan that are still valid.

    The whole plan is rejected if it is malformed or was made in another leader's term.
    """
    if plan.term != draft.term:
        return stale_term(plan.term, draft.term)
    problem = _malformed(plan)
    if problem:
        return Rejected(RejectReason.INVALID, problem)
    for planned in plan.stops:
        task = draft.task(planned.task_id)
        if task is not None and not _has_changed(draft, plan.seen_index, task, planned.reason):
            set_desired(draft, task, Desired.STOP, planned.reason)
    for pull in plan.pulls:
        if (task := draft.task(pull.task_id)) is not None and task.live:
            wanted = NextImage(
                pull.version, draft.now_ms, PULLING, "", pull.node_id, pull.group, pull.tried
            )
            draft.put_task(msgspec.structs.replace(task, next_image=wanted), "image")
    for id_, version in plan.updates:
        _update(draft, id_, version)
    ordinal = 0
    placed = 0
    refused: list[RefusedPlacement] = []
    refused_count = 0
    for placement in plan.placements:
        group_placed, group_refused = _GroupPlacer(draft, plan, placement).run(ordinal)
        ordinal += len(placement.slots)
        placed += group_placed
        refused_count += len(group_refused)
        refused.extend(group_refused[: REFUSED_MAX - len(refused)])
    for id_ in plan.reaps:
        task = draft.task(id_)
        if task is not None and task.ended and task.released:
            draft.drop_task(task)
    for position, run_placement in enumerate(plan.run_placements, ordinal):
        runs.place(draft, run_placement, TaskIds(plan.seed).at(position))
    for run_end in plan.run_ends:
        runs.end(draft, run_end)
    for run_step in plan.run_steps:
        runs.step(draft, run_step)
    for verdict in plan.deployments:
        deployments.step(draft, verdict)
    if plan.is_balanced:
        draft.rebalance_since_ms = 0
    return PlanApplied(placed, refused_count, tuple(refused))


def _malformed(plan: c.ApplyPlan) -> str:
    if sum(len(placement.slots) for placement in plan.placements) > c.PLACEMENTS_MAX:
        return f"more than {c.PLACEMENTS_MAX} placements"
    for placement in plan.placements:
        count = len(placement.slots)
        if len(placement.node_at) != count:
            return "the numbers of slots and nodes differ"
        if placement.ports and len(placement.ports) != count:
            return "the numbers of slots and ports differ"
        if placement.replaces and len(placement.replaces) != count:
            return "the numbers of slots and replaced tasks differ"
        if any(not 0 <= at < len(plan.nodes) for at in placement.node_at):
            return "a node's position is outside the plan's list"
        if any(slot < 0 for slot in placement.slots):
            return "a slot is negative"
    return ""


def _has_changed(draft: Draft, seen_index: int, task: Task, reason: str) -> bool:
    """Return True if the planned stop of the task is based on outdated state.

    This is the case if the job has changed or the node is no longer draining. The next plan makes
    the decision again.
    """
    if not seen_index:
        return False
    job = draft.job(task.job_id)
    node = draft.node(task.node_id)
    if job is not None and job.modified_index > seen_index:
        return True
    is_drain = reason in (StopReason.DRAIN, StopReason.DRAIN_DEADLINE)
    return is_drain and node is not None and node.drain_deadline_ms is None


def _update(draft: Draft, id_: TaskId, version: int) -> None:
    """Update the task to `version` in place, if both job versions use the same container."""
    task = draft.task(id_)
    job = None if task is None else draft.job(task.job_id)
    if task is None or job is None or not task.live or task.version == version:
        return
    old, new = job.spec_of(task.version), job.spec_of(version)
    if old is None or new is None:
        return
    old_group = old.groups.get(task.group)
    new_group = new.groups.get(task.group)
    if old_group is None or new_group is None:
        return
    if not job.same_container(task.group, task.version, version):
        return
    health = task.health
    health_at_ms = task.health_at_ms
    # If the spec has no health checks, the image's own health check applies and keeps running after
    # the update.
    if not new_group.checks:
        health = Health.NONE if old_group.checks else health
    elif health is Health.NONE:
        health = Health.UNKNOWN
    if new_group.changes_checks_of(old_group):
        health_at_ms = draft.now_ms
    after = msgspec.structs.replace(task, version=version, health=health, health_at_ms=health_at_ms)
    if old_group.resources != new_group.resources and not task.released:
        after = msgspec.structs.replace(after, resources=new_group.resources)
    draft.put_task(after, "version")
    keep_address(draft, job, after)


class _GroupPlacer:
    """A helper that applies one group's placements in order and reads the group's slots only once."""

    def __init__(self, draft: Draft, plan: c.ApplyPlan, placement: c.GroupPlacement) -> None:
        self._draft = draft
        self._plan = plan
        self._placement = placement
        self._slots: dict[int, list[Task]] = {}
        for task in draft.tasks_of_group(placement.job_id, placement.group):
            self._slots.setdefault(task.slot, []).append(task)
        self._ids = TaskIds(plan.seed)
        self._placed: dict[TaskId, Task] = {}
        self._is_sticky = self._has_anonymous = False
        self._server: Server | None = None

    def run(self, first_ordinal: int) -> tuple[int, list[RefusedPlacement]]:
        placement = self._placement
        job = self._draft.job(placement.job_id)
        group = self._group(job)
        if job is not None and group is not None:
            self._is_sticky = bool(sticky(job, placement.group, group, 0))
            has_volumes = job.id in self._draft.base.volumes
            self._has_anonymous = has_volumes and not job.spec.is_everywhere(group)
            self._template = self._template_of(job, group)
            self._server = server_of(group) if self._draft.level >= LEVEL_0_7 else None
        refused: list[RefusedPlacement] = []
        for position, slot in enumerate(placement.slots):
            node_id = self._plan.nodes[placement.node_at[position]]
            if job is None or group is None:
                code: str | None = "job_changed"
            else:
                code = self._place(job, group, position, node_id, first_ordinal + position)
            if code is not None:
                refused.append(
                    RefusedPlacement(placement.job_id, placement.group, slot, node_id, code)
                )
        self._draft.add_tasks(placement.job_id, self._placed.values())
        return len(self._placed), refused

    def _group(self, job: Job | None) -> GroupSpec | None:
        """Return the group's spec in the placement's version, or None if the group cannot be placed.

        The version must be either the job's current version or its deployment's rollback target.
        """
        version = self._placement.version
        if job is None or job.stopped or job.deleted:
            return None
        if job.cron is not None:  # A cron job has no tasks of its own; only its runs do.
            return None
        if job.one_off or job.scheduled_group:  # Its only task is placed separately.
            return None
        if job.version != version:
            deployment = job.deployment
            if deployment is None or not version or deployment.from_version != version:
                return None
        spec = job.spec_of(version)
        return None if spec is None else spec.groups.get(self._placement.group)

    def _template_of(self, job: Job, group: GroupSpec) -> Task:
        """Return a task with the field values common to all of the group's tasks in this plan.

        The tasks share these values to save memory, since a cluster may hold a million tasks.
        """
        draft = self._draft
        placement = self._placement
        is_leased = starts_with_project_lease(draft.base, job, placement.group, group)
        return Task(
            id=TaskId(""),
            job_id=job.id,
            job=job.name,
            group=placement.group,
            slot=0,
            version=placement.version,
            node_id=NodeId(""),
            driver=group.driver,
            resources=group.resources,
            created_at_ms=draft.now_ms,
            fence=draft.index,
            state_at_ms=draft.now_ms,
            placed_reason=placement.reason,
            health=Health.UNKNOWN if group.checks else Health.NONE,
            history=(HistoryEntry(TaskState.SCHEDULED, draft.now_ms, 1, "", placement.reason),),
            has_project_lease=is_leased,
            lease_index=draft.index if is_leased else 0,
        )

    def _has_rival(self, job: Job, node_id: NodeId, slot: int) -> bool:
        """Return True if the group is a database whose directory has another server on the node."""
        if self._server is None:
            return False
        placed = (task for task in self._placed.values() if task.node_id == node_id)
        tasks = (*self._draft.tasks_of_node(node_id), *placed)
        name = self._placement.group
        return any(rival_tasks(self._draft.base, tasks, job, name, self._server, (slot,)))

    def _place(
        self, job: Job, group: GroupSpec, position: int, node_id: NodeId, ordinal: int
    ) -> str | None:
        draft = self._draft
        placement = self._placement
        slot = placement.slots[position]
        replaced = placement.replaces[position] if placement.replaces else ""
        before = self._slots.get(slot, [])
        if before and any(task.live and task.id != replaced for task in before):
            return "slot_taken"
        node = draft.node(node_id)
        if node is None:
            return "not_found"
        node_id = node.id  # saves memory, because all of the node's tasks then share one string
        reserved = draft.reserved(node_id)
        refusal = _node_refusal(node, reserved, group.resources)
        if refusal is not None:
            return refusal
        records = sticky(job, placement.group, group, slot) if self._is_sticky else ()
        if records and is_on_other_node(draft, job, records, node_id):
            return "volume"
        if self._has_rival(job, node_id, slot):
            return "volume"
        has_data = bool(records)
        if self._has_anonymous:
            kept = anonymous_volumes(draft.base, job, placement.group, group, slot)
            if any(replaced or volume.node_id != node_id for volume in kept):
                return "volume"
            has_data = has_data or bool(kept)
        ports: tuple[TaskPort, ...] | None = ()
        if group.ports or placement.ports:
            hosts = placement.ports[position] if placement.ports else ()
            ports = _ports_for(draft, node, group, hosts)
        if ports is None:
            return "port"
        id_ = self._ids.at(ordinal)
        if id_ in self._placed or draft.task(id_) is not None:
            return "id_taken"
        number = 0
        if has_address(draft, node, group):
            # Once a service has a virtual address, its former ones stand for all of its tasks.
            if has_data or job.spec.names_tasks(newest_group(job, placement.group)):
                owner = (job.name, placement.group, slot)
                number = former_number(draft, node, owner, before, has_data=has_data)
            number = number or task_number(draft, node, group, ordinal)
        if ports and not number and not is_loopback(node.facts.advertise):
            ports = _kept_private(ports, loopback_ports(group))
        task = msgspec.structs.replace(
            self._template,
            id=id_,
            slot=slot,
            node_id=node_id,
            address=node.facts.advertise,
            ports=ports,
            number=number,
            reschedules=_reschedules(before) if before else 0,
            replaces=TaskId(replaced),
        )
        draft.hold(task, reserved)
        keep_address(draft, job, task, has_data=has_data)
        self._placed[id_] = task
        if records:
            assign_to_node(draft, job, records, node_id)
        for position_before, old in enumerate(before):
            if old.state is TaskState.LOST and set_desired(
                draft, old, Desired.STOP, StopReason.REPLACED
            ):
                before[position_before] = draft.task(old.id) or old
        self._slots[slot] = [*before, task]
        return None


def _reschedules(before: list[Task]) -> int:
    """Return the number of consecutive failures among the slot's most recent tasks.

    A rejected task neither counts as a failure nor resets the count.
    """
    if not before:
        return 0
    ended = [task for task in before if task.ended]
    if not ended:
        return 0
    newest = max(ended, key=lambda task: (task.created_at_ms, task.id))
    if newest.stop_reason in DATA_REPLACED:
        return 0
    if newest.state is TaskState.REJECTED:
        return newest.reschedules
    has_failed = newest.state is TaskState.FAILED and newest.reason != PARTITIONED
    return newest.reschedules + 1 if has_failed else 0


def _node_refusal(node: Node, used: Resources, need: Resources) -> str | None:
    """Return why the node cannot take a task that needs these resources, or None if it can.

    The codes come from cube.model.diagnostics.explain.Reason. Modelled on evaluateNodePlan in
    nomad/plan_apply.go.
    """
    if not node.accepts_tasks:
        return "not_ready"
    # Resources.fits_in is inlined to avoid creating an object, because this runs for every task.
    capacity = node.facts.capacity
    if (
        (need.cpu_milli and used.cpu_milli + need.cpu_milli > capacity.cpu_milli)
        or (need.memory_bytes and used.memory_bytes + need.memory_bytes > capacity.memory_bytes)
        or (need.disk_bytes and used.disk_bytes + need.disk_bytes > capacity.disk_bytes)
    ):
        return "capacity"
    return None


def _kept_private(ports: tuple[TaskPort, ...], names: set[str]) -> tuple[TaskPort, ...]:
    """Return the ports with those in `names` bound to loopback."""
    return tuple(
        msgspec.structs.replace(port, address="127.0.0.1")
        if port.name in names and not port.address
        else port
        for port in ports
    )


def _ports_for(
    draft: Draft, node: Node, group: GroupSpec, hosts: tuple[int, ...]
) -> tuple[TaskPort, ...] | None:
    """Return the task's ports for the given host ports, or None if any is unavailable.

    `hosts` is ordered by port name. A host port is unavailable if it is taken, differs from the
    requested static port, is outside the node's range or is published by a job. On a node outside
    the mesh, the task may take its group's published port itself.
    """
    if len(hosts) != len(group.ports):
        return None
    if not hosts:
        return ()
    publishes = not in_mesh(draft.settings, node)
    ports: list[TaskPort] = []
    used: set[int] = set()
    for name, host in zip(sorted(group.ports), hosts, strict=True):
        port_spec = group.ports[name]
        if port_spec.host != 0 and host != port_spec.host:
            return None
        is_published = publishes and host == port_spec.publish
        is_in_range = node.facts.port_first <= host <= node.facts.port_last
        if port_spec.host == 0 and not (is_published or is_in_range):
            return None
        key = port_key(host, port_spec.protocol)
        if port_spec.host == 0 and not is_published and draft.publisher(key) is not None:
            return None
        if key in used or draft.port_holder(node.facts.advertise, key) is not None:
            return None
        used.add(key)
        ports.append(
            TaskPort(name, host, port_spec.target or host, port_spec.protocol, port_spec.address)
        )
    return tuple(ports)
