"""Runs real databases under load and records the commits that they acknowledge.

Every transaction moves money between two accounts and adds its number to a ledger. A copy of the
data is correct if it passes the database's integrity check, the balances add up, and the ledger
contains every acknowledged transaction.
"""

import contextlib
import datetime
import itertools
import json
import threading
import time
from dataclasses import dataclass, field
from typing import Any

import docker

from tests.application.base_images import MARIADB, POSTGRES, REDIS, SQLITE
from tests.faults.engines import HostsWithEngines
from tests.faults.networked import TASK_LABEL
from tests.support.engine_exec import exec_output

JOB, VOLUME = "bank", "bank_data"
NUMBERS_PER_SESSION = 1_000_000
POLL_INTERVAL_S = 0.5
ENGINE_ERRORS = (OSError, docker.errors.DockerException)


@dataclass(frozen=True, kw_only=True)
class Database:
    """A database's compose service and the shell scripts that run in its container.

    `client` executes statements from stdin and exits at the first error. `transaction` commits
    transaction number `$n` and then prints that number. `check` prints exactly "ok" if the data is
    consistent.
    """

    service: dict[str, Any]
    directory: str
    client: str
    create: str
    transaction: str
    ledger: str
    check: str
    extra_load: str = ":"

    def compose_file(self) -> str:
        volumes = [f"data:{self.directory}"]
        service = {**self.service, "restart": "unless-stopped", "volumes": volumes}
        return json.dumps({"name": JOB, "services": {"db": service}, "volumes": {"data": {}}})


_TABLES = (
    "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint);"
    "CREATE TABLE ledger (n bigint PRIMARY KEY);"
    "INSERT INTO accounts VALUES " + ",".join(f"({number}, 0)" for number in range(100)) + ";"
)
_TRANSFER = (
    "BEGIN; UPDATE accounts SET balance = balance - $n WHERE id = $((n % 100));"
    "UPDATE accounts SET balance = balance + $n WHERE id = $((n * 7 % 100));"
    "INSERT INTO ledger VALUES ($n); COMMIT; SELECT $n;"
)
_BALANCED = "SELECT 'ok' WHERE (SELECT sum(balance) FROM accounts) = 0"
_PGBENCH_BALANCED = "".join(
    f" AND (SELECT sum({table[0]}balance) FROM pgbench_{table})"
    " = (SELECT coalesce(sum(delta), 0) FROM pgbench_history)"
    for table in ("accounts", "tellers", "branches")
)
_PSQL = "psql -h 127.0.0.1 -U bank -qAt -v ON_ERROR_STOP=1"
_SQLITE = "sqlite3 -bail -cmd '.timeout 60000' /data/bank.db"
_MARIADB = "mariadb --socket=/tmp/socket --unbuffered --skip-column-names"
_MARIADBD = (
    "mariadbd --no-defaults --user=mysql --datadir=/data --socket=/tmp/socket"
    " --skip-grant-tables --innodb-log-file-size=8M"
)
# InnoDB cannot recover from a crash until its new files have had one clean shutdown.
_MARIADB_START = (
    f"chown mysql /data; [ -e /data/ibdata1 ] || {_MARIADBD} --bootstrap </dev/null;"
    f" exec {_MARIADBD}"
)
_REDIS_TRANSFER = (
    "redis.call('hincrby', 'accounts', $((n % 100)), -$n);"
    "redis.call('hincrby', 'accounts', $((n * 7 % 100)), $n);"
    "redis.call('sadd', 'ledger', $n); return $n"
)
_REDIS_BALANCED = (
    "local sum = 0; for _, balance in ipairs(redis.call('hvals', 'accounts')) do"
    " sum = sum + balance end; return sum == 0 and 'ok' or sum"
)
_REDIS_OPTIONS = ["--appendonly", "yes", "--appendfsync", "always"]

