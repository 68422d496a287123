"""Injects random, temporary and possibly overlapping faults into a simulated cluster."""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable

from cube.model.errors import OutcomeUnknown, Unavailable
from tests.simulation.cluster import Cluster
from tests.simulation.host import Host

Fault = Callable[["Faults"], Awaitable[None]]


class Faults:
    """A fault injector with one method per kind of fault.

    Each method causes its fault, waits for a while and then repairs the fault.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.network = cluster.network
        self.rng = random.Random(f"faults/{cluster.seed}")
        self._ending: set[str] = set()  # agents that are shutting down and no longer respond

    async def run(self, pause_s: float) -> None:
        """Inject faults until cancelled.

        Call `heal()` afterwards to undo any faults that are still active.
        """
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(self.rng.expovariate(1 / pause_s))
                fault = self.rng.choice(FAULTS)
                group.create_task(self._begin(fault))

    async def _begin(self, fault: Fault) -> None:
        self.cluster.counts[f"fault: {fault.__name__}"] += 1
        await fault(self)

    def _healthy_hosts(self) -> list[str]:
        """Return the hosts that have a running agent and no active fault."""
        cluster = self.cluster
        return sorted(cluster.agents.keys() - cluster.busy - cluster.leaving)

    def _pick(self) -> str | None:
        free = self._healthy_hosts()
        return self.rng.choice(free) if free else None

    def _leader(self) -> str | None:
        """Return the leader's name, or None if there is no leader or the leader has an active fault."""
        members = self.network.raft.members
        free = {f"{name}:7701": name for name in self._healthy_hosts()}
        return next(
            (free[address] for address in free if address in members and members[address].leads),
            None,
        )

    def _host(self) -> Host:
        """Return a random host."""
        return self.cluster.hosts[self.rng.choice(sorted(self.cluster.hosts))]

    def _random_subset(self) -> set[str]:
        names = sorted(self.cluster.hosts)
        return set(self.rng.sample(names, self.rng.randint(1, len(names) - 1)))

    async def _sleep_for_duration(self, longest_s: float = 60.0) -> None:
        """Sleep for a random time while a fault is active.

        Most of the sleeps are short, so that some faults end before the cluster detects them.
        """
        await asyncio.sleep(longest_s * self.rng.random() ** 3 + 0.05)

    async def kill(self) -> None:
        await self._kill(self._pick())

    async def _kill(self, name: str | None) -> None:
        if name is None:
            return
        self.cluster.busy.add(name)
        self.cluster.kill(name)
        await self._sleep_for_duration()
        self.cluster.start(name)
        self.cluster.busy.discard(name)

    async def upgrade(self) -> None:
        """Restart an agent gracefully, as for an upgrade. Its tasks keep running."""
        name = self._pick()
        if name is None:
            return
        self.cluster.busy.add(name)
        self._ending.add(name)
        self.cluster.note(f"upgrade {name}")
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await self.cluster.ask(name, lambda agent: agent.end(), 5.0)
        self.cluster.kill(name)
        self._ending.discard(name)
        await self._sleep_for_duration(10.0)
        self.cluster.start(name)
        self.cluster.busy.discard(name)

    async def crash(self) -> None:
        """Crash a random task, or stop it from outside Cube.

        Cube must not treat an externally stopped task as completed.
        """
        running = [
            (host, attempt.launch)
            for host in self.cluster.hosts.values()
            for attempt in host.running().values()
        ]
        if not running:
            return
        host, launch = self.rng.choice(running)
        is_batch = "FAKE_RUN_FOR_MS" in launch.env
        by = "somebody stopped it" if is_batch or self.rng.random() < 0.5 else ""
        code = self.rng.choice((0, 143)) if by else 1
        self.cluster.note(f"{launch.task_name} ends on {host.name} with {code} {by}")
        host.tasks.end(host.node_id, launch.task_id, code, host.clock.now_ms(), interrupted=by)

    async def power(self) -> None:
        name = self._pick()
        if name is None:
            return
        self.cluster.busy.add(name)
        self.cluster.kill(name)
        self.cluster.note(f"{name} has no power")
        self.cluster.hosts[name].lose_power()
        await self._sleep_for_duration(120.0)
        self.cluster.start(name)
        self.cluster.busy.discard(name)

    async def blackout(self) -> None:
        """Kill all agents at once and restart them later."""
        if self.rng.random() < 0.7:
            return
        names = self._healthy_hosts()
        self.cluster.busy |= set(names)
        for name in names:
            self.cluster.kill(name)
        await self._sleep_for_duration(20.0)
        for name in names:
            self.cluster.start(name)
            await asyncio.sleep(self.rng.random())
        self.cluster.busy -= set(names)

    async def pause(self) -> None:
        """Freeze an agent for a while, as if it had received SIGSTOP or its host were overloaded."""
        name = self._pick()
        if name is None:
            return
        self.cluster.busy.add(name)
        self.cluster.note(f"pause {name}")
        loop = self.network.loops[name]
        loop.pause()
        self.network.changed()
        await self._sleep_for_duration(30.0)
        self.cluster.note(f"resume {name}")
        loop.resume()
        self.network.changed()
        self.cluster.busy.discard(name)

    async def partition(self) -> None:
        side = self._random_subset()
        others = self.cluster.hosts.keys() - side
        links = {(a, b) for a in side for b in others}
        if self.rng.random() < 0.7:
            links |= {(b, a) for a, b in links}
        await self._cut(links, f"cut off {sorted(side)}{'' if len(links) % 2 == 0 else ' one way'}")

    async def link(self) -> None:
        """Cut the link between two hosts, leaving both reachable from all other hosts."""
        a, b = self.rng.sample(sorted(self.cluster.hosts), 2)
        await self._cut({(a, b), (b, a)}, f"cut {a} from {b}")

    async def _cut(self, links: set[tuple[str, str]], what: str) -> None:
        links = links - self.network.cut
        self.cluster.note(what)
        self.network.cut |= links
        self.network.changed()
        await self._sleep_for_duration()
        self.network.cut -= links
        self.cluster.note(f"over: {what}")
        self.network.changed()

    async def lag(self) -> None:
        name = self._host().name
        self.cluster.note(f"slow {name}")
        self.network.late[name] = self.rng.choice((0.05, 0.5, 2.0))
        self.network.changed()
        await self._sleep_for_duration()
        self.network.late.pop(name, None)
        self.network.changed()

    async def loss(self) -> None:
        """Drop a fraction of all datagrams for a while."""
        self.network.loss = self.rng.uniform(0.05, 0.4)
        await self._sleep_for_duration()
        self.network.loss = 0.0

    async def clock(self) -> None:
        """Skew one host's wall clock for a while, keeping a majority of the clocks correct.

        Half of the time, this fault also kills the leader, so that the host with the wrong clock
        may be elected.
        """
        hosts = self.cluster.hosts
        wrong = sum(host.clock.off_ms != 0 for host in hosts.values())
        host = self._host()
        if host.clock.off_ms or 2 * (wrong + 1) >= len(hosts):
            return
        off_ms = self.rng.choice((-3_600_000, -5_000, -500, 500, 5_000, 3_600_000))
        self.cluster.note(f"clock of {host.name} off by {off_ms} ms")
        host.clock.off_ms = off_ms
        if self.rng.random() < 0.5:
            await self._kill(self._leader())
        await self._sleep_for_duration(500.0)
        self.cluster.note(f"clock of {host.name} is right")
        host.clock.off_ms = 0

    async def engine(self) -> None:
        """Make a host's engine unresponsive for a while. Its tasks keep running."""
        host = self._host()
        self.cluster.note(f"engine of {host.name} hangs")
        host.tasks.engine_down = True
        await self._sleep_for_duration()
        self.cluster.note(f"engine of {host.name} answers")
        host.tasks.engine_down = False

    async def disk(self) -> None:
        """Fill a host's disk for a while."""
        host = self._host()
        self.cluster.note(f"disk of {host.name} is full")
        host.fill_disk(is_full=True)
        self.network.changed()
        # the fault sometimes lasts long enough for the node to be marked down
        await self._sleep_for_duration(600.0)
        self.cluster.note(f"disk of {host.name} has room")
        host.fill_disk(is_full=False)
        self.network.changed()

    def heal(self) -> None:
        """Undo all faults and start every agent whose host is not being removed."""
        network, cluster = self.network, self.cluster
        cluster.note("all faults end")
        for name in sorted(self._ending):
            cluster.kill(name)
        self._ending.clear()
        network.cut.clear()
        network.late.clear()
        network.loss = 0.0
        for name, host in cluster.hosts.items():
            host.clock.off_ms = 0
            host.tasks.engine_down = False
            host.fill_disk(is_full=False)
            loop = network.loops.get(name)
            if loop is not None and loop.held is not None:
                loop.resume()
            elif name not in cluster.leaving:
                cluster.start(name)
        cluster.busy.clear()
        network.changed()


FAULTS: tuple[Fault, ...] = (
    Faults.kill, Faults.kill, Faults.power, Faults.blackout, Faults.pause, Faults.partition,
    Faults.link, Faults.lag, Faults.loss, Faults.clock, Faults.engine, Faults.disk, Faults.upgrade,
    Faults.crash,
)  # fmt: skip
