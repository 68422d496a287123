"""Measure what a standby costs PostgreSQL under pgbench. See `scripts/bench volumes --help`."""

import concurrent.futures
import datetime
import json
import statistics
import sys
import time
from collections.abc import Iterable
from typing import Any

from cube.volumes.adapters.toolbox import LABEL_TOOL
from tests.application.base_images import POSTGRES, import_image
from tests.e2e.harness import wait_for
from tests.faults.data.databases import DATABASES, VOLUME, Server, connect, servers_on
from tests.faults.networked import Networked

MB = 1_000_000
HOSTS = (1, 2)  # on two hosts, even PostgreSQL is copied in rounds
TIMEOUT_S = 600
INTERVAL_S = 10
SAMPLE_INTERVAL_S = 0.5
MB_PER_SCALE = 15  # the size of pgbench's tables
BASELINE_S = 15
IDLE_CORES_MAX = 0.05
WITH_STANDBY_S_MIN = 35
WITH_STANDBY_S_PER_MB = 0.2  # long enough for several rounds, which take longer on a large volume
_PGBENCH = "pgbench -h 127.0.0.1 -U bank"
# Print the number of commits and the longest latency in microseconds, for each second and thread.
_LOAD = (
    f"cd /tmp && rm -f load.* && {_PGBENCH} -n --client 2 --time {{}} --log --log-prefix load"
    " --aggregate-interval 1 bank >/dev/null && cut -d ' ' -f 2,6 load.*"
)
# Reused WAL files would otherwise make the volume several times larger than the database.
_COMMAND = ["postgres", "-c", "max_wal_size=256MB"]


def tools_cpu_s(cluster: Networked, hosts: Iterable[int]) -> float:
    """Return the processor time that the running helper containers on `hosts` have used."""
    total_ns = 0
    for host in hosts:
        with connect(cluster.network.engine(host)) as client:
            for tool in client.containers(filters={"label": LABEL_TOOL}):
                stats: Any = client.stats(tool["Id"], stream=False, one_shot=True)
                total_ns += stats["cpu_stats"]["cpu_usage"]["total_usage"]
    return total_ns / 1e9


