"""Inject faults that are aimed at a database's hosts, and at the steps of its failover."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from cube.asyncutil.timeouts import within
from cube.model.storage.operations import MOVED_COPY_KEEP_MS, OperationStep, VolumeOperation
from cube.model.storage.requests import OperationKind
from tests.simulation.cluster import Cluster
from tests.simulation.faults import Faults
from tests.simulation.volumes import Volumes

STEP_WAIT_S = 50.0  # a fault stops waiting for a step of a failover after this long
PAUSE_S_MAX = 8.0  # limits the mean time between two faults that are not aimed
STEPS = (OperationStep.COPYING, OperationStep.HOLDING, OperationStep.DONE)
CLOCK_ERRORS_MS = (-3_600_000, -45_000, -5_000, -500, 500, 5_000, 45_000, 3_600_000)
# A fault begins, yields, and then repairs itself. It does not yield if it cannot begin.
Fault = Callable[["HostFaults", str], Iterator[None]]


class HostFaults(Faults):
    """A fault injector whose faults each affect one given host."""

    aimed_kinds: tuple[OperationKind, ...] = (OperationKind.FAILOVER,)

    def __init__(self, cluster: Cluster, oracle: Volumes) -> None:
        super().__init__(cluster)
        self._oracle = oracle
        self._steps: dict[tuple[str, OperationStep], asyncio.Event] = {}
        cluster.watch.checks_time = False
        count = cluster.watch.on_operation

        def on_operation(operation: VolumeOperation) -> None:
            count(operation)
            if operation.request.kind in self.aimed_kinds:
                for name in operation.request.names:
                    self._steps.pop((name, operation.step), asyncio.Event()).set()

        cluster.watch.on_operation = on_operation

    @contextlib.contextmanager
    def inject(self, fault: Fault, name: str) -> Iterator[None]:
        """Keep a fault active on a host during the block, unless it conflicts with another one."""
        roles = ["leader"] * (name == self._leader())
        roles += ["home"] * (name in self._oracle.homes.values())
        roles += ["standby"] * any(
            one.target == f"id-{name}" for one in self.cluster.watch.state.storage.standbys
        )
        what, steps = fault.__name__.replace("_", " "), fault(self, name)
        has_begun = next(steps, False) is None
        if has_begun:
            self.cluster.note(f"{what}: {name}")
            self.cluster.counts.update([f"fault: {what}", *(f"hit: {role}" for role in roles)])
            self.network.changed()
        try:
            yield
        finally:
            if has_begun and not self.cluster.time.is_over:
                self.cluster.note(f"over: {what}: {name}")
                next(steps, None)
                self.network.changed()

    async def run(self, pause_s: float) -> None:
        """Inject faults until cancelled. Call `heal()` afterwards."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._outages(group))
            while True:
                await asyncio.sleep(self.rng.expovariate(1 / min(pause_s, PAUSE_S_MAX)))
                if self.rng.random() < 0.2:
                    group.create_task(self._begin(self.rng.choice(GENERAL)))
                else:
                    group.create_task(self._briefly(self._host().name, 60.0))

    async def _briefly(self, name: str, longest_s: float) -> None:
        with self.inject(self.rng.choice(ALL), name):
            await self._sleep_for_duration(longest_s)

    async def _outages(self, group: asyncio.TaskGroup) -> None:
        """Take one database's host away after another, and bring it back at any step."""
        while True:
            await asyncio.sleep(self.rng.uniform(2, 20))
            volume = self.rng.choice(sorted(self._oracle.homes))
            with self.inject(self.rng.choice(OUTAGES), self._oracle.homes[volume]):
                for _ in range(self.rng.choice((0, 1, 1, 2))):
                    group.create_task(self._second_failure(volume))
                await self._until_step(volume, "return")
                if self.rng.random() < 0.3:
                    await self._sleep_for_duration()

    async def _until_step(self, volume: str, what: str) -> None:
        """Wait until a failover of the volume reaches a random step, or for a random time."""
        step = self.rng.choice((*STEPS, None))
        if step is None:
            await asyncio.sleep(self.rng.uniform(0, 45))
            return
        if await self._reaches(volume, step):
            self.cluster.counts[f"timed: {what} at {step}"] += 1

    async def _reaches(self, volume: str, step: OperationStep) -> bool:
        reached = self._steps.setdefault((volume, step), asyncio.Event())
        await within(STEP_WAIT_S, reached.wait())
        return reached.is_set()

    async def _second_failure(self, volume: str) -> None:
        await self._until_step(volume, "second failure")
        await self._break_a_host_of(volume)

    async def _break_a_host_of(self, volume: str) -> None:
        """Inject any fault into the volume's home, its standby's host or the leader."""
        standbys = self.cluster.watch.state.storage.standbys
        names = [one.target.removeprefix("id-") for one in standbys if volume in one.names]
        names += filter(None, (self._leader(), self._oracle.homes[volume]))
        await self._briefly(self.rng.choice(names), 60.0)

    # Faults

    def _agent_gone(self, name: str, *, has_power: bool) -> Iterator[None]:
        if name in self._healthy_hosts():
            self.cluster.busy.add(name)
            self.cluster.kill(name)
            if not has_power:
                self.cluster.hosts[name].lose_power()
            yield
            self.cluster.start(name)
            self.cluster.busy.discard(name)

    def host_killed(self, name: str) -> Iterator[None]:
        return self._agent_gone(name, has_power=False)

    def agent_killed(self, name: str) -> Iterator[None]:
        return self._agent_gone(name, has_power=True)

    def agent_frozen(self, name: str) -> Iterator[None]:
        if name in self._healthy_hosts():
            self.cluster.busy.add(name)
            loop = self.network.loops[name]
            loop.pause()
            yield
            loop.resume()
            self.cluster.busy.discard(name)

    def _without(self, links: set[tuple[str, str]]) -> Iterator[None]:
        if links := links - self.network.cut:
            self.network.cut |= links
            yield
            self.network.cut -= links

    def partition_of_host(self, name: str) -> Iterator[None]:
        return self._without(self._across({name}))

    def partition_with_leader(self, name: str) -> Iterator[None]:
        return self._without(self._across({name, self._leader() or name}))

    def partition_one_way(self, name: str) -> Iterator[None]:
        end = self.rng.randrange(2)
        return self._without({link for link in self._across({name}) if link[end] == name})

    def partition_except_raft(self, name: str) -> Iterator[None]:
        self.network.raft_only.add(name)
        yield
        self.network.raft_only.discard(name)

    def _across(self, side: set[str]) -> set[tuple[str, str]]:
        others = self.cluster.hosts.keys() - side
        return {link for a in side for b in others for link in ((a, b), (b, a))}

    def host_paused(self, name: str) -> Iterator[None]:
        for _ in self.agent_frozen(name):
            yield from self.partition_of_host(name)

    def frozen_then_cut_off(self, name: str) -> Iterator[None]:
        """Freeze an agent, and let it wake up behind a partition with its outdated beliefs."""
        for _ in self.agent_frozen(name):
            yield
            links = self._across({name}) - self.network.cut
            self.network.cut |= links
            self.cluster.main.call_later(self.rng.uniform(1, 10), self._reconnect, links)

    def _reconnect(self, links: set[tuple[str, str]]) -> None:
        self.network.cut -= links
        self.network.changed()

    def disk_full(self, name: str) -> Iterator[None]:
        host = self.cluster.hosts[name]
        if not host.disk.is_broken:
            host.fill_disk(is_full=True)
            yield
            host.fill_disk(is_full=False)

    def engine_hung(self, name: str) -> Iterator[None]:
        tasks = self.cluster.hosts[name].tasks
        if not tasks.engine_down:
            tasks.engine_down = True
            yield
            tasks.engine_down = False

    def clock_wrong(self, name: str) -> Iterator[None]:
        clock = self.cluster.hosts[name].clock
        clock.off_ms = self.rng.choice(CLOCK_ERRORS_MS)
        yield
        clock.off_ms = 0

    def clocks_all_wrong(self, _name: str) -> Iterator[None]:
        """Make all clocks jump together, as a wrong time server would."""
        # After the longest jump, Cube deletes all data that it may ever delete by itself.
        off_ms = self.rng.choice((*CLOCK_ERRORS_MS, *(2 * MOVED_COPY_KEEP_MS,) * 2))
        for host in self.cluster.hosts.values():
            host.clock.off_ms = off_ms
        yield
        for host in self.cluster.hosts.values():
            host.clock.off_ms = 0

    def rounds_broken(self, name: str) -> Iterator[None]:
        self._oracle.breaking.add(name)
        yield
        self._oracle.breaking.discard(name)

    def proposals_delayed(self, name: str) -> Iterator[None]:
        self.network.stalled[name] = self.rng.choice((3.0, 15.0, 40.0))
        yield
        self.network.stalled.pop(name, None)


# The faults that make a host look dead to the others.
SILENCES: tuple[Fault, ...] = (
    HostFaults.host_killed,
    HostFaults.agent_killed,
    HostFaults.agent_frozen,
    HostFaults.partition_of_host,
)
OUTAGES: tuple[Fault, ...] = (
    *SILENCES,
    HostFaults.partition_with_leader,
    HostFaults.partition_one_way,
    HostFaults.frozen_then_cut_off,
)
ALL: tuple[Fault, ...] = (
    *OUTAGES,
    HostFaults.disk_full,
    HostFaults.engine_hung,
    HostFaults.clocks_all_wrong,
    *(HostFaults.clock_wrong, HostFaults.rounds_broken, HostFaults.proposals_delayed) * 2,
)
GENERAL = (Faults.upgrade, Faults.crash, Faults.link, Faults.lag, Faults.loss)
