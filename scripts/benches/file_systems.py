"""Compare file systems for a PostgreSQL database that is copied while it runs. Requires root.

The candidates are a plain directory, and XFS and btrfs in reserved files on the same disk. The
benchmark imitates Cube's copies without running Cube or Docker, so the pauses do not include the
engine's calls. It takes 15 minutes and 25 GB, and needs postgresql, rsync, xfsprogs and btrfs-progs.

Cloning a file takes time for each of its extents, and every write to a cloned file can add one.
The pause is therefore also measured on a fragmented table. `--soak` instead shows how quickly a
steady load causes that fragmentation.
"""

import argparse
import contextlib
import glob
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.e2e.harness import wait_for

FILE_SYSTEMS = ("plain", "btrfs", "xfs")
MKFS = {"btrfs": ("mkfs.btrfs", "-K"), "xfs": ("mkfs.xfs", "-K", "-m", "reflink=1")}
PROGRAMS = max(glob.glob("/usr/lib/postgresql/*/bin"), default="")
AS_POSTGRES = ("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups")
RSYNC = ("rsync", "-a", "--delete", "--modify-window=-1")
MB_PER_SCALE = 15  # the size of one unit of pgbench's scale
PAGE_BYTES = 8192
RUNS = 3
INTERVAL_S = 10
STEADY_TPS = 200
# Cube deletes a clone once it has been sent, which takes about this long for each GB.
SEND_S = 5
TIMEOUT_S = 600
BALANCED = "SELECT " + " AND ".join(
    f"(SELECT sum({table[0]}balance) FROM pgbench_{table})"
    " = (SELECT coalesce(sum(delta), 0) FROM pgbench_history)"
    for table in ("accounts", "tellers", "branches")
)


def run(*argv: object) -> str:
    return subprocess.check_output([*map(str, argv)], text=True, cwd="/").strip()


def seconds_since(start: float) -> float:
    return round(time.monotonic() - start, 2)


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


@contextlib.contextmanager
def mounted(kind: str, path: Path, size_mb: int) -> Iterator[None]:
    """Mount a new file system in a reserved file, which bypasses the host's page cache."""
    image = path.with_suffix(".img")
    run("fallocate", "--length", f"{size_mb}M", image)
    run(*MKFS[kind], "-q", image)
    device = run("losetup", "--find", "--show", "--direct-io=on", image)
    try:
        run("mount", "-o", "noatime,nodiscard", device, path)
    finally:
        run("losetup", "--detach", device)  # takes effect when the device is unmounted
    try:
        yield
    finally:
        run("umount", "--lazy", path)


