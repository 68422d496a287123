"""A simulated cluster in virtual time: hosts, agents, the network and the invariant checker."""

import asyncio
import hashlib
import logging
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import msgspec

from cube.config import build
from cube.model.errors import Unavailable
from cube.model.launch import Launch
from tests.simulation.agent import Agent
from tests.simulation.host import Driver, Host
from tests.simulation.network import Network
from tests.simulation.pace import Pace
from tests.simulation.peers import PeerAgent
from tests.simulation.time import ProcessLoop, Time
from tests.simulation.volumes import Volumes
from tests.simulation.watch import Watch

HISTORY_KEPT = 200  # number of recent events kept for failure reports
DIGEST_EVERY = 100  # interval, in log entries, between comparisons of the nodes' states
CLIENT_HOST = "world"  # the network location of simulated users
RESTART_S = 1.0  # delay before the service manager restarts an agent that failed to start


class Failure(AssertionError):
    """An invariant was violated, or an agent crashed."""


class _FailOnErrorHandler(logging.Handler):
    """A log handler that fails the run if an agent logs that a loop crashed or its state diverged."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        super().__init__(logging.ERROR)
        self._fail = fail

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.CRITICAL or record.msg.startswith("state_differs"):
            cause = record.exc_info[1] if record.exc_info else ""
            self._fail(f"{record.getMessage()} {cause!r}")


class Cluster:
    """A simulated cluster whose history is fully determined by its seed.

    `main` is the event loop for all code that does not run in an agent.
    """

    def __init__(self, seed: int, size: int) -> None:
        self.seed = seed
        self.rng = random.Random(f"cluster/{seed}")
        self.failures: list[str] = []
        self.time = Time(self._on_error)
        self.pace = Pace()
        self.main = ProcessLoop(self.time, CLIENT_HOST)
        self.network = Network(random.Random(f"network/{seed}"))
        self.network.loops[CLIENT_HOST] = self.main
        self.hosts: dict[str, Host] = {}
        self.network.running = lambda name: self.hosts[name].running() if name in self.hosts else ()
        self.busy: set[str] = set()  # hosts with a fault or an operation in progress
        self.leaving: set[str] = set()  # hosts that are being removed permanently
        self._host_count = 0  # number of host names used so far
        self.watch = Watch(self.hosts, self.network, self.note, self.fail)
        self.volumes: Volumes | None = None  # if set before the agents start, they have volumes
        self.agents: dict[str, Agent] = {}
        self.history: deque[str] = deque(maxlen=HISTORY_KEPT)
        self.touched = 0  # number of task starts and stops
        self.counts: Counter[str] = Counter()  # counts of user actions and faults
        self._asked: dict[str, PeerAgent] = self.agents  # type: ignore[assignment]
        self._digest = hashlib.sha256()
        self.resize(size)

    # Event history

    def note(self, what: str) -> None:
        line = f"{self.time.now_s:12.6f} {what}"
        self.history.append(line)
        self._digest.update(line.encode())

    @property
    def digest(self) -> str:
        """Return a digest of the entire event history."""
        return self._digest.hexdigest()[:16]

    def fail(self, what: str) -> None:
        self.note(f"FAILED {what}")
        self.failures.append(what)
        self._end()

    def _end(self) -> None:
        self.time.is_over = True

    def _on_error(self, who: str, context: dict[str, Any]) -> None:
        self.fail(f"{who}: {context.get('message', '')} {context.get('exception')!r}")

    def _on_task(self, name: str, event: str, launch: Launch) -> None:
        self.touched += 1
        self.note(f"{name} {event} {launch.task_name} ({launch.task_id}) attempt {launch.attempt}")
        self.watch.on_driver(name, event, launch)
        if self.volumes is not None:
            self.volumes.on_task(self.hosts[name], event, launch)
        agent = self.agents.get(name)
        if event != "ended" and agent is not None and not agent.feed.caught_up.is_set():
            self.fail(f"{name} acts by the state that it had before its absence")

    # Host management

    def add_host(self) -> str:
        """Add a host without starting its agent, and return its name."""
        self._host_count += 1
        name = f"n{self._host_count}"
        join = tuple(f"{host_name}:7700" for host_name in self.hosts)
        self.hosts[name] = Host(name, self.time, str(self.seed), join)
        return name

    def resize(self, size: int) -> None:
        """Replace the hosts with `size` new ones. Call this before starting any agent."""
        self.hosts.clear()
        self._host_count = 0
        for _ in range(size):
            self.add_host()

    def take_away(self, name: str) -> None:
        """Remove the host and its disk permanently."""
        self.kill(name)
        self.note(f"{name} is gone for good")
        self.hosts.pop(name).lose_power()
        self.leaving.discard(name)

    def start(self, name: str) -> None:
        """Start the host's agent unless it is already running."""
        if name in self.network.loops:
            return
        host = self.hosts[name]
        config = build({}, {}, {"advertise": f"host-{name}", "join": host.join})
        config = msgspec.structs.replace(config, gossip=self.pace.gossip)
        loop = self.network.loops[name] = ProcessLoop(self.time, name)
        driver = Driver if self.volumes is None else self.volumes.driver
        self.note(f"start {name}")

        async def live() -> None:
            agent = self.agents[name] = Agent(
                host,
                self.network,
                self._asked,
                self.watch.feed(DIGEST_EVERY),
                config,
                driver(host, lambda what, task: self._on_task(name, what, task)),
                self.volumes,
            )
            await agent.run()

        running = loop.create_task(live(), name=f"agent {name}")
        running.add_done_callback(lambda done: self._on_end(name, done))
        self.network.changed()

    def _on_end(self, name: str, done: asyncio.Task[None]) -> None:
        """Handle an agent's exit.

        An agent may exit only if its node was removed or its disk is not writable.
        """
        host, why = self.hosts[name], done.exception()
        if why is None and host.node_id in self.watch.state.trust.removed_nodes:
            self.main.call_soon(self.take_away, name)
        elif isinstance(why, Unavailable) and host.disk.is_broken:
            self.main.call_soon(self.kill, name)
            self.main.call_later(RESTART_S, self._restart, name)
        else:
            self.fail(f"the agent on {name} has ended: {why!r}")

    def _restart(self, name: str) -> None:
        if name in self.hosts.keys() - self.busy:
            self.start(name)

    def kill(self, name: str) -> None:
        """Kill the agent, if it is running, as `kill -9` would. Its tasks keep running."""
        if name not in self.network.loops:
            return
        self.note(f"kill {name}")
        self.network.loops.pop(name).kill()
        self.network.raft.members.pop(f"{name}:7701", None)
        self.network.sockets.pop(f"{name}:7702", None)
        self.agents.pop(name, None)
        self.hosts[name].forget_agent()
        self.network.changed()

    async def ask[T](self, name: str, ask: Callable[[Agent], Awaitable[T]], timeout_s: float) -> T:
        """Send a user's request to the host's agent. Raise Unavailable on failure or timeout."""

        async def answer() -> T:
            return await ask(self.agents[name])

        return await self.network.ask(CLIENT_HOST, f"{name}:7700", answer, timeout_s)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run the simulation until `main` returns. Raise Failure as soon as a check fails."""
        task = self.main.create_task(main)
        task.add_done_callback(lambda _: self._end())
        log, alarm = logging.getLogger("cube"), _FailOnErrorHandler(self.fail)
        log.addHandler(alarm)
        try:
            with self.pace.kept():
                self.time.run()
        finally:
            log.removeHandler(alarm)
        for loop in self.network.loops.values():
            loop.kill()
        if self.failures:
            raise Failure("\n".join(self.failures))
        task.result()
