"""Builders for model objects in tests, and a manually driven state machine."""

import asyncio
import itertools
from collections.abc import Iterable
from typing import Any

from cube.cluster.state_feed import AppliedEntry, StateFeed
from cube.jobfile.read import parse_tree
from cube.model import commands as c
from cube.model.cluster import ClusterState, NodeFacts
from cube.model.encoding.codec import encode_command
from cube.model.ids import ClusterId, CommandId, JobId, NodeId, TaskId
from cube.model.job import DriverName, GroupSpec, JobSpec, JobType, UpdatePolicy
from cube.model.launch import DriverInfo
from cube.model.levels import LEVEL
from cube.model.lifecycle import Health, TaskState
from cube.model.outcome import Outcome, PlanApplied
from cube.model.resources import Resources
from cube.model.security.audit import AuditNote
from cube.model.task import Task
from cube.ports.cluster import AppliedEvents
from cube.statemachine.apply import Step, apply

GIB = 1 << 30
START_MS = 1_700_000_000_000
TERM = 1


def facts(name: str, **changes: Any) -> NodeFacts:
    """Return a NodeFacts object, with minimal valid defaults for the fields not in `changes`."""
    values: dict[str, Any] = {
        "id": NodeId(f"id-{name}"),
        "name": name,
        "advertise": f"host-{name}",
        "http_address": f"{name}:7700",
        "raft_address": f"{name}:7701",
        "gossip_address": f"{name}:7702",
        "version": "0",
        "capacity": Resources(4000, 8 * GIB, 100 * GIB),
        "drivers": {d: DriverInfo(d, True) for d in ("process", "docker", "fake")},
        "level": LEVEL,
    }
    return NodeFacts(**(values | changes))


def node_facts(name: str, number: int, **changes: object) -> NodeFacts:
    """Return a NodeFacts object with a realistic id and addresses."""
    values: dict[str, object] = {
        "id": NodeId(f"{number:08x}-0000-4000-8000-000000000000"),
        "advertise": f"10.0.0.{number}",
        "http_address": f"127.0.0.1:{7700 + number}",
        "raft_address": f"127.0.0.1:{8700 + number}",
        "gossip_address": f"127.0.0.1:{9700 + number}",
        "version": "0.1.0",
        "drivers": {d: DriverInfo(d, True) for d in ("process", "docker")},
    }
    return facts(name, **(values | changes))


def group(**changes: Any) -> GroupSpec:
    values: dict[str, Any] = {
        "driver": DriverName.PROCESS,
        "command": ("sleep", "60"),
        "resources": Resources(100, 64 << 20, 0),
        "update": UpdatePolicy(min_healthy_ms=0),
    }
    return GroupSpec(**(values | changes))


def job(name: str = "web", groups: dict[str, GroupSpec] | None = None, **changes: Any) -> JobSpec:
    values: dict[str, Any] = {"type": JobType.SERVICE, "groups": groups or {"g": group()}}
    return JobSpec(name=name, **(values | changes))


def job_spec(name: str = "shop", type_: str = "service", **groups: dict[str, object]) -> JobSpec:
    """Return a job spec, parsed from job file syntax.

    Each keyword argument names a group and overrides that group's defaults. By default, a group
    runs one process task with one port.
    """
    trees = groups or {"web": {}}
    common = {"driver": "process", "command": ["true"], "ports": {"http": {}}}
    return parse_tree(
        {"name": name, "type": type_, "groups": {g: common | tree for g, tree in trees.items()}}
    )


def commit(feed: StateFeed, body: c.Body, at_ms: int = 0) -> AppliedEntry:
    """Apply `body` to a real state feed as the next committed log entry."""
    index = feed.state.index + 1
    command = c.Command(CommandId(f"c{index}"), body)
    return feed.apply(index, 1, at_ms or 1000 + index, encode_command(command))


