"""Measure how long moves, backups and standbys interrupt a task, on simulated hosts. Requires root.

The task keeps changing one page of its large file, so the last pass always has to read all of it.
All times come from the engines' events. `added_s` is a move's downtime minus that of `cube restart`.

The standby part runs PostgreSQL under pgbench, alternately without rounds and with `max_loss: 1m`.
Its lag is the age of the good copy, whose time is rounded down to the second. The standby's host
competes with the database for the processors, so the cost in commit rate is an upper bound.

`--only postgres` measures a streaming standby: its commit rate beside that of no standby and of
synchronous replication set up by hand, and the longest gaps between commits in swaps and failovers.

`--only project` measures what `x-cube: {max_loss: 1m}` costs MediaWiki with MariaDB, by default with
50,000 files and 200 MB of pages. One client edits, uploads and reads as fast as it can.

`--only files` adds that line to a service with up to a million files and two uploads a second. Its
CPU time and memory are those of all three hosts' processes, minus what they used without the line.

`--only log`, `redis`, `redis-aof` and `mariadb` add that line to a service with one large, busy file.
They give the bytes that the copier's two ends and the task read and write in a minute.

The hosts share this machine's disk and processors, and their links have no bandwidth limit.
"""

import argparse
import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from benches import _large_files, _many_files, _postgres, _projects, _standbys

from cube.model.storage.repository import CREDENTIALS_SECRET, PASSWORD_SECRET
from tests.e2e.harness import wait_for
from tests.faults.data.databases import JOB, VOLUME, Server, connect, servers_on
from tests.faults.data.postgres import new_bank
from tests.faults.engines import why_no_engines
from tests.faults.networked import TASK_LABEL, Networked, networked
from tests.faults.networks import CLIENTS
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, s3_server

MB = 1_000_000
HOSTS = (1, 2, 3)
REFLINK_HOST = 3
TIMEOUT_S = 600
SAMPLE_INTERVAL_S = 0.2
RESTARTS = 2
PARTS = ("moves", "backups", "standbys", "archives", "postgres", "project", "files")
FILE_COUNTS = (10_000, 100_000, 1_000_000)
FILES_PER_DIRECTORY = 1_000
SMALL_FILE_BYTES = 1_000
WRITER = (
    "trap exit TERM; while :; do"
    " dd if=/dev/urandom of=/data/large bs=8k count=1 conv=notrunc 2>/dev/null;"
    " sleep 0.2 & wait; done"
)
SERVICE = {"image": "busybox", "command": ["sh", "-c", WRITER], "volumes": ["data:/data"]}


