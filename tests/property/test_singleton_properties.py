"""Property tests that an at_most_one group never runs two tasks at once.

The guarantee must hold through partitions, crashes, restarts and leader changes. It must also hold
when the job is removed and resubmitted, and when the group is renamed.

Three nodes run in virtual time with the real state machine, scheduler, liveness tracker and
workers. Their clock rates differ by as much as singleton.py allows. Tasks stop as late as possible,
always using their full stop timeout. If an agent dies, the supervisor stops its tasks when the
lease expires.
"""

from dataclasses import dataclass, field

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cube.data.protection.leases import CLOCK_DRIFT_PER_MILLE
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import DriverName, RestartPolicy
from cube.model.launch import LaunchLease, Observation, RunState
from cube.model.lifecycle import GossipStatus, NodeStatus, TaskState
from cube.scheduler.liveness import Liveness
from cube.scheduler.plan import Scheduler
from cube.worker.core import inputs as i
from cube.worker.core import instructions as do
from cube.worker.core.machine import Worker
from cube.worker.core.settings import WorkerSettings
from cube.worker.worker_loop import assignments_of
from tests.support import builders
from tests.support.examples import examples

NAMES = ("a", "b", "c")
TICK_MS = 250
STOP_TIMEOUT_MS = 3_000
# The slowest and fastest clock rates that CLOCK_DRIFT_PER_MILLE allows in one cluster.
SLOW, FAST = 1.0, 1.0 + CLOCK_DRIFT_PER_MILLE / 1000


@dataclass
class Running:
    attempt: int
    fence: int
    lease: LaunchLease
    ends_at_ms: int | None = None  # stop deadline on the node's clock, set when a stop is requested
    stop_token: int = 0


@dataclass
class Node:
    name: str
    rate: float
    view: ClusterState  # the state that this node has applied
    worker: Worker | None = None
    leased_from_ms: int | None = None  # contents of the lease file
    can_send: bool = True  # whether the node's outgoing messages are delivered
    can_receive: bool = True  # whether the node's incoming messages are delivered
    beat_at_ms: int = 0
    tasks: dict[TaskId, Running] = field(default_factory=dict)
    ended: dict[TaskId, Observation] = field(default_factory=dict)
    inputs: list[i.Input] = field(default_factory=list)

    @property
    def id(self) -> NodeId:
        return NodeId(f"id-{self.name}")

    @property
    def is_connected(self) -> bool:
        return self.can_send and self.can_receive


