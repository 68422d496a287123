"""The faults of scripts/campaigns/postgres. Each one repairs the hosts before it returns."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import re
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import docker

from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.data.postgres import VOLUME, Bank

DISK_MB = 4096  # of each host; the files behind these disks are sparse
# Writes that need more room, for a table and for WAL.
_GROW_TABLE = "insert into ballast select generate_series(1, 50000)"
_GROW_WAL = "select txid_current(), pg_switch_wal()"
_OUT_OF_SPACE = re.compile(rb"(PANIC|FATAL): .*No space left on device")


@dataclass
class Strike:
    """One fault. Its pauses are random, so that a second failure can fall on any step."""

    bank: Bank
    rng: random.Random
    home: Agent
    target: Agent

    def pause(self, least_s: float, most_s: float) -> None:
        time.sleep(self.rng.uniform(least_s, most_s))

    @contextlib.contextmanager
    def dead(self, agent: Agent) -> Iterator[None]:
        self.bank.pull_plug(agent)
        yield
        self.bank.power_on(agent)

    @contextlib.contextmanager
    def cut(self, agent: Agent, *others: Agent) -> Iterator[None]:
        """Cut a host off from the others, or from all. The clients can still reach it."""
        cluster = self.bank.team.cluster
        cluster.network.heal()  # which also creates the firewall's chain
        for other in others or [one for one in cluster.agents if one is not agent]:
            cluster.network.cut(agent.number, other.number)
            cluster.network.cut(other.number, agent.number)
        yield
        cluster.network.heal()

    @contextlib.contextmanager
    def frozen(self, agent: Agent) -> Iterator[None]:
        agent.signal(signal.SIGSTOP)
        yield
        agent.signal(signal.SIGCONT)

    @contextlib.contextmanager
    def full(self, agent: Agent) -> Iterator[None]:
        """Fill the disk of a host's volumes, and write until its server has failed for lack of room."""
        network, since = self.bank.team.cluster.network, time.time()
        disk = network.engine_data(agent.number) / "volumes"
        assert disk.is_mount(), "this would fill the machine's own disk"
        writes = self.rng.choice([[_GROW_WAL], [_GROW_TABLE, _GROW_WAL]])

        def has_failed() -> bool:
            _take_free_space(disk / "filler")
            for statement in writes:
                self.bank.try_sql(statement)
            with connect(network.engine(agent.number)) as engine:
                for container in engine.containers(all=True):
                    with contextlib.suppress(docker.errors.APIError):  # it has just been removed
                        if _OUT_OF_SPACE.search(engine.logs(container["Id"], since=since)):
                            return True
            return False

        self.bank.sql("create table if not exists ballast (n int)", "truncate ballast")
        self.bank.wait("the server runs out of space", has_failed)
        yield
        (disk / "filler").unlink()

    def crash_agent(self, agent: Agent) -> None:
        agent.kill()
        self.bank.team.cluster.wait_ready(self.bank.team.cluster.start(agent))

    def begin_swap(self) -> None:
        """Start a move to the standby's node, which is the default. The CLI would wait for it."""
        headers = {"Content-Type": "application/json"}
        with (
            contextlib.closing(self.home.connection(self.bank.timeout_s)) as connection,
            connection.fetch("POST", f"/v1/volumes/{VOLUME}/move", b"{}", headers) as response,
        ):
            assert response.status < 300, response.read()


def _take_free_space(path: Path) -> None:
    with path.open("ab") as file:
        for step_bytes in (1 << 26, 1 << 20, 1 << 12):
            try:
                while True:
                    os.posix_fallocate(file.fileno(), path.stat().st_size, step_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise


def home_dies(strike: Strike) -> None:
    with strike.dead(strike.home):
        strike.bank.wait_for_commit()


def standby_dies(strike: Strike) -> None:
    with strike.dead(strike.target):
        strike.bank.wait_for_commit()


def home_is_cut_off(strike: Strike) -> None:
    with strike.cut(strike.home):
        strike.pause(9, 17)


def link_breaks(strike: Strike) -> None:
    with strike.cut(strike.home, strike.target):
        strike.pause(2, 10)
        strike.bank.wait_for_commit()


def agent_freezes(strike: Strike) -> None:
    """Freeze an agent, sometimes until its node is given up although its server still runs."""
    with strike.frozen(strike.rng.choice([strike.home, strike.target])):
        strike.pause(*strike.rng.choice([(4, 20), (69, 77)]))


def agent_crashes_in_failover(strike: Strike) -> None:
    with strike.dead(strike.home):
        strike.pause(10, 13)
        strike.crash_agent(strike.target)
        strike.bank.wait_for_commit()


def both_die(strike: Strike) -> None:
    first, second = strike.rng.sample([strike.home, strike.target], 2)
    strike.bank.pull_plug(first)
    strike.pause(0, 14)
    with strike.dead(second):
        strike.pause(0, 1)
    strike.pause(0, 8)
    strike.bank.power_on(first)


def swap_is_interrupted(strike: Strike) -> None:
    victim = strike.rng.choice([strike.home, strike.target])
    strike.begin_swap()
    strike.pause(0, 1.5)
    if strike.rng.random() < 0.5:
        strike.crash_agent(victim)
    else:
        with strike.dead(victim):
            strike.pause(0, 8)


def standby_disk_fills(strike: Strike) -> None:
    with strike.full(strike.target):
        strike.bank.wait_for_commit()
        strike.pause(0, 20)


def home_disk_fills(strike: Strike) -> None:
    with strike.full(strike.home):
        strike.pause(0, 20)


KINDS: dict[str, Callable[[Strike], None]] = {
    fault.__name__.replace("_", "-"): fault
    for fault in (
        home_dies,
        standby_dies,
        home_is_cut_off,
        link_breaks,
        agent_freezes,
        agent_crashes_in_failover,
        both_die,
        swap_is_interrupted,
        standby_disk_fills,
        home_disk_fills,
    )
}
