"""Measure what `max_loss` costs a large, busy file. See `scripts/bench volumes --help`."""

import datetime
import itertools
import json
import time
from collections.abc import Callable
from typing import Any

import psutil

from tests.application.base_images import REDIS
from tests.application.products.clients import load_images
from tests.application.products.images import MARIADB
from tests.e2e.harness import wait_for
from tests.faults.data.databases import connect
from tests.faults.networked import Networked

MB = 1_000_000
HOSTS = (1, 2, 3)
TIMEOUT_S = 1_200
SAMPLE_INTERVAL_S = 2.0
_LOG = "exec >>/data/log; while usleep 100000; do echo GET /index.html 200; done"
_SQL = "mariadb -N -e"
_COMMITS = """delimiter //
for i in 1 .. 1000000 do
    set @id = 1 + floor(rand() * {rows}); update t set n = n + 1 where id = @id;
    insert into ticks values (unix_timestamp(sysdate(6))); do sleep(0.045);
end for//"""
_LONGEST_WAIT = "select max(gap) from (select at - lag(at) over (order by at) gap from ticks) gaps"


class Project:
    """A service with one volume, which is filled before it gets the line."""

    def __init__(self, cluster: Networked, path: str, **service: object) -> None:
        self._cluster = cluster
        self._service = {"volumes": [f"data:{path}"], **service}
        self.deploy({})

    def deploy(self, line: dict[str, str]) -> None:
        services = {"main": self._service}
        project = {"name": "large", "x-cube": line, "services": services, "volumes": {"data": None}}
        file = self._cluster.directory / "compose.yaml"
        file.write_text(json.dumps(project))
        self._cluster.cube("run", "--yes", str(file), timeout_s=TIMEOUT_S)

    def shell(self, script: str) -> str:
        return self._cluster.cube(
            "exec", "large/main", "--", "sh", "-ec", script, timeout_s=TIMEOUT_S
        )

    def start(self, script: str) -> None:
        self.shell(f"({script}) </dev/null >/dev/null 2>&1 &")

    def _get(self, path: str) -> Any:
        agent = self._cluster.agents[0]
        return wait_for("n1 answers", lambda: agent.try_get(path, TIMEOUT_S) or {}, TIMEOUT_S)

    def _standby(self) -> dict[str, Any]:
        return self._get("/v1/volumes")["items"][0].get("standby") or {}

    def _age_s(self) -> float:
        text = self._standby().get("good_until") or "2000-01-01T00:00:00Z"
        return time.time() - datetime.datetime.fromisoformat(text).timestamp()

    def _verdict(self) -> str:
        return str(self._get("/v1/forecast")["projects"][0]["verdict"])

    def _processes(self, *, are_helpers: bool) -> list[psutil.Process]:
        """Return the copier's two programs, or else the task's processes."""
        found = []
        for host in HOSTS:
            with connect(self._cluster.network.engine(host)) as client:
                for container in client.containers():
                    if ("cube.tool" in container["Labels"]) == are_helpers:
                        pid = client.inspect_container(container["Id"])["State"]["Pid"]
                        found.append(psutil.Process(pid))
        return found

    def measure(self, seconds: int, on_start: Callable[[], object] = str) -> dict[str, Any]:
        """Add the line, let two rounds pass, and return the figures for each minute after that."""
        self.deploy({"max_loss": "1m"})
        for _ in range(2):
            since_s = time.time()
            while time.time() - self._age_s() < since_s:
                assert time.time() < since_s + TIMEOUT_S, self._standby()
                time.sleep(SAMPLE_INTERVAL_S)
        on_start()
        processes = {"copier": self._processes(are_helpers=True)}
        processes["task"] = self._processes(are_helpers=False)
        before = {name: _io_bytes(found) for name, found in processes.items()}
        began_s = time.monotonic()
        samples = []
        while time.monotonic() < began_s + seconds:
            samples.append((self._age_s(), self._standby()["pause"], self._verdict()))
            time.sleep(SAMPLE_INTERVAL_S)
        minutes = (time.monotonic() - began_s) / 60
        ages_s, pauses_s, verdicts = zip(*samples, strict=True)
        result = {"oldest_copy_s": round(max(ages_s), 1), "longest_freeze_s": max(pauses_s)}
        for name, found in processes.items():
            for verb, now, old in zip(
                ("read", "wrote"), _io_bytes(found), before[name], strict=True
            ):
                result[f"{name}_{verb}_mb"] = round((now - old) / MB / minutes, 1)
        is_protected = [" is protected" in verdict for verdict in verdicts]
        result["changes_of_verdict"] = sum(a != b for a, b in itertools.pairwise(is_protected))
        return result | {"verdict": verdicts[-1]}


def _io_bytes(processes: list[psutil.Process]) -> tuple[int, int]:
    """Return what the processes have read from anywhere, and what they have written to the disk."""
    counters = [process.io_counters() for process in processes]
    return sum(one.read_chars for one in counters), sum(one.write_bytes for one in counters)


def log(cluster: Networked, size_mb: int, seconds: int) -> dict[str, Any]:
    """Append ten lines a second to a log."""
    project = Project(cluster, "/data", image="busybox", command=["sleep", "1d"], init=True)
    project.shell(f"yes GET /index.html 200 | head -c {size_mb * MB} >/data/log")
    project.start(_LOG)
    return project.measure(seconds)


def redis(cluster: Networked, size_mb: int, seconds: int, options: str = "") -> dict[str, Any]:
    """Make about a hundred writes a second to a Redis server."""
    load_images(cluster, [REDIS])
    command = f"redis-server --enable-debug-command yes --rdbcompression no {options}"
    project = Project(cluster, "/data", image=REDIS, command=command)
    project.shell(f"redis-cli debug populate {size_mb * 1000} key 1000; redis-cli bgrewriteaof")
    project.start("redis-cli -r -1 -i 0.01 rpush jobs job")
    return project.measure(seconds)


def redis_with_log(cluster: Networked, size_mb: int, seconds: int) -> dict[str, Any]:
    return redis(cluster, size_mb, seconds, "--appendonly yes")


def mariadb(cluster: Networked, size_mb: int, seconds: int) -> dict[str, Any]:
    """Make twenty commits a second in random rows of a large table."""
    load_images(cluster, [MARIADB])
    variables = {"MYSQL_DATABASE": "shop", "MYSQL_USER": "shop", "MYSQL_PASSWORD": "secret"}
    project = Project(cluster, "/var/lib/mysql", image=MARIADB, environment=variables)
    rows = size_mb * 950

    def sql(statements: str) -> str:
        return f"{_SQL} '{statements}' shop"

    project.shell(f"until {sql('select 1')}; do sleep 1; done")
    table = "create table t (id int primary key, n int, pad varchar(1000))"
    fill = f"insert into t select seq, 0, repeat(sha2(seq, 512), 7) from seq_1_to_{rows}"
    project.shell(sql(f"create table ticks (at double); {table}; {fill}"))
    project.start(sql(_COMMITS.format(rows=rows)))
    result = project.measure(seconds, lambda: project.shell(sql("delete from ticks")))
    return result | {"longest_wait_s": round(float(project.shell(sql(_LONGEST_WAIT))), 2)}


# Each workload, with its default size in MB.
WORKLOADS = {
    "log": (log, 500),
    "redis": (redis, 200),
    "redis-aof": (redis_with_log, 200),
    "mariadb": (mariadb, 1_400),
}