class Bench:
    """A cluster that runs one task with one volume."""

    def __init__(self, cluster: Networked) -> None:
        self.cluster = cluster
        file = cluster.directory / "compose.yaml"
        volumes = {"data": {"x-cube": {"backup": "off", "pause_max": "5m"}}}
        file.write_text(json.dumps({"name": JOB, "services": {"db": SERVICE}, "volumes": volumes}))
        cluster.cube("run", str(file))

    def task(self) -> Server:
        hosts = self.cluster.network
        return wait_for(
            "the task runs",
            lambda: [server for host in HOSTS for server in servers_on(hosts, host)],
            TIMEOUT_S,
        )[0]

    def fill(self, size_mb: int, files: int = 0) -> None:
        """Replace the volume's data with one large file and `files` small ones."""
        task = self.task()
        with connect(task.engine) as client:
            data = Path(
                f"/proc/{client.inspect_container(task.container)['State']['Pid']}/root/data"
            )
        rng = random.Random(0)
        with (data / "large").open("wb") as large:
            for _ in range(size_mb):
                large.write(rng.randbytes(MB))
        shutil.rmtree(data / "small", ignore_errors=True)
        for number in range(files):
            directory = data / "small" / str(number // FILES_PER_DIRECTORY)
            if number % FILES_PER_DIRECTORY == 0:
                directory.mkdir(parents=True)
            (directory / str(number)).write_bytes(rng.randbytes(SMALL_FILE_BYTES))
        os.sync()

    def gap_s(self, first: str, last: str, *command: str) -> float:
        """Run a command, and return the seconds between the task's events `first` and `last`."""
        since = time.time()
        self.cluster.cube(*command, timeout_s=TIMEOUT_S)
        self.task()
        times: dict[str, float] = {}
        filters = {"label": f"{TASK_LABEL}={JOB}.db.0", "event": [first, last]}
        for host in HOSTS:
            with connect(self.cluster.network.engine(host)) as client:
                read_events: Any = client.events  # the type stubs allow only whole seconds
                events = read_events(since, time.time(), filters, decode=True)
                times |= {event["Action"]: event["timeNano"] / 1e9 for event in events}
        gap_s = round(times[last] - times[first], 2) if times else 0.0
        took = f"{gap_s} s from {first} to {last}, {time.time() - since:.0f} s in all"
        print(f"cube {' '.join(command)}: {took}", file=sys.stderr)
        return gap_s

    def move(self, restart_s: float, target: int = 0) -> dict[str, float]:
        """Move the volume, by default between the first two hosts."""
        target = target or (2 if self.task().host == 1 else 1)
        started_at = time.monotonic()
        downtime_s = self.gap_s("die", "start", "volume", "move", VOLUME, f"n{target}")
        return {
            "downtime_s": downtime_s,
            "added_s": round(downtime_s - restart_s, 2),
            "total_s": round(time.monotonic() - started_at, 1),
        }

    def back_up(self) -> dict[str, float]:
        started_at = time.monotonic()
        freeze_s = self.gap_s("pause", "unpause", "volume", "backup", VOLUME)
        return {"freeze_s": freeze_s, "total_s": round(time.monotonic() - started_at, 1)}

    def use_repository(self, address: str) -> None:
        for name, value in ((PASSWORD_SECRET, PASSWORD), (CREDENTIALS_SECRET, CREDENTIALS)):
            file = self.cluster.directory / "secret"
            file.write_text(value)
            self.cluster.cube("secret", "set", name, str(file))
        self.cluster.cube("cluster", "settings", f"volume_repository={address}")


def mount_xfs(cluster: Networked, host: int, size_mb: int) -> bool:
    """Put an engine's volumes on XFS. Return False if this machine does not support that.

    Stopping the engine unmounts the file system.
    """
    home = Path(cluster.network.engine(host).removeprefix("unix://")).parent
    image = home / "xfs"
    with image.open("wb") as file:
        file.truncate(size_mb * MB)
    mount = ["mount", "-o", "loop", str(image), str(home / "data" / "volumes")]
    try:
        subprocess.run(["mkfs.xfs", "-q", "-m", "reflink=1", image], check=True)
        subprocess.run(mount, check=True)
    except OSError, subprocess.CalledProcessError:
        return False
    return True


@contextlib.contextmanager
def memory_growth(cluster: Networked) -> Iterator[dict[str, float]]:
    """Yield a dict that records the peak memory growth of any agent during the block.

    `children_mb` is the peak private memory (USS) of an agent's child processes.
    """
    agents = [psutil.Process(agent.pid) for agent in cluster.agents]
    before = [agent.memory_info().rss for agent in agents]
    peaks, is_done = {"agent_mb": 0.0, "children_mb": 0.0}, threading.Event()

    def sample() -> None:
        while not is_done.wait(SAMPLE_INTERVAL_S):
            for agent, rss in zip(agents, before, strict=True):
                with contextlib.suppress(psutil.Error):  # a child has exited
                    grown = agent.memory_info().rss - rss
                    peaks["agent_mb"] = max(peaks["agent_mb"], round(grown / MB, 1))
                    used = sum(child.memory_full_info().uss for child in agent.children())
                    peaks["children_mb"] = max(peaks["children_mb"], round(used / MB, 1))

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield peaks
    finally:
        is_done.set()
        thread.join()


def measure_moves(bench: Bench, size_mb: int, files: int) -> dict[str, Any]:
    restart_s = min(bench.gap_s("die", "start", "restart", JOB) for _ in range(RESTARTS))
    moves: dict[str, Any] = {"restart_s": restart_s}
    with memory_growth(bench.cluster) as moves["memory_growth"]:
        moves["empty"] = bench.move(restart_s)
        for name, data in {
            "100 MB": (100, 0),
            f"{size_mb} MB": (size_mb, 0),
            f"{files} files": (0, files),
        }.items():
            bench.fill(*data)
            moves[name] = bench.move(restart_s)
    return moves


def measure_backups(bench: Bench, size_mb: int) -> dict[str, Any]:
    bench.fill(0)
    if bench.task().host == REFLINK_HOST:
        bench.move(0)
    bench.fill(size_mb)
    backups: dict[str, Any] = {f"{size_mb} MB": bench.back_up()}
    name = f"{size_mb} MB with reflinks"
    backups[name] = "skipped: needs xfsprogs, and XFS in the kernel"
    if mount_xfs(bench.cluster, REFLINK_HOST, 4 * size_mb + 4_000):
        bench.fill(0)
        bench.move(0, REFLINK_HOST)
        bench.fill(size_mb)
        backups[name] = bench.back_up()
    return backups


def measure_standbys(sizes_mb: list[int], pairs: int, *, has_reflinks: bool) -> dict[str, Any]:
    with networked(len(_standbys.HOSTS)) as cluster:
        for host in _standbys.HOSTS if has_reflinks else ():
            if not mount_xfs(cluster, host, 4 * max(sizes_mb) + 4_000):
                raise SystemExit("--reflinks needs xfsprogs, and XFS in the kernel")
        bench = _standbys.StandbyBench(cluster)
        return {f"{size_mb} MB": bench.measure(size_mb, pairs) for size_mb in sizes_mb}


def measure_large_file(
    name: str, size_mb: int | None, seconds: int, has_reflinks: bool
) -> dict[str, Any]:
    measure, default_mb = _large_files.WORKLOADS[name]
    size_mb = size_mb or default_mb
    with contextlib.redirect_stdout(sys.stderr), networked(len(HOSTS)) as cluster:
        for host in HOSTS if has_reflinks else ():
            if not mount_xfs(cluster, host, 4 * size_mb + 4_000):
                raise SystemExit("--reflinks needs xfsprogs, and XFS in the kernel")
        return {f"{name} with {size_mb} MB": measure(cluster, size_mb, seconds)}


def measure_postgres(size_mb: int, pairs: int) -> dict[str, Any]:
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.redirect_stdout(sys.stderr),
        new_bank(Path(directory)) as bank,
    ):
        bank.timeout_s = TIMEOUT_S
        return {f"{size_mb} MB": _postgres.measure(bank, size_mb, pairs)}


