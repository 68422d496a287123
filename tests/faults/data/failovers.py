"""A cluster whose PostgreSQL databases fail over automatically, and the checks after each fault."""

import contextlib
import datetime
import json
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from tests.application.base_images import POSTGRES, import_image
from tests.e2e.harness import ROOT, Json, wait_for
from tests.faults import clocks
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.data.ledger import (
    CHECK,
    CREATE,
    READ_LEDGER,
    Clients,
    Commit,
    Report,
    Server,
    check_loss,
    check_one_writer,
)
from tests.faults.engines import HostsWithEngines
from tests.faults.networked import INTERFACE, Networked
from tests.raft.disks import Disk, directory_for_disks

MAX_LOSS_S = 60
FAILOVER_AFTER_S = 30
STOP_TIMEOUT_S = 1
MARGIN_S = 3  # the margin in the bound that `cube plan` prints
# The lease of each database. The second one ends long after FAILOVER_AFTER_S, so that only the
# wait for the lease prevents a second writer.
LOST_AFTER_S = {"quick": 7, "slow": 38}
VOLUMES_DISK_MB = 700
TIMEOUT_S = 180
STANDBYS_TIMEOUT_S = 900  # a long freeze delays the next round by minutes
REQUEST_TIMEOUT_S = 3
COMMITS_PER_FAULT_MIN = 5
DATA = "/var/lib/postgresql/data"
_ENVIRONMENT = {
    "CUBE_DRIVERS_DOCKER_ENABLED": "on",
    "CUBE_NETWORK_INTERFACE": INTERFACE,
    "CUBE_GC_DISK_FREE_MIN": "8MiB",  # the disks are small
    # Fences are hardest when the old tasks still run at the moment that their node is given up.
    "CUBE_CLUSTER_AGENT_GRACE": "0s",
}
_SETTINGS = ("min_wal_size=32MB", "max_wal_size=32MB", "shared_buffers=8MB", "autovacuum=off")
_UNSTREAMED = ("wal_level=minimal", "max_wal_senders=0")  # so that it is copied in rounds
_PRINT_LEDGER = f"""rm -f {DATA}/postmaster.pid
echo "COPY ledger TO '/tmp/ledger'" | gosu postgres postgres --single bank >&2 && cat /tmp/ledger"""


def volume_of(job: str) -> str:
    return f"{job}_data"


def seconds(timestamp: str) -> float:
    return datetime.datetime.fromisoformat(timestamp).timestamp()