DATABASES = {
    "postgres": Database(
        service={
            "image": POSTGRES,
            "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "bank"},
        },
        directory="/var/lib/postgresql/data",
        client=_PSQL,
        create=f"pg_isready -qh 127.0.0.1 && pgbench -h 127.0.0.1 -U bank -iq bank"
        f" && {_PSQL} -c 'CREATE EXTENSION amcheck;{_TABLES}'",
        transaction=_TRANSFER,
        ledger=f"{_PSQL} -c 'SELECT n FROM ledger'",
        check="pg_amcheck -h 127.0.0.1 -U bank --heapallindexed bank"
        f' && {_PSQL} -c "{_BALANCED}{_PGBENCH_BALANCED}"',
        extra_load="pgbench -h 127.0.0.1 -U bank -n --client 2 --rate 50 --time 86400 bank",
    ),
    "sqlite": Database(
        service={"image": SQLITE, "command": ["sleep", "infinity"], "init": True},
        directory="/data",
        client=_SQLITE,
        create=f"{_SQLITE} 'PRAGMA journal_mode = WAL; {_TABLES}'",
        transaction=_TRANSFER,
        ledger=f"{_SQLITE} 'SELECT n FROM ledger'",
        check=f'{_SQLITE} "{_BALANCED} AND'
        " (SELECT group_concat(integrity_check) FROM pragma_integrity_check) = 'ok'\"",
    ),
    "mariadb": Database(
        service={"image": MARIADB, "command": ["sh", "-c", _MARIADB_START]},
        directory="/data",
        client=f"{_MARIADB} bank",
        create=f"{_MARIADB} -e 'CREATE DATABASE bank; USE bank; {_TABLES}'",
        transaction=_TRANSFER,
        ledger=f"{_MARIADB} bank -e 'SELECT n FROM ledger'",
        check=f"[ $({_MARIADB} bank -e 'CHECK TABLE accounts, ledger EXTENDED' | grep -c OK$) = 2 ]"
        f' && {_MARIADB} bank -e "{_BALANCED}"',
    ),
    "redis": Database(
        service={"image": REDIS, "command": ["redis-server", *_REDIS_OPTIONS]},
        directory="/data",
        client="redis-cli",
        create="redis-cli -e ping",
        transaction=f'EVAL \\"{_REDIS_TRANSFER}\\" 0',
        ledger="redis-cli -e smembers ledger",
        check=f'redis-cli -e eval "{_REDIS_BALANCED}" 0',
    ),
}


@dataclass(frozen=True)
class Server:
    """A database's container on a host."""

    host: int
    engine: str
    container: str

    def run(self, script: str) -> str | None:
        """Run a shell script in the container, and return its output, or None if it fails."""
        with contextlib.suppress(*ENGINE_ERRORS), connect(self.engine) as client:
            process = client.exec_create(self.container, ["sh", "-c", script])
            output = exec_output(client, process["Id"])
            if client.exec_inspect(process["Id"])["ExitCode"] == 0:
                return output.decode()
            if output:
                print(f"n{self.host}: {output.decode()[-300:].strip()}")
        return None


def connect(engine: str) -> contextlib.closing[docker.APIClient]:
    return contextlib.closing(docker.APIClient(base_url=engine, version="1.41", timeout=600))


def servers_on(hosts: HostsWithEngines, host: int) -> list[Server]:
    """Return the host's running database containers, or [] if its engine is unreachable."""
    engine = hosts.engine(host)
    with contextlib.suppress(*ENGINE_ERRORS), connect(engine) as client:
        found = client.containers(filters={"label": f"{TASK_LABEL}={JOB}.db.0"})
        return [Server(host, engine, container["Id"]) for container in found]
    return []


@dataclass
class Load:
    """A context manager that keeps writing to every running database container on every host.

    If two servers ever ran at once, each would acknowledge commits that the other lacks.
    """

    hosts: HostsWithEngines
    database: Database
    acknowledged: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._stopping = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._sessions: dict[Server, threading.Thread] = {}
        self._first_numbers = itertools.count(NUMBERS_PER_SESSION, NUMBERS_PER_SESSION)
        # The last time at which each run was seen, by its start time and server.
        self._seen_at: dict[tuple[float, Server], float] = {}

    def __enter__(self) -> Load:
        self._watcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._watcher.join()

    def overlaps(self) -> list[tuple[Server, Server]]:
        """Return the (earlier, later) pairs of servers that were running at the same time."""
        runs = sorted(self._seen_at.copy().items(), key=lambda run: run[0][0])
        return [
            (first, second)
            for ((_, first), seen_at), ((started_at, second), _) in itertools.pairwise(runs)
            if seen_at > started_at
        ]

    def _watch(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL_S):
            for host in range(1, self.hosts.count + 1):
                for server in servers_on(self.hosts, host):
                    self._observe(server)
                    session = self._sessions.get(server)
                    if session is None or not session.is_alive():
                        session = threading.Thread(target=self._write, args=[server], daemon=True)
                        self._sessions[server] = session
                        session.start()

    def _observe(self, server: Server) -> None:
        asked_at = time.time()
        with contextlib.suppress(*ENGINE_ERRORS), connect(server.engine) as client:
            state = client.inspect_container(server.container)["State"]
            if state["Running"]:
                started_at = datetime.datetime.fromisoformat(state["StartedAt"]).timestamp()
                self._seen_at[started_at, server] = asked_at

    def _write(self, server: Server) -> None:
        database = self.database
        script = (
            f"{database.extra_load} >/dev/null 2>&1 & n={next(self._first_numbers)};"
            f'while echo "{database.transaction}"; do n=$((n + 1)); sleep 0.05; done'
            f" | {database.client}; kill $!"
        )
        with contextlib.suppress(*ENGINE_ERRORS), connect(server.engine) as client:
            process = client.exec_create(server.container, ["sh", "-c", script], stderr=False)
            rest = b""
            output = client.exec_start(process["Id"], stream=True)
            # The library leaves the response's socket open when the stream ends.
            with contextlib.closing(output._response):  # type: ignore[attr-defined]
                for chunk in output:
                    *lines, rest = (rest + chunk).split(b"\n")
                    self.acknowledged.extend(int(line) for line in lines if line.isdigit())
