"""Move a database's volume between three hosts while hosts, agents and links fail."""

import contextlib
import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass

from tests.application.base_images import import_image
from tests.e2e.harness import wait_for
from tests.faults.data.databases import (
    VOLUME,
    Database,
    Load,
    Server,
    connect,
    servers_on,
)
from tests.faults.engines import CHECKOUT
from tests.faults.networked import Networked, networked

HOSTS = (1, 2, 3)
VICTIMS = ("source", "target", "leader", "link")
STEPS = ("copying", "holding", "done")
NODE_GRACE_S = 10
TIMEOUT_S = 300
COMMITS_PER_ROUND_MIN = 10


@dataclass(frozen=True)
class Fault:
    """A fault that hits `victim` `delay_s` seconds after the move reaches `step`.

    If `is_crash` is true, the victim's engine and containers are killed along with its agent.
    """

    victim: str
    step: str
    is_crash: bool = False
    delay_s: float = 0
    duration_s: float = 0


def faults(seed: int) -> Iterator[Fault]:
    """Yield random faults forever, covering every (victim, step) pair before repeating any."""
    rng = random.Random(seed)
    pairs = list(itertools.product(VICTIMS, STEPS))
    while True:
        for victim, step in rng.sample(pairs, len(pairs)):
            is_crash = victim != "link" and rng.random() < 0.5
            duration_s = rng.choice((0, 1, 3, 2 * NODE_GRACE_S))
            yield Fault(victim, step, is_crash, round(rng.uniform(0, 0.5), 2), duration_s)


@dataclass
class Bank:
    """A cluster that runs one database under load."""

    cluster: Networked
    load: Load

    def move(self, fault: Fault | None = None) -> bool:
        """Try to move the volume to the next host, check the data, and return True if it moved."""
        source = self.server().host
        target = source % len(HOSTS) + 1
        leader = self.cluster.leader().number
        copies = self._copies(target)
        with self._start_move(target) as command:
            try:
                if fault is not None:
                    wait_for(
                        f"the move is {fault.step}",
                        lambda: (
                            command.poll() is not None
                            or self._has_reached(fault.step, source, target, copies)
                        ),
                        TIMEOUT_S,
                    )
                    assert not command.poll(), f"failed before the fault: {command.communicate()}"
                    self._inject(fault, {"source": source, "target": target, "leader": leader})
                output = command.communicate(timeout=TIMEOUT_S)[0]
            finally:
                command.kill()
        print(output.strip())
        wait_for("the nodes are ready", lambda: self.cluster.all_ready(len(HOSTS)), TIMEOUT_S)
        wait_for("the move has ended", self._is_idle, TIMEOUT_S)
        has_moved = self.check().host == target
        assert has_moved or command.returncode != 0, "the command reported a move that failed"
        assert fault is not None or command.returncode == 0, output
        return has_moved

    def server(self) -> Server:
        """Wait for the database to start, and return the server that is running."""
        hosts = self.cluster.network
        return wait_for(
            "the database runs",
            lambda: [server for host in HOSTS for server in servers_on(hosts, host)],
            TIMEOUT_S,
        )[0]

    def check(self) -> Server:
        """Assert that the database accepts writes, is consistent and has lost no commits."""
        load = self.load
        wanted = len(load.acknowledged) + COMMITS_PER_ROUND_MIN
        wait_for("the database takes writes", lambda: len(load.acknowledged) >= wanted, TIMEOUT_S)
        acknowledged = set(load.acknowledged)
        server = self.server()
        ledger = server.run(load.database.ledger)
        assert ledger is not None, "cannot read the ledger"
        lost = acknowledged - set(map(int, ledger.split()))
        assert not lost, f"{len(lost)} acknowledged commits are lost, such as {min(lost)}"
        assert server.run(load.database.check) == "ok\n", "the data is inconsistent"
        assert not load.overlaps(), f"two servers ran at once: {load.overlaps()}"
        self.cluster.check_logs()
        return server

    def _start_move(self, target: int) -> subprocess.Popen[str]:
        """Start `cube volume move` from the clients' network namespace.

        The command talks to the node that is neither the source nor the target.
        """
        agents = self.cluster.agents
        through = agents[target % len(HOSTS)]
        where = {"CUBE_ADDR": through.address, "CUBE_DATA_DIR": str(agents[0].directory)}
        with self.cluster.network.outside():
            return subprocess.Popen(
                [sys.executable, "-m", "cube", "volume", "move", VOLUME, f"n{target}"],
                cwd=CHECKOUT,
                env=os.environ | where,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )

    def _copies(self, host: int) -> set[str]:
        with connect(self.cluster.network.engine(host)) as client:
            names = {volume["Name"] for volume in client.volumes()["Volumes"] or ()}
        return {name for name in names if name.startswith(VOLUME)}

    def _has_reached(self, step: str, source: int, target: int, old_copies: set[str]) -> bool:
        """Return True if the hosts' containers and volumes show that the move reached `step`."""
        if step == "copying":
            return bool(self._copies(target) - old_copies)
        if step == "holding":
            return not servers_on(self.cluster.network, source)
        return not servers_on(self.cluster.network, source) and self._is_idle()

    def _is_idle(self) -> bool:
        """Return True if all nodes respond and none reports an active volume operation."""
        for agent in self.cluster.agents:
            found = agent.try_get("/v1/volume-operations", 10)
            if found is None or any(item["step"] in STEPS[:2] for item in found["items"]):
                return False
        return True

    def _inject(self, fault: Fault, roles: dict[str, int]) -> None:
        hosts = self.cluster.network
        time.sleep(fault.delay_s)
        if fault.victim == "link":
            hosts.heal()  # recreates the firewall chain, which a crash deletes
            hosts.cut(roles["source"], roles["target"])
            hosts.cut(roles["target"], roles["source"])
            time.sleep(fault.duration_s)
            hosts.heal()
            return
        agent = self.cluster.agents[roles[fault.victim] - 1]
        agent.kill()
        if fault.is_crash:
            hosts.crash(agent.number)
        time.sleep(fault.duration_s)
        if fault.is_crash:
            hosts.start_engine(agent.number)
        self.cluster.start(agent)


@contextlib.contextmanager
def bank(database: Database) -> Iterator[Bank]:
    """Yield a new cluster whose database is under load. Print the agents' logs on failure."""
    graces = {"CUBE_CLUSTER_NODE_GRACE": f"{NODE_GRACE_S}s", "CUBE_CLUSTER_AGENT_GRACE": "0s"}
    with networked(len(HOSTS), has_disks=False, **graces) as cluster:
        for host in HOSTS:
            import_image(cluster.network.engine(host), database.service["image"])
        file = cluster.directory / "compose.yaml"
        file.write_text(database.compose_file())
        cluster.cube("run", str(file))
        started = Bank(cluster, Load(cluster.network, database))
        try:
            wait_for(
                "the tables exist",
                lambda: started.server().run(database.create) is not None,
                TIMEOUT_S,
            )
            with started.load:
                started.check()
                yield started
        except BaseException:
            print(cluster.logs())
            raise