def measure_project(size_mb: int, files: int, seconds: int) -> dict[str, Any]:
    with contextlib.redirect_stdout(sys.stderr), networked(len(HOSTS)) as cluster:
        return _projects.measure(cluster, size_mb, files, seconds)


def measure_archives(size_mb: int) -> dict[str, Any]:
    """Import a directory to the second node through the first, and export it again."""
    result: dict[str, Any] = {}
    with networked(2) as cluster:
        data = cluster.directory / "data"
        data.mkdir()
        with (data / "large").open("wb") as file:
            file.writelines(os.urandom(MB) for _ in range(size_mb))
        for verb, *rest in (("import", str(data), "--node=n2"), ("export", f"{data}.tar")):
            with memory_growth(cluster) as result[verb]:
                began_s = time.monotonic()
                cluster.cube("volume", verb, "archive", *rest)
                result[verb]["mb_per_s"] = round(size_mb / (time.monotonic() - began_s))
    return result


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench volumes", description=__doc__)
    parser.add_argument("--size-mb", type=int, help="the size of the large file or database")
    parser.add_argument("--files", type=int, help="the number of small files")
    parser.add_argument(
        "--only",
        choices=(*PARTS, *_large_files.WORKLOADS),
    )
    parser.add_argument("--seconds", type=int, default=90, help="the load with max_loss")
    parser.add_argument("--pairs", type=int, default=2, help="phases with and without a standby")
    parser.add_argument(
        "--reflinks", action="store_true", help="put standbys and large files on XFS"
    )
    options = parser.parse_args(args)
    if reason := why_no_engines():
        raise SystemExit(f"cannot simulate hosts: {reason}")
    if options.only in _large_files.WORKLOADS:
        return measure_large_file(options.only, options.size_mb, options.seconds, options.reflinks)
    result: dict[str, Any] = {}
    if options.only in (None, "files"):
        for files in [options.files] if options.files else FILE_COUNTS:
            with contextlib.redirect_stdout(sys.stderr), networked(len(HOSTS)) as cluster:
                result[f"{files} protected files"] = _many_files.measure(
                    cluster, files, options.seconds
                )
    if options.only in (None, "project"):
        result["project"] = measure_project(
            options.size_mb or 200, options.files or 50_000, options.seconds
        )
    if options.only in ("project", "files"):
        return result
    options.size_mb = options.size_mb or 1_000
    options.files = options.files or 100_000
    if options.only == "archives":
        return measure_archives(options.size_mb)
    if options.only == "postgres":
        return measure_postgres(options.size_mb, options.pairs)
    if options.only in (None, "standbys"):
        sizes_mb = sorted({min(100, options.size_mb), options.size_mb})
        result["standbys"] = measure_standbys(
            sizes_mb, options.pairs, has_reflinks=options.reflinks
        )
    if options.only == "standbys":
        return result
    with networked(len(HOSTS)) as cluster:
        bench = Bench(cluster)
        if options.only != "backups":
            result["moves"] = measure_moves(bench, options.size_mb, options.files)
        if options.only != "moves":
            with contextlib.ExitStack() as stack:
                with cluster.network.outside():
                    s3 = stack.enter_context(s3_server(cluster.directory, CLIENTS))
                bench.use_repository(s3.address())
                result["backups"] = measure_backups(bench, options.size_mb)
    return result
