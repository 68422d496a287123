"""Write to every PostgreSQL server on every host, and judge failovers by the commits.

The clients reach a server through its own socket, so they work on both sides of a partition and
without an agent. All times are in seconds on this machine's true clock.
"""

import contextlib
import itertools
import subprocess
import threading
import time
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, field

from tests.faults.data.databases import ENGINE_ERRORS, connect
from tests.faults.engines import HostsWithEngines
from tests.faults.networked import TASK_LABEL

ACCOUNTS = 20_000
POLL_INTERVAL_S = 0.4
COMMIT_PAUSE_S = 0.1
COMMITS_PER_CHECKPOINT = 70  # checkpoints make the data files change as well as the WAL
SCRIPT_TIMEOUT_S = 120
PSQL = "psql -U bank -qAt -v ON_ERROR_STOP=1"
# Without the unused databases, a round has only a quarter of the files to compare.
CREATE = f"""{PSQL} <<END
UPDATE pg_database SET datistemplate = false;
DROP DATABASE template0; DROP DATABASE template1; DROP DATABASE postgres;
CREATE EXTENSION amcheck;
CREATE TABLE accounts AS SELECT id, 0::bigint AS balance FROM generate_series(0, {ACCOUNTS}) id;
ALTER TABLE accounts ADD PRIMARY KEY (id);
CREATE INDEX ON accounts (balance);
CREATE TABLE ledger (n bigint PRIMARY KEY);
END"""
READ_LEDGER = f"{PSQL} -c 'SELECT n FROM ledger'"
CHECK = f"""pg_amcheck -U bank --heapallindexed bank && {PSQL} -c "
SELECT 'ok' FROM accounts HAVING sum(balance) = 0
AND sum(balance) FILTER (WHERE id % 2 = 1) = (SELECT sum(n) FROM ledger)"
"""


@dataclass(frozen=True)
class Server:
    """One run of a database's container. `volume` is the name of its Docker volume."""

    job: str
    host: int
    volume: str
    pid: int

    def command(self, script: str) -> list[str]:
        """Return a command line that runs a script with the container's files.

        Unlike `docker exec`, it also works while the container is frozen.
        """
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--"]
        return [
            *enter,
            "/usr/bin/env",
            "-i",
            "PATH=/usr/local/bin:/usr/bin:/bin",
            "sh",
            "-c",
            script,
        ]

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(script),
            capture_output=True,
            text=True,
            timeout=SCRIPT_TIMEOUT_S,
            check=False,
        )


@dataclass(frozen=True)
class Commit:
    """An acknowledged transaction, which became durable between `sent_at` and `acked_at`."""

    number: int
    server: Server
    sent_at: float
    acked_at: float


@dataclass(frozen=True)
class Report:
    """Cube's statement about a failover away from `host`.

    All writes before `good_until` are kept, and none was possible after `stopped_by`.
    """

    host: int
    good_until: float
    stopped_by: float


def check_one_writer(commits: Iterable[Commit]) -> None:
    """Assert that no server of a database committed after its successor had."""
    spans: dict[Server, tuple[float, float]] = {}
    for commit in sorted(commits, key=lambda commit: commit.acked_at):
        first_at, _ = spans.get(commit.server, (commit.acked_at, 0))
        spans[commit.server] = first_at, commit.sent_at
    for (old, (_, last_at)), (new, (first_at, _)) in itertools.pairwise(spans.items()):
        assert last_at < first_at, f"two writers for {last_at - first_at:.1f} s: {old} and {new}"


def check_loss(
    commits: Sequence[Commit], present: Set[int], report: Report | None, bound_s: float
) -> list[Commit]:
    """Return the commits that are not `present`, and assert that `report` accounts for them."""
    lost = [commit for commit in commits if commit.number not in present]
    for commit in lost:
        assert report is not None, f"silent loss of {len(lost)} commits, such as {commit}"
        assert commit.server.host == report.host, f"silent loss of {commit} despite {report}"
        assert commit.acked_at >= report.good_until, f"{commit} is lost despite {report}"
        assert commit.sent_at <= report.stopped_by, f"{commit} was made despite {report}"
        assert commit.sent_at <= report.good_until + bound_s, (
            f"loss beyond the bound of {bound_s:g} s: {commit} after {report}"
        )
    return lost


@dataclass
class Clients:
    """A context manager that keeps writing to every server of `jobs`, and records the commits."""

    hosts: HostsWithEngines
    jobs: Sequence[str]
    _commits: list[Commit] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._stopping = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._sessions: dict[str, threading.Thread] = {}  # by container
        self._numbers = itertools.count(1)

    def __enter__(self) -> Clients:
        self._watcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._watcher.join()

    def commits(self, job: str) -> list[Commit]:
        return [commit for commit in self._commits.copy() if commit.server.job == job]

    def servers(self, skip: Set[str] = frozenset()) -> dict[str, Server]:
        """Return the servers that are running, by container id, except for those in `skip`."""
        found = {}
        for host in range(1, self.hosts.count + 1):
            with contextlib.suppress(*ENGINE_ERRORS), connect(self.hosts.engine(host)) as client:
                for container in client.containers(filters={"label": TASK_LABEL}):
                    job = container["Labels"][TASK_LABEL].partition(".")[0]
                    if job in self.jobs and container["Id"] not in skip:
                        pid = client.inspect_container(container["Id"])["State"]["Pid"]
                        [volume] = [one["Name"] for one in container["Mounts"] if "Name" in one]
                        found[container["Id"]] = Server(job, host, volume, pid)
        return {container: server for container, server in found.items() if server.pid}

    def _watch(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL_S):
            self._sessions = {key: one for key, one in self._sessions.items() if one.is_alive()}
            for container, server in self.servers(self._sessions.keys()).items():
                session = threading.Thread(target=self._write, args=[server], daemon=True)
                self._sessions[container] = session
                session.start()

    def _write(self, server: Server) -> None:
        with (
            contextlib.suppress(BrokenPipeError),
            subprocess.Popen(
                server.command(f"exec {PSQL}"),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                bufsize=0,
            ) as psql,
        ):
            assert psql.stdin is not None and psql.stdout is not None
            while not self._stopping.wait(COMMIT_PAUSE_S):
                number, sent_at = next(self._numbers), time.time()
                psql.stdin.write(_transfer(number).encode())
                if psql.stdout.readline().strip() != b"done":
                    return
                self._commits.append(Commit(number, server, sent_at, time.time()))


def _transfer(number: int) -> str:
    """Return a transaction that moves `number` from an even account to an odd one."""
    payer, payee = (2 * (number * prime % (ACCOUNTS // 2)) for prime in (7919, 4801))
    return (
        ("" if number % COMMITS_PER_CHECKPOINT else "CHECKPOINT;")
        + f"BEGIN; UPDATE accounts SET balance = balance - {number} WHERE id = {payer};"
        f"UPDATE accounts SET balance = balance + {number} WHERE id = {payee + 1};"
        f"INSERT INTO ledger VALUES ({number}); COMMIT;\n\\echo done\n"
    )