class StandbyBench:
    """A database whose standby's rounds can be suspended, which keeps its copies for the next phase."""

    def __init__(self, cluster: Networked) -> None:
        self.cluster, database = cluster, DATABASES["postgres"]
        for host in HOSTS:
            import_image(cluster.network.engine(host), POSTGRES)
        compose = json.loads(database.compose_file())
        compose["services"]["db"]["command"] = _COMMAND
        compose["volumes"]["data"] = {"x-cube": {"backup": "off", "pause_max": "5m"}}
        self._compose = compose
        self.set_max_loss("off")
        self.server: Server = wait_for(
            "the database runs",
            lambda: [server for host in HOSTS for server in servers_on(cluster.network, host)],
            TIMEOUT_S,
        )[0]
        self.run("pg_isready -qh 127.0.0.1")

    def run(self, script: str) -> str:
        """Run a script in the database's container, again if that is frozen or not ready."""
        return wait_for(script, lambda: self.server.run(f"{script} && echo"), TIMEOUT_S) or ""

    def set_max_loss(self, max_loss: str) -> None:
        self._compose["volumes"]["data"]["x-cube"]["max_loss"] = max_loss
        file = self.cluster.directory / "compose.yaml"
        file.write_text(json.dumps(self._compose))
        self.cluster.cube("run", "--yes", str(file))

    def standby(self) -> dict[str, Any]:
        volumes = self.cluster.agents[0].get("/v1/volumes")["items"]
        return next(one["standby"] for one in volumes if one["name"] == VOLUME) or {}

    def good_until_s(self, standby: dict[str, Any]) -> float:
        text = standby.get("good_until")
        return datetime.datetime.fromisoformat(text).timestamp() if text else 0.0

    def suspend_after_round(self) -> None:
        """Wait for the end of a round, which is the best moment to prevent the next one."""
        before = self.good_until_s(self.standby())
        wait_for("a round ends", lambda: self.good_until_s(self.standby()) > before, TIMEOUT_S)
        self.set_max_loss("1d")
        wait_for("no round runs", lambda: not self.is_copying(), TIMEOUT_S)

    def is_copying(self) -> bool:
        before_s = tools_cpu_s(self.cluster, HOSTS)
        time.sleep(1)
        return tools_cpu_s(self.cluster, HOSTS) - before_s > IDLE_CORES_MAX

    def load(self, seconds: int) -> dict[str, float]:
        numbers = [int(word) for word in self.run(_LOAD.format(seconds)).split()]
        return {
            "commits_per_s": round(sum(numbers[::2]) / seconds, 1),
            "longest_commit_s": round(max(numbers[1::2]) / 1e6, 3),
        }

    def load_with_rounds(
        self, seconds: int, rounds: dict[float, dict[str, Any]], lags_s: list[float]
    ) -> Any:
        """Run the load, and note each round that ends and the copy's age after the first one."""
        first_s, cpu_s = self.good_until_s(self.standby()), tools_cpu_s(self.cluster, HOSTS)
        self.set_max_loss("1m")
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            load = pool.submit(self.load, seconds)
            while not concurrent.futures.wait([load], SAMPLE_INTERVAL_S).done:
                standby = self.standby()
                if (good_until_s := self.good_until_s(standby)) > first_s:
                    rounds[good_until_s] = standby
                    lags_s.append(time.time() - good_until_s)
        cores = round((tools_cpu_s(self.cluster, HOSTS) - cpu_s) / seconds, 3)
        self.suspend_after_round()
        return load.result() | {"copying_cores": cores}

    def measure(self, size_mb: int, pairs: int) -> dict[str, Any]:
        self.run(f"{_PGBENCH} -iq --scale {max(1, round(size_mb / MB_PER_SCALE))} bank 2>&1")
        self.set_max_loss("1m")
        now_s = time.time()
        wait_for("a copy is filled", lambda: self.good_until_s(self.standby()) > now_s, TIMEOUT_S)
        self.suspend_after_round()
        without, with_, rounds, lags_s = [], [], dict[float, dict[str, Any]](), list[float]()
        seconds = max(WITH_STANDBY_S_MIN, round(size_mb * WITH_STANDBY_S_PER_MB))
        for _ in range(pairs):
            without.append(self.load(BASELINE_S))
            with_.append(self.load_with_rounds(seconds, rounds, lags_s))
            print(f"{size_mb} MB: {without[-1]} without, {with_[-1]} with", file=sys.stderr)
        result = {"without_standby": without, "with_standby": with_, "rounds": len(rounds)}
        return result | _ratios(without, with_) | (_figures(rounds, lags_s) if rounds else {})


def _ratios(without: list[dict[str, float]], with_: list[dict[str, float]]) -> dict[str, Any]:
    def ratios(key: str) -> list[float]:
        return [round(two[key] / one[key], 2) for one, two in zip(without, with_, strict=True)]

    return {
        "commit_rate_ratio": ratios("commits_per_s"),
        "longest_commit_ratio": ratios("longest_commit_s"),
    }


def _figures(rounds: dict[float, dict[str, Any]], lags_s: list[float]) -> dict[str, Any]:
    def spread(values: list[float]) -> dict[str, float]:
        return {"median": round(statistics.median(values), 3), "max": round(max(values), 3)}

    found = list(rounds.values())
    return {
        "volume_mb": round(found[-1]["size_bytes"] / MB),
        "pause_s": spread([one["pause"] for one in found]),
        "lag_s": spread(lags_s),
        "lag_to_interval_ratio": spread([lag_s / INTERVAL_S for lag_s in lags_s]),
        "sent_mb_per_round": spread([one["sent_bytes"] / MB for one in found]),
        "sent_to_volume_ratio": spread([one["sent_bytes"] / one["size_bytes"] for one in found]),
    }
