"""Measure what `max_loss` costs MediaWiki. See `scripts/bench volumes --help`."""

import concurrent.futures
import datetime
import hashlib
import itertools
import os
import statistics
import time
from pathlib import Path
from typing import Any

from benches._standbys import tools_cpu_s

from tests.application.products.clients import MediaWiki, load_images
from tests.e2e.harness import wait_for
from tests.faults.data.databases import connect
from tests.faults.networked import Networked

MB = 1_000_000
HOSTS = (1, 2, 3)
TIMEOUT_S = 600
SAMPLE_INTERVAL_S = 1.0
WARM_UP_S = 5
READS_PER_EDIT = 8
FILE_BYTES = 1_000
ROWS_PER_MB = 300  # five rows fill a page of 16 KiB
WWW_DATA = 33
UPLOADS = "wiki_uploads"
THROUGHPUT_RATIO_MIN = 0.9
REQUEST_S_MAX = 1.0


class WikiBench:
    """MediaWiki with both services on one host, so that only the rounds differ between phases."""

    def __init__(self, cluster: Networked) -> None:
        self.cluster = cluster
        self.wiki = MediaWiki(cluster, cluster.directory)
        self._keys = (f"B{number}" for number in itertools.count())
        load_images(cluster, self.wiki.images)
        others = [f"n{host}" for host in HOSTS if host != self.wiki.team.request_host]
        for node in others:
            cluster.cube("node", "cordon", node)
        self.wiki.deploy()
        for node in others:
            cluster.cube("node", "uncordon", node)
        self.wiki.set_up()

    def fill(self, size_mb: int, files: int) -> None:
        """Add uploads, and grow the table that every edit writes to."""
        self.wiki.shell(
            "sql",
            'mariadb wiki -e "insert into text (old_text, old_flags) select'
            " concat(random_bytes(1000), random_bytes(1000), random_bytes(1000)), 'utf-8'"
            f' from seq_1_to_{size_mb * ROWS_PER_MB}; flush tables text for export"',
        )
        with connect(self.cluster.network.engine(self.wiki.team.request_host)) as client:
            root = Path(client.inspect_volume(UPLOADS)["Mountpoint"])
        for number in range(files):
            digest = hashlib.md5(b"%d" % number).hexdigest()
            directory = root / digest[0] / digest[:2]
            directory.mkdir(parents=True, exist_ok=True)
            (directory / f"{number}.png").write_bytes(os.urandom(FILE_BYTES))
        for directory in (*root.glob("?"), *root.glob("?/??")):
            os.chown(directory, WWW_DATA, WWW_DATA)
        os.sync()

    def load(self, seconds: float) -> list[float]:
        """Edit a page, upload a file and read the page, repeatedly. Return each request's time."""
        times_s = [time.monotonic()]
        while times_s[-1] < times_s[0] + seconds:
            key = next(self._keys)
            times_s.extend(time.monotonic() for _ in self.wiki.write(key))
            for _ in range(READS_PER_EDIT):
                self.wiki.request("GET", f"/index.php?title={key}").raise_for_status()
                times_s.append(time.monotonic())
        return [end - start for start, end in itertools.pairwise(times_s)]

    def standby(self) -> dict[str, Any]:
        agent = self.cluster.agents[0]
        found = wait_for("n1 answers", lambda: agent.try_get("/v1/volumes") or {}, TIMEOUT_S)
        volumes = found["items"]
        return next(volume.get("standby") for volume in volumes if volume["name"] == UPLOADS) or {}

    def wait_for_round(self) -> None:
        last = self.standby().get("good_until")
        wait_for("a round ends", lambda: self.standby().get("good_until") != last, TIMEOUT_S)

    def has_copies(self) -> bool:
        for host in HOSTS:
            with connect(self.cluster.network.engine(host)) as client:
                names = [volume["Name"] for volume in client.volumes()["Volumes"] or ()]
            if any(name.startswith((f"{UPLOADS}.cube-", "cube-staging-")) for name in names):
                return True
        return False

    def load_with_rounds(self, seconds: float) -> dict[str, Any]:
        first = self.standby()
        cpu_s = tools_cpu_s(self.cluster, HOSTS)
        freezes_s: dict[str, float] = {}
        ages_s = []
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            load = pool.submit(self.load, seconds)
            while not concurrent.futures.wait([load], SAMPLE_INTERVAL_S).done:
                standby = self.standby()
                at = standby["good_until"]
                ages_s.append(time.time() - datetime.datetime.fromisoformat(at).timestamp())
                if at != first["good_until"]:
                    freezes_s[at] = standby["pause"]
        return _figures(load.result()) | {
            "data_mb": round(first["size_bytes"] / MB),
            "freezes_s": list(freezes_s.values()),
            "frozen_percent": round(100 * sum(freezes_s.values()) / seconds, 1),
            "greatest_age_s": round(max(ages_s)),
            "copying_cores": round((tools_cpu_s(self.cluster, HOSTS) - cpu_s) / seconds, 3),
            "problem": self.standby()["problem"],
        }

    def warm_up(self) -> None:
        self.wiki.wait_until_up()
        os.sync()
        self.load(WARM_UP_S)


def _figures(requests_s: list[float]) -> dict[str, Any]:
    return {
        "requests_per_s": round(len(requests_s) / sum(requests_s), 1),
        "median_request_s": round(statistics.median(requests_s), 3),
        "slowest_request_s": round(max(requests_s), 3),
    }


def measure(cluster: Networked, size_mb: int, files: int, seconds: int) -> dict[str, Any]:
    """Run the load with `max_loss` for `seconds`, and without it both before and afterwards."""
    bench = WikiBench(cluster)
    bench.fill(size_mb, files)
    bench.warm_up()
    before = bench.load(seconds / 3)
    bench.wiki.deploy("1m", "--yes")
    for _ in range(2):  # the second round is the first to send differences
        bench.wait_for_round()
    bench.warm_up()
    protected = bench.load_with_rounds(seconds)
    bench.wiki.deploy("", "--yes")
    wait_for("the copies are deleted", lambda: not bench.has_copies(), TIMEOUT_S)
    bench.warm_up()
    after = bench.load(seconds / 3)
    ratio = protected["requests_per_s"] / _figures(before + after)["requests_per_s"]
    is_met = {
        "throughput": ratio >= THROUGHPUT_RATIO_MIN,
        "slowest_request": protected["slowest_request_s"] <= REQUEST_S_MAX,
    }
    return {
        "without_max_loss": [_figures(before), _figures(after)],
        "with_max_loss": protected,
        "throughput_ratio": round(ratio, 2),
        "missed_targets": [name for name, is_good in is_met.items() if not is_good],
    }