class Machine:
    """A cluster state machine that a test drives directly, one command at a time.

    `published` holds the events published so far. An instance can be passed to a node's loops in
    place of cluster.state_feed.States.
    """

    def __init__(self, *nodes: str | NodeFacts, state: ClusterState | None = None) -> None:
        self.state = state or ClusterState()
        self.now_ms = START_MS
        self.term = TERM
        self.steps: list[Step] = []  # the result of each applied entry
        self.published: list[AppliedEvents] = []
        self._ports = itertools.count(20_000)
        self._state_changed = asyncio.Event()
        if state is None:
            self.do(c.InitCluster(ClusterId("cluster-1"), "test", level=LEVEL))
        for node in nodes:
            self.do(c.RegisterNode(facts(node) if isinstance(node, str) else node))

    def next_ms(self) -> int:
        """Return the timestamp for the next entry."""
        return self.now_ms

    def do(
        self,
        body: c.Body,
        command_id: str = "",
        digest: str = "",
        actor: str = "test",
        notes: tuple[AuditNote, ...] = (),
    ) -> Outcome:
        self.now_ms = self.next_ms()
        index = self.state.index + 1
        id_ = CommandId(command_id or f"command-{index}-{len(self.steps)}")
        command = c.Command(id_, body, actor, digest, notes)
        step = apply(self.state, c.Entry(index, self.term, self.now_ms, command))
        self.state = step.state
        self.steps.append(step)
        if step.events:
            self.published.append(AppliedEvents(index, step.state.now_ms, step.events, actor))
        self.wake()
        return step.outcome

    def wake(self) -> None:
        """Wake all waiters so that they reread the state, which a test may have replaced."""
        moved, self._state_changed = self._state_changed, asyncio.Event()
        moved.set()

    async def changed(self, after_index: int) -> ClusterState:
        while self.state.index <= after_index:
            await self._state_changed.wait()
        return self.state

    # Commands that the API, the scheduler and the nodes would send

    def submit(self, spec: JobSpec, format_: str = "") -> Outcome:
        new_id = JobId(f"job-{spec.name}-{self.state.index}")
        return self.do(c.SubmitJob(spec, new_id, format=format_))

    def place(
        self,
        job_name: str,
        group_name: str,
        *where: tuple[int, str, tuple[int, ...]],
        reason: str = "",
    ) -> Outcome:
        """Place tasks of a group on the given nodes.

        Each item of `where` is a (slot, node name, host ports) tuple.
        """
        found = self.state.job_named(job_name)
        assert found is not None
        nodes = tuple(self.state.node_names.get(name, NodeId(f"id-{name}")) for _, name, _ in where)
        placement = c.GroupPlacement(
            found.id,
            found.version,
            group_name,
            tuple(slot for slot, _, _ in where),
            tuple(range(len(where))),
            tuple(ports for _, _, ports in where),
            reason=reason,
        )
        return self.do(
            c.ApplyPlan(self.term, f"seed{len(self.steps)}", nodes=nodes, placements=(placement,))
        )

    def assign(
        self, job_name: str, group_name: str, slots: Iterable[int], *nodes: str
    ) -> list[Task]:
        """Place tasks round-robin on `nodes` (default: the first node), choosing their host ports."""
        found = self.state.job_named(job_name)
        assert found is not None
        ports = [port.host for _, port in sorted(found.spec.groups[group_name].ports.items())]
        where = [
            (slot, node, tuple([port or next(self._ports) for port in ports]))
            for slot, node in zip(slots, itertools.cycle(nodes or (min(self.state.node_names),)))
        ]
        known = set(self.state.tasks)
        outcome = self.place(job_name, group_name, *where)
        assert isinstance(outcome, PlanApplied) and outcome.placed == len(where), outcome
        placed = [task for id_, task in self.state.tasks.items() if id_ not in known]
        return sorted(placed, key=lambda task: task.slot)

    def running(self, spec: JobSpec, *nodes: str, format_: str = "") -> list[Task]:
        """Submit the job, place all its tasks with `assign()`, and report them running and healthy."""
        self.submit(spec, format_)
        return [
            self.report(task, "running", health=Health.HEALTHY, handle="4242")
            for name, template in spec.groups.items()
            for task in self.assign(spec.name, name, range(template.count), *nodes)
        ]

    def report(self, task: Task | str, state: str, attempt: int = 0, **changes: Any) -> Task:
        """Report a task's state and return the updated task.

        If the report causes the task to be removed, return the task's last version. `task` may be a
        task or an id. An `attempt` of 0 means the current attempt.
        """
        known = self.state.tasks[TaskId(task if isinstance(task, str) else task.id)]
        report = c.TaskReport(known.id, attempt or known.attempt, TaskState(state), **changes)
        self.do(c.ReportTasks(known.node_id, (report,)))
        return self.state.tasks.get(known.id, known)


class World(Machine):
    """The cluster state shared by FakeCluster instances.

    Log entries are timestamped one second apart. The default nodes are n1 and n2.
    """

    def __init__(self, *nodes: NodeFacts) -> None:
        super().__init__(*(nodes or (node_facts("n1", 1), node_facts("n2", 2))))

    def next_ms(self) -> int:
        return self.now_ms + 1000