class Database:
    """A PostgreSQL server in its own control group, which can be frozen like a container."""

    def __init__(self, kind: str, data: Path) -> None:
        self.kind, self.data = kind, data
        self._address = ("--host", str(data), "--username", "postgres")
        self._copies = itertools.count()

    def __enter__(self) -> Database:
        top = run("findmnt", "--noheadings", "--first-only", "-t", "cgroup2", "-o", "TARGET")
        self._group = Path(tempfile.mkdtemp(prefix="cube-bench-", dir=top))
        enter = ("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', self._group)
        options = ("-D", self.data, "-k", self.data, "--listen_addresses=")
        self._server = subprocess.Popen(
            [*enter, *AS_POSTGRES, f"{PROGRAMS}/postgres", *options],
            cwd="/",
            stderr=subprocess.DEVNULL,
        )
        probe = [f"{PROGRAMS}/pg_isready", "--quiet", *self._address]
        wait_for("the server is ready", lambda: subprocess.call(probe) == 0, TIMEOUT_S)
        return self

    def __exit__(self, *_: object) -> None:
        self._server.send_signal(signal.SIGINT)
        self._server.wait()
        self._wait_for("populated 0")
        self._group.rmdir()

    def _wait_for(self, event: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while event not in (self._group / "cgroup.events").read_text():
            assert time.monotonic() < deadline, event
            time.sleep(0.001)  # the delay counts towards the pause

    def client(self, program: str, *arguments: object) -> str:
        return run(f"{PROGRAMS}/{program}", *self._address, *arguments, "postgres")

    def sql(self, statement: str) -> str:
        return self.client("psql", "-XAtc", statement)

    def load(self, duration_s: int, *options: str) -> subprocess.Popen[str]:
        """Start pgbench with four clients."""
        argv = [f"{PROGRAMS}/pgbench", *self._address, "-n", "-c4", f"-T{duration_s}", *options]
        return subprocess.Popen([*argv, "postgres"], stdout=subprocess.PIPE, text=True)

    def settle(self) -> None:
        """Flush all changes, so that they do not slow down the next measurement."""
        self.sql("CHECKPOINT")
        run("sync", "--file-system", self.data)

    def table(self) -> Path:
        return self.data / self.sql("SELECT pg_relation_filepath('pgbench_accounts')")

    def extents(self) -> int:
        return int(run("filefrag", self.table()).split()[-3])

    def copy(self, *, use_snapshot: bool = False) -> tuple[Path, float]:
        """Copy the data while the server is frozen. Return the copy and the pause in seconds."""
        copy = self.data.with_name(f"copy{next(self._copies)}")
        command: tuple[str, ...] = ("cp", "-a", "--reflink=always")
        if self.kind == "plain":
            copy, command = self.data.with_name("copy"), (*RSYNC, "-HAXS", "--whole-file")
        elif use_snapshot:
            command = ("btrfs", "subvolume", "snapshot", "-r")
        run("sync", "--file-system", self.data)
        start = time.monotonic()
        try:
            (self._group / "cgroup.freeze").write_text("1")
            self._wait_for("frozen 1")
            run(*command, f"{self.data}/", copy)
        finally:
            (self._group / "cgroup.freeze").write_text("0")
        return copy, seconds_since(start)

    def delete(self, copy: Path, *, use_snapshot: bool = False) -> None:
        if use_snapshot:
            run("btrfs", "subvolume", "delete", copy)
        elif self.kind != "plain":  # the next plain copy skips the files that have not changed
            shutil.rmtree(copy)


def commit_rate(load: subprocess.Popen[str]) -> int:
    """Wait for pgbench to exit, and return its transactions per second."""
    found = re.search(r"tps = (\d+)", load.communicate()[0])
    assert load.returncode == 0, "pgbench failed"
    assert found
    return int(found[1])


def commit_rate_with_copies(database: Database) -> int:
    """Measure the commit rate while a copy always exists and is replaced at every interval."""
    use_snapshot = database.kind == "btrfs"
    previous, _ = database.copy(use_snapshot=use_snapshot)
    load, start = database.load(2 * INTERVAL_S), time.monotonic()
    for intervals in (0.5, 1.5):
        sleep_until(start + intervals * INTERVAL_S)
        copy, _ = database.copy(use_snapshot=use_snapshot)
        database.delete(previous, use_snapshot=use_snapshot)
        previous = copy
    rate = commit_rate(load)
    database.settle()
    database.delete(previous, use_snapshot=use_snapshot)
    return rate


def measure_rounds(
    database: Database, standby: Path, *, use_snapshot: bool = False
) -> list[dict[str, float]]:
    """Measure the pause, and the time and bytes to send one interval of steady load."""
    previous, _ = database.copy(use_snapshot=use_snapshot)
    if not use_snapshot:
        run(*RSYNC, "--ignore-times", f"{previous}/", standby)
    rounds = []
    for _ in range(RUNS):
        load = database.load(INTERVAL_S + 1, f"--rate={STEADY_TPS}")
        time.sleep(INTERVAL_S)
        copy, pause_s = database.copy(use_snapshot=use_snapshot)
        commit_rate(load)
        start = time.monotonic()
        if use_snapshot:
            sent = run("sh", "-c", 'btrfs send -q -p "$0" "$1" | wc -c', previous, copy)
        else:
            stats = run(*RSYNC, "--inplace", "--no-whole-file", "--stats", f"{copy}/", standby)
            sent = re.sub(r"\D", "", re.findall(r"bytes sent: (\S+)", stats)[0])
        send_s = seconds_since(start)
        rounds.append({"pause_s": pause_s, "send_s": send_s, "sent_mb": int(sent) // 1_000_000})
        database.delete(previous, use_snapshot=use_snapshot)
        previous = copy
    database.delete(previous, use_snapshot=use_snapshot)
    return rounds


def fragment(table: Path) -> None:
    """Rewrite random pages of a stopped database's table with their own contents, after clones."""
    pages = range(0, table.stat().st_size, PAGE_BYTES)
    clone = table.with_name("clone")
    for seed in range(RUNS):
        run("cp", "--reflink=always", table, clone)
        with table.open("r+b") as file:
            for offset in random.Random(seed).sample(pages, len(pages) // 2):
                os.pwrite(file.fileno(), os.pread(file.fileno(), PAGE_BYTES, offset), offset)
            os.fsync(file.fileno())
        clone.unlink()


def compare(databases: list[Database], standby: Path) -> dict[str, Any]:
    results: dict[str, Any] = {each.kind: {"tps": [], "tps_with_copies": []} for each in databases}
    with contextlib.ExitStack() as stack:
        for database in databases:
            commit_rate(stack.enter_context(database).load(INTERVAL_S // 2))  # warms the caches
            database.settle()
        # The file systems take turns, so that a slow spell of the machine affects them all.
        for database in databases * RUNS:
            results[database.kind]["tps"].append(commit_rate(database.load(INTERVAL_S)))
            database.settle()
        for database in databases * RUNS:
            results[database.kind]["tps_with_copies"].append(commit_rate_with_copies(database))
        for database in databases:
            result = results[database.kind]
            result["extents"] = database.extents()
            result["rounds"] = measure_rounds(database, standby)
            if database.kind == "btrfs":
                result["snapshot_rounds"] = measure_rounds(database, standby, use_snapshot=True)
        tables = {database: database.table() for database in databases if database.kind in MKFS}
    for database, table in tables.items():
        fragment(table)
        with database:
            results[database.kind]["fragmented"] = {
                "extents": database.extents(),
                "rounds": measure_rounds(database, standby),
            }
    return results


def soak(database: Database, minutes: int) -> dict[str, Any]:
    """Clone the database at every interval under steady load, and then verify the last clone.

    Print each minute's figures to stderr. Unlike the pauses, the number of extents does not depend
    on the machine's speed.
    """
    samples = []
    with database:
        load, start = database.load(minutes * 60, f"--rate={STEADY_TPS}"), time.monotonic()
        for minute in range(1, minutes + 1):
            assert load.poll() is None, "pgbench failed"
            pauses = []
            while (round_start := time.monotonic()) < start + minute * 60:
                copy, pause_s = database.copy()
                pauses.append(pause_s)
                time.sleep(SEND_S)
                database.delete(copy)
                sleep_until(round_start + INTERVAL_S)
            sample = {"minute": minute, "extents": database.extents(), "pauses_s": pauses}
            samples.append({**sample, "load": round(os.getloadavg()[0], 1)})
            print(json.dumps(samples[-1]), file=sys.stderr, flush=True)
        rate = commit_rate(load)
        load = database.load(INTERVAL_S, f"--rate={STEADY_TPS}")
        time.sleep(INTERVAL_S / 2)
        copy, _ = database.copy()
        commit_rate(load)
    for lock in (copy / "postmaster.pid", *copy.glob(".s.PGSQL.*")):
        lock.unlink()
    with Database(database.kind, copy) as clone:
        clone.client("pg_amcheck", "--install-missing", "--heapallindexed")
        assert clone.sql(BALANCED) == "t", "the balances of the last clone differ"
    return {"tps": rate, "last_clone": "consistent", "minutes": samples}


def create_database(data: Path, size_mb: int) -> None:
    data.mkdir()
    shutil.chown(data, "postgres")
    run(*AS_POSTGRES, f"{PROGRAMS}/initdb", "--no-sync", "--auth=trust", "--locale=C", data)
    with Database("plain", data) as database:
        database.client("pgbench", "-iq", "-IdtGvp", f"--scale={size_mb // MB_PER_SCALE}")


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench file_systems", description=__doc__)
    parser.add_argument("--size-mb", type=int, default=1_000, help="the size of the database")
    parser.add_argument("--soak", choices=MKFS, help="run a steady load on this file system")
    parser.add_argument("--minutes", type=int, default=30, help="the duration of --soak")
    options = parser.parse_args(args)
    kinds = (options.soak,) if options.soak else FILE_SYSTEMS
    programs = [f"{PROGRAMS}/postgres", "rsync", *(MKFS[kind][0] for kind in kinds if kind in MKFS)]
    if os.geteuid() != 0 or not all(map(shutil.which, programs)):
        raise SystemExit(f"this benchmark needs root and these programs: {' '.join(programs)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the mounts are removed
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cube-bench-")))
        root.chmod(0o755)
        create_database(root / "original", options.size_mb)
        databases = [Database(kind, root / kind / "data") for kind in kinds]
        for database in databases:
            database.data.parent.mkdir()
            if database.kind in MKFS:
                size_mb = 4 * options.size_mb + 4_000
                stack.enter_context(mounted(database.kind, database.data.parent, size_mb))
            if database.kind == "btrfs":
                run("btrfs", "subvolume", "create", database.data)
            run("cp", "-a", f"{root}/original/.", database.data)
        shutil.rmtree(root / "original")
        if options.soak:
            return soak(databases[0], options.minutes)
        return compare(databases, root / "standby")
