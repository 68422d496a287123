"""One node in virtual time, with the real state machine and worker loop and a fake driver.

The test plays the role of the leader.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from cube.agent.node_gc import retention_of
from cube.config.settings import GcSection
from cube.model import commands as c
from cube.model.encoding import codec
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import CheckSpec, CheckType, DriverName, JobType, PortSpec
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.ports.driver import Driver
from cube.ports.prober import Probed, Redirect, Visit
from cube.trust.stored_values import StoredValues
from cube.worker.core.machine import Worker
from cube.worker.core.settings import WorkerSettings
from cube.worker.failure_archive import FailureArchive
from cube.worker.launch_networks import LaunchNetworks
from cube.worker.next_images import NextImages
from cube.worker.port_checks import PortTests
from cube.worker.worker_loop import WorkerLoop
from tests.fakes.driver import FakeDriver, FakeHost
from tests.fakes.failures import FakeFailures
from tests.fakes.keys import stored_values
from tests.fakes.network import FakePorts
from tests.fakes.scheduler_cluster import Cluster
from tests.support import builders
from tests.support.virtual_time import VirtualClock, run_virtual

CLUSTER = ClusterId("cluster-1")
NODE = NodeId("id-a")
COMMIT_MS = 5
TIMEOUT_MS = 3_600_000


class FakeProber:
    """A health prober that fails for ports in `bad` and times out for ports in `hangs`."""

    def __init__(self) -> None:
        self.bad: set[int] = set()
        self.hangs: set[int] = set()
        self.redirects: dict[str, str] = {}  # the Location for each path
        self.asked: list[tuple[str, int]] = []

    async def http(self, address: str, port: int, path: str, timeout_ms: int) -> Probed:
        return await self.tcp(address, port, timeout_ms)

    async def redirect(self, address: str, visit: Visit, timeout_ms: int) -> Redirect | None:
        if visit.path == "/cookie":
            return None if visit.cookies else Redirect("/cookie", {"a": "b"})
        location = self.redirects.get(visit.path)
        return (
            Redirect(location, {"session": "1"} if visit.path == "/s" else {}) if location else None
        )

    async def tcp(self, address: str, port: int, timeout_ms: int) -> Probed:
        self.asked.append((address, port))
        if port in self.hangs:
            await asyncio.sleep(timeout_ms / 1000)
            return Probed(False, f"no answer within {timeout_ms} ms")
        await asyncio.sleep(0.001)
        return Probed(port not in self.bad, "refused" if port in self.bad else "")


class VirtualCluster(Cluster):
    """A cluster that timestamps its log entries with the running loop's virtual time."""

    def next_ms(self) -> int:
        return VirtualClock().now_ms()