@dataclass
class Banks:
    """A cluster that runs the databases in LOST_AFTER_S under load.

    `disks` holds each host's file system for Docker volumes.
    """

    cluster: Networked
    disks: dict[int, Disk]
    clients: Clients
    _given_up: set[int] = field(default_factory=set)  # lost commits that were accounted for

    def get(self, path: str, *, avoid: Agent | None = None) -> Json | None:
        """Return the response of the first running agent that gives one."""
        agents = (agent for agent in self.cluster.running() if agent is not avoid)
        return next(filter(None, (one.try_get(path, REQUEST_TIMEOUT_S) for one in agents)), None)

    def volume(self, job: str, *, avoid: Agent | None = None) -> Json:
        listed = wait_for("an agent responds", lambda: self.get("/v1/volumes", avoid=avoid))
        assert listed is not None
        [found] = [item for item in listed["items"] if item["name"] == volume_of(job)]
        return dict(found)

    def agent(self, name: str) -> Agent:
        return next(agent for agent in self.cluster.agents if agent.name == name)

    def settle(self) -> Counter[str]:
        """Check every database, and wait until all would fail over automatically again.

        Return the numbers of failovers and of lost commits. On a busy machine, a healthy host may
        be silent long enough for another failover, which is then checked too.
        """

        def has_failed_over() -> bool:
            return any(self.volume(job)["failover"] for job in LOST_AFTER_S)

        def is_protected(job: str) -> bool:
            standby = self.volume(job)["standby"]
            # A copy from before the first commit may lack the tables.
            oldest_at = max(self.clients.commits(job)[0].acked_at, time.time() - MAX_LOSS_S / 2)
            return bool(
                standby
                and standby["status"] == "ok"
                and standby["automatic"]
                and seconds(standby["good_until"]) > oldest_at
            )

        counts: Counter[str] = Counter()
        while True:
            counts.update(self._check())
            wait_for(
                "the standbys are good",
                lambda: has_failed_over() or all(map(is_protected, LOST_AFTER_S)),
                STANDBYS_TIMEOUT_S,
            )
            if not has_failed_over():
                return counts

    def wait_for_commits(self, job: str, *, avoid: Agent | None = None) -> Server:
        """Wait for new commits on a host other than `avoid`, and return their server."""
        since = time.time()

        def new_commits() -> list[Commit]:
            host = avoid.number if avoid else None
            found = [
                commit
                for commit in self.clients.commits(job)
                if commit.sent_at > since and commit.server.host != host
            ]
            return found[COMMITS_PER_FAULT_MIN - 1 :]

        return wait_for(f"{job} takes writes", new_commits, TIMEOUT_S)[-1].server

    def _check(self) -> Counter[str]:
        """Check every database, and acknowledge its failover."""
        cluster = self.cluster
        wait_for("the nodes are ready", lambda: cluster.all_ready(len(cluster.agents)), TIMEOUT_S)
        wait_for("no failover is under way", lambda: not self.active_failovers(), TIMEOUT_S)
        counts: Counter[str] = Counter()
        for job in LOST_AFTER_S:
            counts.update(self._check_database(job))
        cluster.check_alive()
        cluster.check_logs()
        return counts

    def active_failovers(self, *, avoid: Agent | None = None) -> list[Json]:
        found = self.get("/v1/volume-operations", avoid=avoid) or {"items": []}
        return [item for item in found["items"] if item["step"] in ("copying", "holding")]

    def _check_database(self, job: str) -> Counter[str]:
        found = wait_for(f"{job} is checked", lambda: self._read(job), TIMEOUT_S)
        assert found is not None
        commits, present = found
        failover = self.volume(job)["failover"]
        report = failover and Report(
            self.agent(failover["source"]).number,
            seconds(failover["good_until"]),
            seconds(failover["stopped_by"]),
        )
        commits = [commit for commit in commits if commit.number not in self._given_up]
        bound_s = MAX_LOSS_S + LOST_AFTER_S[job] + STOP_TIMEOUT_S + MARGIN_S
        lost = check_loss(commits, present, report, bound_s)
        if not failover:
            return Counter()
        self._check_set_aside(job, self.agent(failover["source"]), commits)
        self._given_up.update(commit.number for commit in lost)
        self.cluster.leader().call("POST", f"/v1/volumes/{volume_of(job)}/ack")
        return Counter({"failovers": 1, "commits given up": len(lost)})

    def _read(self, job: str) -> tuple[list[Commit], set[int]] | None:
        """Check the running copy, and return the commits so far and the numbers in its ledger.

        Return None if the server stopped meanwhile, as it does when its lease runs out.
        """
        server = self.wait_for_commits(job)
        commits = self.clients.commits(job)
        check_one_writer(commits)
        ledger, checked = server.run(READ_LEDGER), server.run(CHECK)
        if (ledger.returncode or checked.stdout != "ok\n") and self.wait_for_commits(job) != server:
            return None
        assert ledger.returncode == 0, f"cannot read the ledger of {server}: {ledger.stderr}"
        assert checked.stdout == "ok\n", f"{server} is inconsistent: {checked}"
        return commits, set(map(int, ledger.stdout.split()))

    def _check_set_aside(self, job: str, old_home: Agent, commits: list[Commit]) -> None:
        """Assert that the old home's data has all of its commits, and then remove that data."""
        [aside] = [
            item
            for item in self.cluster.leader().get("/v1/volumes/set-aside")["items"]
            if (item["volume"], item["node_name"]) == (volume_of(job), old_home.name)
        ]
        with connect(self.cluster.network.engine(old_home.number)) as client:
            wait_for(
                "the old task's container has stopped",
                lambda: not client.containers(filters={"volume": aside["name"]}),
                TIMEOUT_S,
            )
            options = client.create_host_config(binds=[f"{aside['name']}:{DATA}"])
            reader = client.create_container(
                POSTGRES, ["sh", "-c", _PRINT_LEDGER], host_config=options, network_disabled=True
            )
            client.start(reader)
            assert client.wait(reader)["StatusCode"] == 0, client.logs(reader)[-1000:]
            present = set(map(int, client.logs(reader, stderr=False).split()))
            client.remove_container(reader)
        made_there = {one.number for one in commits if one.server.host == old_home.number}
        assert made_there <= present, f"{aside['name']} lacks {len(made_there - present)} commits"

        def is_removed() -> bool:
            path = f"/v1/nodes/{old_home.name}/volumes/{aside['reference']}"
            with contextlib.closing(old_home.connection(TIMEOUT_S)) as connection:
                return connection.ask("DELETE", path)[0] == 200

        wait_for(f"{aside['reference']} is removed", is_removed)


