"""A PostgreSQL job with a streaming standby on three hosts, and a client that keeps a ledger."""

import contextlib
import itertools
import os
import select
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.networked import empty_hosts
from tests.support.programs import require
from tests.support.protection import is_protected

VOLUME, PORT = "bank_db", 5432
REPLY_TIMEOUT_S = 8
INSERT = "insert into ledger values ({}) returning pg_postmaster_start_time();\n"
COMPOSE = """
name: bank
services:
  db:
    image: {image}
    command: postgres {options}
    environment: {{POSTGRES_USER: bank, POSTGRES_PASSWORD: {password}}}
    ports: ["5432:5432"]
    volumes: ["db:{path}"]
    x-cube: {{update: {{min_healthy: 1s}}}}
volumes:
  db:
    x-cube: {{max_loss: {max_loss}}}
"""


def fills(agent: Agent) -> list[str]:
    """Return how the agent has filled its standbys, oldest first."""
    lines = agent.log.read_text().splitlines()
    return [line.partition(" by=")[2].split()[0] for line in lines if "standby_filled" in line]


def finished_second(sql: Callable[[str], str]) -> str:
    """Return the current second by the database's clock, once it has passed."""
    second = sql("select to_char(now() at time zone 'UTC', 'YYYY-MM-DD HH24:MI:SS')")
    is_over = f"select now() >= timestamptz '{second}Z' + interval '1s'"
    wait_for("the second has passed", lambda: sql(is_over) == "t")
    return f"{second} UTC"


