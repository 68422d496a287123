"""The faults of scripts/campaigns/postgres. Each one repairs the hosts before it returns."""

import contextlib
import errno
import os
import random
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import docker

from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.data.postgres import VOLUME, Bank
from tests.faults.networked import TASK_LABEL

DISK_MB = 4096  # of each host; the files behind these disks are sparse
# Writes that need more room, for a table and for WAL.
_GROW_TABLE = "insert into ballast select generate_series(1, 50000)"
_GROW_WAL = "select txid_current(), pg_switch_wal()"
_RESTORE_DUMP = """set -e
export PGUSER=bank
psql postgres -c 'drop table if exists dumped' -c 'create table dumped as select 1'
pg_dumpall --clean --exclude-database=bank >/tmp/dump
sed "/^ALTER ROLE cube_standby /s/PASSWORD '.*'/PASSWORD 'older'/" /tmp/dump | psql -q bank
[ "$(psql -At postgres -c 'select count(*) from dumped')" = 1 ]"""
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

    def _disk(self, agent: Agent) -> Path:
        disk = self.bank.team.cluster.network.engine_data(agent.number) / "volumes"
        assert disk.is_mount(), "this would break the machine's own disk"
        return disk

    @contextlib.contextmanager
    def filled(self, agent: Agent) -> Iterator[None]:
        _take_free_space(self._disk(agent) / "filler")
        yield
        (self._disk(agent) / "filler").unlink()

    @contextlib.contextmanager
    def full(self, agent: Agent) -> Iterator[None]:
        """Fill the disk of a host's volumes, and write until its server has failed for lack of room."""
        network, since = self.bank.team.cluster.network, time.time()
        disk = self._disk(agent)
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

    @contextlib.contextmanager
    def hung(self, agent: Agent) -> Iterator[None]:
        """Make every write to a host's volumes wait. Not even SIGKILL ends a process that does."""
        disk = self._disk(agent)
        subprocess.run(["fsfreeze", "--freeze", disk], check=True)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)

    def signal_server(self, name: str) -> None:
        with connect(self.bank.team.cluster.network.engine(self.home.number)) as engine:
            [container] = engine.containers(filters={"label": f"{TASK_LABEL}=bank.db.0"})
            engine.kill(container["Id"], name)

    def damage(self) -> None:
        """Kill the server, and keep it from starting again."""
        # A checkpoint just before the kill would repair the control file alone.
        self.in_container('cd "$PGDATA" && echo damaged | tee global/pg_control PG_VERSION')
        self.signal_server("SIGKILL")

    def in_container(self, script: str) -> str:
        return self.bank.team.cube("exec", "bank.db.0", "--", "sh", "-c", script)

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


def data_is_damaged(strike: Strike) -> None:
    strike.damage()
    strike.bank.wait_for_commit()


def disk_hangs(strike: Strike) -> None:
    with strike.hung(strike.home):
        strike.bank.wait_for_commit()


def server_is_killed(strike: Strike) -> None:
    strike.signal_server("SIGKILL")
    strike.bank.wait_for_commit()


def dump_is_restored(strike: Strike) -> None:
    """Restore a dump in which the standby's role has another password, as in an older one.

    The dump leaves out the ledger, whose later commits it would rightly undo.
    """
    bank = strike.bank
    strike.in_container(_RESTORE_DUMP)
    # Only a new connection shows whether the standby can still log in.
    now = bank.sql("select now()")
    bank.sql("select pg_terminate_backend(pid) from pg_stat_replication")
    query = f"select sync_state from pg_stat_replication where backend_start > '{now}'"
    bank.wait("the standby has logged in again", lambda: bank.sql(query) == "sync")


# Cube rightly stops failing over if a server's faults follow each other, so others lie between them.
KINDS: dict[str, Callable[[Strike], None]] = {
    fault.__name__.replace("_", "-"): fault
    for fault in (
        home_dies,
        standby_dies,
        data_is_damaged,
        home_is_cut_off,
        dump_is_restored,
        link_breaks,
        agent_freezes,
        agent_crashes_in_failover,
        disk_hangs,
        both_die,
        server_is_killed,
        swap_is_interrupted,
        standby_disk_fills,
        home_disk_fills,
    )
}