def _compose_file(job: str) -> str:
    service = {
        "image": POSTGRES,
        "command": ["postgres", *(f"--{setting}" for setting in (*_SETTINGS, *_UNSTREAMED))],
        "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "bank"},
        "restart": "unless-stopped",
        "stop_grace_period": f"{STOP_TIMEOUT_S}s",
        "volumes": [f"data:{DATA}"],
        "x-cube": {"on_partition": "stop", "lost_after": f"{LOST_AFTER_S[job]}s"},
    }
    volumes = {"data": {"x-cube": {"max_loss": f"{MAX_LOSS_S}s"}}}
    return json.dumps({"name": job, "services": {"db": service}, "volumes": volumes})


def _create_database(cluster: Networked, clients: Clients, job: str) -> None:
    file = cluster.directory / f"{job}.yaml"
    file.write_text(_compose_file(job))
    cluster.cube("run", "--detach", str(file))

    def listening() -> list[Server]:
        # The server that the entrypoint runs first has no TCP port.
        is_final = f'case "$(cat {DATA}/postmaster.pid)" in *[*]*) pg_isready;; *) false;; esac'
        servers = [one for one in clients.servers().values() if one.job == job]
        return [one for one in servers if one.run(is_final).returncode == 0]

    [server] = wait_for(f"{job} listens", listening, TIMEOUT_S)
    # The entrypoint does not flush the configuration files, so a power cut would damage them.
    created = server.run(f"set -e; {CREATE}\nsync -f {DATA}")
    assert created.returncode == 0, created.stderr


@contextlib.contextmanager
def banks(count: int, logs: Path, program: Path = ROOT) -> Iterator[Banks]:
    """Yield `count` new hosts whose agents run the `cube` package in the directory `program`.

    After a failure, the agents' logs are copied to the directory `logs`.
    """
    with directory_for_disks() as directory, contextlib.ExitStack() as stack:
        clocks.build(directory)
        hosts = HostsWithEngines(count)
        cluster = Networked(directory, hosts, _ENVIRONMENT, disks=True, clocks=directory)
        cluster.program = program
        stack.callback(cluster.close)
        numbers = range(1, count + 1)
        disks = {host: hosts.add_volumes_disk(host, VOLUMES_DISK_MB) for host in numbers}
        import_image(hosts.engine(1), POSTGRES)  # may fill the cache, so it goes first
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: import_image(hosts.engine(host), POSTGRES), numbers[1:]))
        try:
            cluster.form(count)
            clients = Clients(hosts, list(LOST_AFTER_S))
            for job in LOST_AFTER_S:
                _create_database(cluster, clients, job)
            with clients:
                yield Banks(cluster, disks, clients)
        except Exception:
            logs.mkdir(parents=True, exist_ok=True)
            for agent in cluster.agents:
                shutil.copy(agent.log, logs)
                views = [agent.try_get(f"/v1/{view}") for view in ("volumes", "volume-operations")]
                (logs / f"{agent.name}.json").write_text(json.dumps(views, indent=1))
            raise