@dataclass
class Bank:
    """The job `bank`. Its commands and its client use the host `team.command_host`."""

    team: Team
    image: str = POSTGRES
    path: str = "/var/lib/postgresql/data"
    timeout_s: float = 180
    password: str = "secret"
    volume_name: str = VOLUME
    acknowledged: dict[int, float] = field(default_factory=dict)  # monotonic times, by number
    # When each server acknowledged its first commit, and when it was sent its last, by start time.
    _spans: dict[bytes, tuple[float, float]] = field(default_factory=dict)
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def deploy(
        self, max_loss: str = "1m", options: str = "", code: int = 0, image: str = ""
    ) -> str:
        own = {"image": image or self.image, "path": self.path, "password": self.password}
        text = COMPOSE.format(max_loss=max_loss, options=options, **own)
        (self.team.checkout / "compose.yaml").write_text(text)
        return self.team.cube("run", "--yes", "compose.yaml", code=code)

    def _psql(self, *arguments: str, host: int = 0) -> subprocess.Popen[bytes]:
        network = self.team.cluster.network
        address = network.address(host or self.team.command_host)
        login = f"host={address} user=bank connect_timeout=2"
        with network.outside():
            return subprocess.Popen(
                ["psql", "-XqAt", "-v", "ON_ERROR_STOP=1", login, *arguments],
                env=os.environ | {"PGPASSWORD": self.password},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                bufsize=0,
            )

    @contextlib.contextmanager
    def session(self, statements: str = "") -> Iterator[subprocess.Popen[bytes]]:
        """Yield a psql that has run the statements and waits for more, or has been turned away."""
        with self._psql(f"--command={statements} select 1", "--file=-") as psql:
            try:
                assert psql.stdout is not None
                psql.stdout.readline()
                yield psql
            finally:
                psql.kill()

    def try_sql(self, *statements: str) -> list[str]:
        """Run statements as a client outside the cluster. Return their output, or [] on failure."""
        with self._psql(*(f"--command={one}" for one in statements)) as psql:
            try:
                output = psql.communicate(timeout=self.timeout_s)[0]
            finally:
                psql.kill()
        return [output.decode().strip()] if psql.returncode == 0 else []

    def sql(self, *statements: str) -> str:
        """Run statements as soon as the database answers."""
        return self.wait(f"the database runs {statements}", lambda: self.try_sql(*statements))[0]

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Keep inserting numbers through every host, and record the acknowledged commits."""
        self.sql("create table if not exists ledger (n bigint primary key)")
        stopping = threading.Event()
        hosts = [agent.number for agent in self.team.cluster.agents]
        threads = [threading.Thread(target=self._write, args=[host, stopping]) for host in hosts]
        for thread in threads:
            thread.start()
        try:
            self.wait_for_commit()
            yield
        finally:
            stopping.set()
            for thread in threads:
                thread.join()

    def _write(self, host: int, stopping: threading.Event) -> None:
        while not stopping.wait(0.3):
            with contextlib.suppress(BrokenPipeError), self._psql(host=host) as psql:
                assert psql.stdin is not None and psql.stdout is not None
                while not stopping.wait(0.05):
                    number, sent_at = next(self._numbers), time.monotonic()
                    psql.stdin.write(INSERT.format(number).encode())
                    is_answered = select.select([psql.stdout], [], [], REPLY_TIMEOUT_S)[0]
                    if not is_answered or not (server := psql.stdout.readline()):
                        break
                    self.acknowledged[number] = now = time.monotonic()
                    self._spans[server] = self._spans.get(server, (now, 0))[0], sent_at
                psql.kill()

    def wait_for_commit(self) -> None:
        """Wait until a transaction that began after this call has been acknowledged."""
        first = next(self._numbers)
        self.wait("a commit succeeds", lambda: max(self.acknowledged.copy(), default=0) > first)

    def longest_gap_s(self, since: float) -> float:
        times = [since, *(at for at in self.acknowledged.copy().values() if at > since)]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def check_ledger(self) -> None:
        """Assert that no commit is lost, that no two servers overlapped, and that the data is sound."""
        for (_, last_at), (first_at, _) in itertools.pairwise(sorted(self._spans.copy().values())):
            assert last_at < first_at, "two writers"
        acknowledged = set(self.acknowledged.copy())
        assert acknowledged <= set(map(int, self.sql("select n from ledger").split()))
        check = ("pg_amcheck", "-U", "bank", "--install-missing", "--heapallindexed", "bank")
        self.team.cube("exec", "bank.db.0", "--", *check)

    def volume(self) -> Json:
        found = self.team.cluster.agents[self.team.command_host - 1].try_get("/v1/volumes", 30)
        return next(
            (
                dict(one)
                for one in (found or {}).get("items", ())
                if one["name"] == self.volume_name
            ),
            {},
        )

    def wait_until_in_sync(self) -> tuple[Agent, Agent, Agent]:
        """Return the home, the standby's node and the third node, which gets the commands."""

        def synced() -> Json | None:
            volume = self.volume()
            return volume if (volume.get("standby") or {}).get("in_sync") else None

        volume = self.wait("the standby is in sync", synced)
        names = volume["node_name"], volume["standby"]["node"]
        agents = sorted(
            self.team.cluster.agents, key=lambda a: (a.name not in names, a.name != names[0])
        )
        self.team.command_host = agents[2].number
        return agents[0], agents[1], agents[2]

    def wait_until_protected(self) -> None:
        agent = self.team.cluster.agents[self.team.command_host - 1]
        self.wait("the project is protected", lambda: is_protected(agent, "bank"))

    def wait[T](self, what: str, condition: Callable[[], T | None]) -> T:
        try:
            found = wait_for(what, condition, self.timeout_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.volume()}\n{self.team.cluster.logs()}") from None
        assert found is not None
        return found

    def pull_plug(self, agent: Agent) -> None:
        self.team.cluster.pull_plug(agent)

    def power_on(self, agent: Agent) -> None:
        self.team.cluster.power_on(agent)


@contextlib.contextmanager
def new_bank(directory: Path, disk_mb: int = 0, **variables: str) -> Iterator[Bank]:
    """Yield three hosts that have the image, without deploying the job.

    With `disk_mb`, each host keeps its volumes on a disk of that size, and a power cut discards
    unflushed writes.
    """
    require("apt-get", "docker", "psql", "restic", "rsync")
    with empty_hosts(
        3, has_disks=bool(disk_mb), CUBE_CLUSTER_NODE_GRACE="10s", **variables
    ) as cluster:
        for number in (1, 2, 3) if disk_mb else ():
            cluster.network.add_volumes_disk(number, disk_mb)
        cluster.form(3)
        for agent in cluster.agents:
            import_image(cluster.network.engine(agent.number), POSTGRES)
        cluster.network.flush()
        yield Bank(Team(cluster, directory))
        cluster.check_logs()