class World:
    """A simulated node, used as `async with World() as world`.

    `skipped` collects the task reports that did not change the state.
    """

    def __init__(self, settings: WorkerSettings | None = None) -> None:
        self.settings = settings or WorkerSettings()
        self.states = VirtualCluster("a", "b")  # the leader's state, which the node follows
        self.host = FakeHost()
        self.prober = FakeProber()
        self.ports = FakePorts()
        self.failures = FakeFailures()
        self.leased_from_ms: int | None = None
        self.caught_up = True
        self.leader = True
        self.lose_answers = False
        self.reports: list[c.TaskReport] = []
        self.commits_ms: list[int] = []
        self.batch_bytes: list[int] = []
        self.skipped: list[c.TaskReport] = []
        # additional drivers that the agent gets the next time it starts
        self.beside: dict[str, Driver] = {}
        self.loop: WorkerLoop | None = None
        self._agent: asyncio.Task[None] | None = None

    async def __aenter__(self) -> World:
        self.start_agent()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill_agent()
        self.host.halt()

    @property
    def values(self) -> StoredValues:
        return stored_values(lambda: self.states.state)

    def start_agent(self) -> None:
        clock = VirtualClock()
        drivers = {**self.beside, "fake": FakeDriver(CLUSTER, NODE, self.host, clock)}
        names = sorted(drivers)
        self.worker = Worker(
            settings=self.settings,
            cluster_id=CLUSTER,
            node_id=NODE,
            advertise="host-a",
            drivers=names,
            leased_from_ms=self.leased_from_ms,
        )
        archive = self.archive = FailureArchive(
            store=self.failures,
            limits=retention_of(GcSection()),
            drivers=drivers,
            clock=clock,
            states=self.states,
            is_caught_up=lambda: self.caught_up,
        )
        self.loop = WorkerLoop(
            archive=archive,
            worker=self.worker,
            node_id=NODE,
            drivers=drivers,
            prober=self.prober,
            clock=clock,
            states=self.states,
            is_caught_up=lambda: self.caught_up,
            propose=self._propose,
            ports=self.ports,
            values=self.values,
            next_images=NextImages(
                NODE,
                self.states,
                drivers,
                self.values,
                PortTests(self.ports, drivers),
                clock,
                self._propose_image,
            ),
            networks=LaunchNetworks(
                node_id=NODE, states=self.states, loop=None, parent_of=lambda _number: ""
            ),
        )
        self._agent = asyncio.get_running_loop().create_task(self.loop.run())
        archiving = asyncio.get_running_loop().create_task(archive.run())
        self._agent.add_done_callback(lambda _: archiving.cancel())

    async def _propose_image(self, report: c.ReportImage) -> None:
        self.states.do(report)

    async def kill_agent(self) -> None:
        """Kill the agent abruptly, leaving its current work unfinished."""
        if self._agent is None:
            return
        if self._agent.done():
            await self._agent
        self.host.listeners.clear()
        self._agent.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._agent
        self._agent = None

    def forget_agent(self) -> None:
        """Discard an agent that has exited by itself. Call this after checking the agent's result."""
        self._agent = None

    async def restart_agent(self) -> None:
        await self.kill_agent()
        self.start_agent()

    async def _propose(self, body: c.ReportTasks) -> None:
        await asyncio.sleep(COMMIT_MS / 1000)
        if not self.leader:
            raise Unavailable("no leader")
        before = self.states.state
        self.states.do(body)
        self.commits_ms.append(VirtualClock().monotonic_ms())
        self.batch_bytes.append(len(codec.encode_part(body)))
        self.reports.extend(body.reports)
        for report in body.reports:
            old, new = before.tasks.get(report.task_id), self.states.state.tasks.get(report.task_id)
            if old is not None and old is new:
                self.skipped.append(report)
        if self.lose_answers:
            raise OutcomeUnknown("the link broke")

    def lease(self, sent_ms: int | None = None, index: int | None = None) -> None:
        """Renew the node's lease, as if the leader had acknowledged a heartbeat.

        `sent_ms` is the time at which the heartbeat was sent, and defaults to now.
        """
        assert self.loop is not None
        sent_ms = VirtualClock().monotonic_ms() if sent_ms is None else sent_ms
        self.leased_from_ms = sent_ms  # This attribute takes the place of the lease file.
        self.loop.on_leased(sent_ms, self.states.state.index if index is None else index)

    # Actions that the test performs in the role of the leader

    def run(
        self,
        name: str = "web",
        *,
        count: int = 1,
        type: JobType = JobType.SERVICE,  # noqa: A002
        host_ports: tuple[int, ...] = (),
        placed_reason: str = "",
        **group: Any,
    ) -> list[TaskId]:
        """Submit a job, place its `count` tasks on this node and return their ids.

        Variables in `env` control the fake driver's behavior.
        """
        spec = builders.job(
            name,
            {"g": builders.group(**({"driver": DriverName.FAKE, "count": count} | group))},
            type=type,
        )
        before = set(self.states.state.tasks)
        self.states.submit(spec)
        where = [(slot, "a", host_ports) for slot in range(count)]
        self.states.place(name, "g", *where, reason=placed_reason)
        found = set(self.states.state.tasks) - before
        assert len(found) == count
        return sorted(found, key=lambda id_: self.states.state.tasks[id_].slot)

    def stop(self, task_id: TaskId, reason: str = "job_stopped") -> None:
        self.states.do(c.ApplyPlan(1, "", stops=(c.PlannedStop(task_id, reason),)))

    def reap(self, task_id: TaskId) -> None:
        self.states.do(c.ApplyPlan(1, "", reaps=(task_id,)))

    # Methods for inspecting the state

    def task(self, task_id: TaskId) -> Task:
        return self.states.state.tasks[task_id]

    def starts(self, task_id: TaskId) -> int:
        """Return how many times the driver actually started the task, across all attempts."""
        return sum(n for (id_, _), n in self.host.starts.items() if id_ == task_id)

    async def until(self, claim: Callable[[], Any], patience_ms: int = TIMEOUT_MS) -> None:
        """Wait until `claim` returns a true value, checking every 5 ms of virtual time."""
        for _ in range(patience_ms // 5):
            if claim():
                return
            if self._agent is not None and self._agent.done():
                await self._agent
            await asyncio.sleep(0.005)
        tasks = [msgspec.to_builtins(task) for task in self.states.state.tasks.values()]
        raise AssertionError(f"not within {patience_ms} ms; {tasks}")

    async def until_state(self, task_id: TaskId, state: TaskState, attempt: int = 0) -> Task:
        await self.until(
            lambda: (
                self.task(task_id).state is state
                and (not attempt or self.task(task_id).attempt == attempt)
            )
        )
        return self.task(task_id)

    async def pass_ms(self, ms: int) -> None:
        await asyncio.sleep(ms / 1000)
        if self._agent is not None and self._agent.done():
            await self._agent


PORTS = {"http": PortSpec(80)}


def tcp_check(**changes: object) -> CheckSpec:
    return CheckSpec("c", CheckType.TCP, port="http", **changes)  # type: ignore[arg-type]


def in_world(
    scenario: Callable[[World], Awaitable[None]], settings: WorkerSettings | None = None
) -> None:
    async def main() -> None:
        async with World(settings) as world:
            await scenario(world)

    run_virtual(main())


def history(world: World, task_id: TaskId) -> list[str]:
    return [f"{entry.state}/{entry.attempt}" for entry in world.task(task_id).history]
