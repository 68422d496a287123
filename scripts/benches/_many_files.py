"""Measure what `max_loss` costs a volume of many files. See `scripts/bench volumes --help`."""

import contextlib
import datetime
import itertools
import json
import os
import statistics
import subprocess
import time
from collections import Counter
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.harness import wait_for
from tests.faults.data.databases import connect
from tests.faults.networked import Networked

HOSTS = (1, 2, 3)
TIMEOUT_S = 1_800
SAMPLE_INTERVAL_S = 0.3
TICK_S = 0.1
FILE_BYTES = 100
VOLUME = "photos_uploads"
# Note the time ten times a second, and upload twice a second unless told to be idle.
_SERVICE = """
mkdir -p /uploads/new; cd /dev/shm
while usleep 100000; do
    read -r now _ </proc/uptime; echo $$now >>ticks; i=$$((i + 1))
    [ -e idle ] || [ $$((i % 5)) != 0 ] || echo x >/uploads/new/$$now
done
"""


class Photos:
    """A service with one volume of uploads."""

    def __init__(self, cluster: Networked) -> None:
        self.cluster = cluster
        self.deploy({})
        self.host = int(self.volume()["node_name"].removeprefix("n"))
        with connect(cluster.network.engine(self.host)) as client:
            self.root = Path(client.inspect_volume(VOLUME)["Mountpoint"])
            [task] = client.containers(filters={"volume": VOLUME})
            self.shared = Path(
                f"/proc/{client.inspect_container(task['Id'])['State']['Pid']}/root/dev/shm"
            )

    def deploy(self, line: dict[str, str]) -> None:
        web = {
            "image": "busybox",
            "command": ["sh", "-c", _SERVICE],
            "volumes": ["uploads:/uploads"],
        }
        project = {
            "name": "photos",
            "x-cube": line,
            "services": {"web": web},
            "volumes": {"uploads": None},
        }
        file = self.cluster.directory / "compose.yaml"
        file.write_text(json.dumps(project))
        self.cluster.cube("run", "--yes", str(file), timeout_s=TIMEOUT_S)

    def fill(self, files: int) -> None:
        for number in range(files):
            directory = self.root / f"{number // 10_000}/{number // 100 % 100}"
            if number % 100 == 0:
                directory.mkdir(parents=True)
            (directory / f"photo-{number:09}.jpg").write_bytes(b"x" * FILE_BYTES)
        os.sync()

    def volume(self) -> dict[str, Any]:
        agent = self.cluster.agents[0]
        return dict(
            wait_for("n1 answers", lambda: agent.try_get("/v1/volumes") or {}, TIMEOUT_S)["items"][
                0
            ]
        )

    def good_until_s(self) -> float:
        text = (self.volume().get("standby") or {}).get("good_until")
        return datetime.datetime.fromisoformat(text).timestamp() if text else 0.0

    def wait_for_round(self) -> float:
        """Return how long it takes until the standby has everything written so far."""
        since_s = time.time()
        while self.good_until_s() <= since_s:
            assert time.time() < since_s + TIMEOUT_S, self.volume()
            time.sleep(1)
        return round(time.time() - since_s, 1)

    def ages_s(self, seconds: float) -> list[float]:
        ages_s = []
        for _ in range(round(seconds / SAMPLE_INTERVAL_S)):
            good_until_s = self.good_until_s()
            ages_s.append(time.time() - good_until_s)
            time.sleep(SAMPLE_INTERVAL_S)
        return ages_s

    def processes(self) -> list[psutil.Process]:
        """Return the agents, the engines, and the helper containers with their shims."""
        found = [psutil.Process(agent.pid) for agent in self.cluster.agents]
        for host in HOSTS:
            home = os.path.dirname(self.cluster.network.engine(host).removeprefix("unix://"))
            found += [
                process
                for process in psutil.process_iter(["cmdline"])
                if home in " ".join(process.info["cmdline"] or ())
            ]
        return list(
            {*found, *(child for process in found for child in process.children(recursive=True))}
        )

    def cpu_percent(self, seconds: float) -> float:
        """Return the CPU time of all three hosts, as a percentage of one core."""
        before = {}
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                before[process] = sum(process.cpu_times()[:4])
        time.sleep(seconds)
        used_s = sum(
            sum(process.cpu_times()[:4]) - start
            for process, start in before.items()
            if process.is_running()
        )
        return 100 * used_s / seconds

    def memory_mib(self) -> Counter[str]:
        """Return the private memory of the processes, under the keys "cube" and "docker"."""
        found = Counter[str]()
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                owner = "docker" if process.name().startswith(("docker", "containerd")) else "cube"
                memory = process.memory_info()
                found[owner] += (memory.rss - memory.shared) >> 20
        return found

    def disk_ratio(self) -> float:
        """Return the disk usage of the host that stores most, relative to that of the data."""

        def used_bytes(path: Path) -> int:
            return int(
                subprocess.run(
                    ["du", "-sB1", path], capture_output=True, check=False
                ).stdout.split()[0]
            )

        stores = (self.cluster.network.engine_data(host) / "volumes" for host in HOSTS)
        return max(map(used_bytes, stores)) / used_bytes(self.root)

    def longest_pause_s(self) -> float:
        ticks_s = map(float, (self.shared / "ticks").read_text().split())
        return max(later - earlier for earlier, later in itertools.pairwise(ticks_s)) - TICK_S


def measure(cluster: Networked, files: int, seconds: int) -> dict[str, float]:
    """Add the line to a service with this many files, and finally restart its agent."""
    photos = Photos(cluster)
    photos.fill(files)
    unprotected_percent = photos.cpu_percent(seconds / 3)
    unprotected_mib = photos.memory_mib()
    (photos.shared / "ticks").write_text("")
    began_s = time.monotonic()
    photos.deploy({"max_loss": "1m"})
    photos.wait_for_round()
    result = {"first_copy_s": time.monotonic() - began_s}
    photos.wait_for_round()
    result["age_p99_s"] = statistics.quantiles(photos.ages_s(seconds), n=100)[-1]
    result["extra_cpu_percent"] = photos.cpu_percent(seconds / 3) - unprotected_percent
    (photos.shared / "idle").touch()
    photos.wait_for_round()
    result["extra_idle_cpu_percent"] = photos.cpu_percent(seconds / 3) - unprotected_percent
    for owner, used_mib in photos.memory_mib().items():
        result[f"extra_{owner}_memory_mib"] = used_mib - unprotected_mib[owner]
    result["disk_ratio"] = photos.disk_ratio()
    (photos.shared / "idle").unlink()
    agent = cluster.agents[photos.host - 1]
    agent.kill()
    cluster.wait_ready(cluster.start(agent))
    result["round_after_restart_s"] = photos.wait_for_round()
    result["longest_pause_s"] = photos.longest_pause_s()
    return {name: round(value, 2) for name, value in result.items()}