class World:
    """A simulated cluster in which each node's clock runs at its own rate.

    The shared test clusters cannot be used here, because they have a single clock.
    """

    def __init__(self, rates: tuple[float, ...], lost_after_ms: int) -> None:
        self.machine = builders.Machine(*NAMES)
        self.group = builders.group(
            driver=DriverName.FAKE,
            at_most_one=True,
            lost_after_ms=lost_after_ms,
            stop_timeout_ms=STOP_TIMEOUT_MS,
            restart=RestartPolicy(delay_ms=1_000),
        )
        self.machine.submit(builders.job("one", {"g": self.group}))
        self.now_ms = 0
        self.nodes = [
            Node(name, rate, self.machine.state) for name, rate in zip(NAMES, rates, strict=True)
        ]
        self.plans = 0
        self.fences: list[int] = []  # the fencing token used each time a task was started
        for node in self.nodes:
            self.boot(node)
        self.elect(self.nodes[0])

    def clock_ms(self, node: Node) -> int:
        return int(self.now_ms * node.rate)

    def boot(self, node: Node) -> None:
        if node.worker is None:
            node.worker = Worker(
                settings=WorkerSettings(),
                cluster_id=ClusterId("c"),
                node_id=node.id,
                advertise="h",
                drivers=["fake"],
                leased_from_ms=node.leased_from_ms,
            )
            node.inputs = []
            node.view = ClusterState()  # the node's state is empty until it catches up

    def kill(self, node: Node) -> None:
        if node is not self.leader:
            node.worker = None

    def elect(self, node: Node) -> None:
        """Make `node` the leader, discarding the previous leader's in-memory state."""
        if node.worker is None or not node.is_connected:
            return
        self.leader = node
        self.machine.term += 1
        self.scheduler = Scheduler()
        self.liveness = Liveness(node_grace_ms=1_000)
        self.liveness.leader_since(self.clock_ms(node), node.id)

    # Methods that advance the simulation

    def tick(self) -> None:
        self.now_ms += TICK_MS
        self.machine.now_ms += TICK_MS
        self.lead()
        for node in self.nodes:
            if node.worker is not None:
                self.live(node)
            self.supervise(node)
        running = [(node.name, task) for node in self.nodes for task in node.tasks.items()]
        assert len(running) <= 1, f"two at once: {running}"

    def reaches(self, node: Node) -> bool:
        return node is self.leader or (node.is_connected and self.leader.is_connected)

    def lead(self) -> None:
        state, mono_ms = self.machine.state, self.clock_ms(self.leader)
        self.liveness.on_heartbeat(self.leader.id, mono_ms)
        gossip = {
            node.id: GossipStatus.ALIVE if node.worker and self.reaches(node) else GossipStatus.DEAD
            for node in self.nodes
        }
        for node_id, status, why in self.liveness.decide(state.nodes, gossip, mono_ms).changes:
            self.machine.do(c.SetNodeStatus(self.machine.term, node_id, status, why))
        state = self.machine.state
        self.plans += 1
        plan = self.scheduler.plan(
            state,
            self.machine.now_ms,
            self.machine.term,
            f"seed-{self.plans}",
            self.liveness.silent_ms(state.nodes, mono_ms),
        )
        if plan.command is not None:
            self.machine.do(plan.command)

    def live(self, node: Node) -> None:
        """Run one iteration of the agent: apply the state, send a heartbeat and run the worker."""
        local_ms = self.clock_ms(node)
        assert node.worker is not None
        if self.reaches(node) and node.view is not self.machine.state:
            node.view = self.machine.state
            node.inputs.append(
                assignments_of(node.view, node.view.tasks_of_node(node.id), node.id, True)
            )
        if local_ms >= node.beat_at_ms:
            node.beat_at_ms = local_ms + 1_000
            is_reachable = node is self.leader or (node.can_send and self.leader.can_receive)
            if is_reachable:
                self.liveness.on_heartbeat(node.id, self.clock_ms(self.leader))
            # the node receives both the heartbeat reply and the log entries
            if is_reachable and self.reaches(node):
                node.leased_from_ms = local_ms
                node.inputs.append(i.Leased(local_ms))
        inputs, node.inputs = node.inputs, []
        for instruction in node.worker.step(inputs, local_ms):
            self.carry_out(node, instruction)

    def carry_out(self, node: Node, instruction: do.Instruction) -> None:
        done = node.inputs.append
        match instruction:
            case do.Recover(token):
                running = [self.seen(id_, task) for id_, task in node.tasks.items()]
                done(i.Recovered(token, (*running, *node.ended.values())))
            case do.Prepare(token):
                done(i.InstructionDone(token))
            case do.Start(token, _, launch):
                assert launch.lease is not None
                fence = int(launch.env["CUBE_FENCE"])
                assert not self.fences or fence >= self.fences[-1], "an old one after a new one"
                self.fences.append(fence)
                task = node.tasks[launch.task_id] = Running(launch.attempt, fence, launch.lease)
                node.ended.pop(launch.task_id, None)
                done(i.InstructionDone(token, self.seen(launch.task_id, task)))
            case do.Inspect(token, _, task_id, attempt):
                done(i.InstructionDone(token, self.observe(node, task_id, attempt)))
            case do.Stop() | do.Kill():
                timeout_ms = instruction.timeout_ms if isinstance(instruction, do.Stop) else 0
                found = node.tasks.get(instruction.task_id)
                if found is None:
                    seen = self.observe(node, instruction.task_id, instruction.attempt)
                    done(i.InstructionDone(instruction.token, seen))
                else:
                    found.ends_at_ms = self.clock_ms(node) + timeout_ms
                    found.stop_token = instruction.token
            case do.Remove(token, _, task_id):
                node.ended.pop(task_id, None)
                done(i.InstructionDone(token))
            case do.Report(token, reports):
                if self.reaches(node):
                    self.machine.do(c.ReportTasks(node.id, reports))
                    done(i.Reported(token, self.machine.state.index))
                else:
                    done(i.ReportFailed(token, "no leader"))
            case _:
                pass

    def seen(self, task_id: TaskId, one: Running) -> Observation:
        return Observation(task_id=task_id, attempt=one.attempt, state=RunState.RUNNING, handle="1")

    def observe(self, node: Node, task_id: TaskId, attempt: int) -> Observation:
        running = node.tasks.get(task_id)
        if running is not None and running.attempt == attempt:
            return self.seen(task_id, running)
        gone = Observation(task_id=task_id, attempt=attempt, state=RunState.GONE)
        return node.ended.get(task_id, gone)

    def supervise(self, node: Node) -> None:
        """Kill the tasks whose stop timeout or lease has expired, as the supervisor does."""
        local_ms = self.clock_ms(node)
        for task_id, task in list(node.tasks.items()):
            from_ms = max(task.lease.from_ms, node.leased_from_ms or 0)
            kill_at_ms = from_ms + task.lease.lost_after_ms + STOP_TIMEOUT_MS
            if task.ends_at_ms is not None:
                kill_at_ms = min(kill_at_ms, task.ends_at_ms)
            if local_ms >= kill_at_ms:
                self.end(node, task_id, 137)

    def end(self, node: Node, task_id: TaskId, exit_code: int) -> None:
        task = node.tasks.pop(task_id)
        seen = msgspec.structs.replace(
            self.seen(task_id, task), state=RunState.EXITED, exit_code=exit_code
        )
        node.ended[task_id] = seen
        if node.worker is not None:
            node.inputs.append(
                i.InstructionDone(task.stop_token, seen)
                if task.stop_token
                else i.Observed("fake", seen)
            )

    # Fault injection

    def act(self, action: tuple[str, int]) -> None:
        kind, number = action
        node = self.nodes[number % len(self.nodes)]
        match kind:
            case "cut":
                node.can_send = node.can_receive = False
            case "deaf":
                node.can_receive = False
            case "dumb":
                node.can_send = False
            case "heal":
                node.can_send = node.can_receive = True
            case "elect":
                self.elect(node)
            case "kill":
                self.kill(node)
            case "boot":
                self.boot(node)
            case "rm":
                self.machine.do(c.DeleteJob("one"))
                self.machine.submit(builders.job("one", {f"g{number % 2}": self.group}))
            case "rename":
                self.machine.submit(builders.job("one", {f"g{number % 3}": self.group}))
            case "exit":
                for task_id in list(node.tasks):
                    self.end(node, task_id, number % 2)
            case _:
                for _ in range(number):
                    self.tick()

    def settle(self) -> None:
        for node in self.nodes:
            node.can_send = node.can_receive = True
            self.boot(node)
        limit_ms = self.now_ms + 3 * 600_000
        while not self.is_settled():
            self.tick()
            assert self.now_ms < limit_ms, "nothing runs, though all is well"

    def is_settled(self) -> bool:
        state = self.machine.state
        is_up = all(node.status is NodeStatus.READY for node in state.nodes.values())
        running = [task for task in state.tasks.values() if task.state is TaskState.RUNNING]
        return is_up and len(running) == 1 and sum(len(node.tasks) for node in self.nodes) == 1


RATES = st.tuples(*[st.sampled_from([SLOW, FAST])] * len(NAMES))
TICKS = st.sampled_from([1, 4, 4, 12, 12, 40, 60])
ACTIONS = st.one_of(
    st.tuples(
        st.sampled_from(
            ["cut", "cut", "deaf", "dumb", "heal", "elect", "kill", "boot", "exit", "rm", "rename"]
        ),
        st.integers(0, 5),
    ),
    st.tuples(st.just("pass"), TICKS),
)


@settings(max_examples=examples(150), deadline=None, suppress_health_check=list(HealthCheck))
@given(RATES, st.lists(ACTIONS, min_size=4, max_size=40))
def test_singleton_job_runs_at_most_one_task_during_faults_and_exactly_one_task_afterwards(
    rates: tuple[float, ...], actions: list[tuple[str, int]]
) -> None:
    world = World(rates, lost_after_ms=5_000)
    for _ in range(12):
        world.tick()
    for action in actions:
        world.act(action)
    world.settle()


@pytest.mark.parametrize("leader_changes", [False, True])
def test_singleton_tasks_never_overlap_under_maximum_clock_drift(leader_changes: bool) -> None:
    """The leader's clock runs fast and the node's clock runs slow.

    A long lease magnifies the drift.
    """
    world = World((FAST, SLOW, FAST), lost_after_ms=600_000)
    isolated = world.nodes[1]
    for name in ("a", "c"):
        world.machine.do(c.SetEligibility(NodeId(f"id-{name}"), False))
    for _ in range(20):
        world.tick()
    assert len(isolated.tasks) == 1
    for name in ("a", "c"):
        world.machine.do(c.SetEligibility(NodeId(f"id-{name}"), True))
    isolated.can_send = isolated.can_receive = False
    if leader_changes:
        world.elect(world.nodes[2])
    while len(set(world.fences)) == 1:
        world.tick()
    assert 603_000 < world.now_ms < 630_000
