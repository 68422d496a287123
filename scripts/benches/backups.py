"""Measure what a long history adds to the cost of a backup and a restore. Requires root.

    scripts/bench backups
    scripts/bench backups --only history --wal-mib 128

One host runs PostgreSQL and a service with files. Its bucket delays each request by 25 ms. The rows
are measured with an empty history, and again after adding that of other projects: valid snapshots,
and the packs of a week of WAL, as on the day before a prune and in the minute before a merge of the
index. A row that misses its target counts as failed.

`cpu` is the cost of archiving one commit a minute, beside that in 0.7.0. `pgbackrest` restores the
same WAL with Debian's package of that name. Cube uses the first restic in PATH.
"""

import argparse
import compileall
import contextlib
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
from benches import _pgbackrest
from benches._everyday.loads import busy_s

from cube.cli.exits import TIMED_OUT
from cube.model.storage.operations import STAGING_PREFIX
from cube.volumes.core.backup_schedule import INDEX_FILES_MIN
from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.e2e.harness import ROOT
from tests.e2e.upgrades import released
from tests.faults.data.postgres import VOLUME, Bank, finished_second
from tests.faults.networked import empty_hosts
from tests.faults.networks import CLIENTS
from tests.releases.supported import RELEASES, Release
from tests.support.servers.counting_bucket import Bucket, counting_bucket
from tests.support.servers.s3 import CREDENTIALS, PASSWORD
from tests.support.volumes.restic_history import History

DELAY_S = 0.025
SNAPSHOTS_PER_PROJECT = 255  # what the default retention keeps
MINUTES_PER_WEEK = 7 * 24 * 60
MEMORY_POLL_S = 0.02
LISTINGS = 5
RESTORES = 3
WARM_UP_MINUTES = 2  # these include the first backups of the files and of the cluster's state
CPU_MINUTES = 5
UPLOAD_S = 5  # more than one upload of WAL takes
CPU_RATIO_MAX = 0.5
CPU_BASELINE = "0.7.0"
PARTS = "history", "cpu", "pgbackrest"
# Each call writes about 64 MiB of WAL, and leaves the database as small as it was.
WAL_BATCH_MIB = 64
WRITE_WAL = (
    "select count(pg_logical_emit_message(true, 'bench', "
    "(select string_agg(md5(random()::text), '') from generate_series(1, 1024) where n > 0))) "
    "from generate_series(1, 2048) n"
)
PROJECT = {
    "name": "bank",
    "x-cube": {"max_loss": "1m"},
    "services": {
        "db": {
            "image": POSTGRES,
            "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "secret"},
            "ports": ["5432:5432"],
            "volumes": ["db:/var/lib/postgresql/data"],
        },
        "web": {"image": "busybox", "command": "sleep 1000000", "volumes": ["files:/files"]},
    },
    "volumes": {"db": None, "files": None},
}


class Size(NamedTuple):
    projects: int
    databases: int


class Row(NamedTuple):
    backup_requests: int
    backup_mib: int
    history_s: float
    restore_s: float
    restore_without_cache_s: float
    rebuild_s: float  # the cluster's state, and then the restore without a cache


EMPTY = Size(0, 0)
SIZES = Size(2, 1), Size(20, 5)


class Site:
    """The host, its project and its bucket."""

    def __init__(self, bank: Bank, bucket: Bucket) -> None:
        self._bank = bank
        self._bucket = bucket
        self._cube = bank.team.cube
        self._size = EMPTY
        self._restores = 0

    def deploy(self) -> None:
        team = self._bank.team
        team.checkout.mkdir()
        (team.checkout / "compose.yaml").write_text(json.dumps(PROJECT))
        import_image(team.cluster.network.engine(1), POSTGRES)
        self._cube("secret", "set", "backup/password", stdin=PASSWORD)
        self._cube("secret", "set", "backup/credentials", stdin=CREDENTIALS)
        self._cube("cluster", "settings", f"volume_repository={self._bucket.address}")
        self._cube("run", "--yes", "compose.yaml")
        self._bank.sql("create table notes (at timestamptz)")
        self._bank.wait("the database is backed up", lambda: self._bank.volume().get("backup"))

    def archive_cpu_percent(self) -> float:
        """Commit, and return what the next upload adds to the machine's CPU time in its minute."""
        snapshots = self._bucket.directory / "snapshots"
        self._bank.sql("insert into notes values (now())")
        before = set(snapshots.iterdir())
        used_s = [busy_in_a_second() for _ in range(UPLOAD_S)]
        while set(snapshots.iterdir()) <= before:
            used_s.append(busy_in_a_second())
        used_s.append(busy_in_a_second())  # the containers are removed
        added_s = sum(used_s[-UPLOAD_S:]) - UPLOAD_S * statistics.median(used_s)
        return round(100 * added_s / 60, 2)

    def write_wal(self, size_mib: int) -> str:
        """Write this much WAL, and return a second after it that has been uploaded."""
        for _ in range(max(1, size_mib // WAL_BATCH_MIB)):
            self._bank.sql(WRITE_WAL)
            self._upload_piece()
        second = finished_second(self._bank.sql)
        self._restore(second)
        return second

    def _upload_piece(self) -> None:
        """Make Cube upload the WAL now instead of in a minute, by beginning a restore that needs it."""
        snapshots = self._bucket.directory / "snapshots"
        before = set(snapshots.iterdir())
        restore = "volume", "restore", VOLUME, "--at", finished_second(self._bank.sql)
        self._cube(*restore, "--as", "unwanted", "--timeout", "1s", code=TIMED_OUT)
        self._bank.wait("the WAL is uploaded", lambda: set(snapshots.iterdir()) - before)
        self._cube("volume", "cancel", VOLUME)

    def grow_to(self, size: Size) -> None:
        history = History(self._bucket.directory, PASSWORD)
        for _ in range(size.projects - self._size.projects):
            history.add_project(SNAPSHOTS_PER_PROJECT)
        for _ in range((size.databases - self._size.databases) * MINUTES_PER_WEEK):
            history.add_pack()
        last_hour = size.projects + 60 * size.databases
        history.index(unmerged=INDEX_FILES_MIN + last_hour)
        self._size = size

    def measure(self, second: str) -> Row:
        self._bucket.delay(0)
        self._postpone_checks()
        self._back_up()  # a real host's cache has grown with the history
        self._cube("volume", "history", "bank")
        self._bucket.delay(DELAY_S)
        with self._bucket.counting() as requests, peak_of_restic() as peaks:
            self._back_up()
        history_s = statistics.median(self._list() for _ in range(LISTINGS))
        restore_s = statistics.median(self._restore(second) for _ in range(RESTORES))
        self._drop_cache()
        cold_s = self._restore(second)
        rebuild_s = round(self._restore_state() + cold_s, 2)
        return Row(requests.total(), max(peaks) >> 20, history_s, restore_s, cold_s, rebuild_s)

    def _list(self) -> float:
        with stopwatch() as took_s:
            self._cube("volume", "history", "bank")
        return took_s[0]

    def _postpone_checks(self) -> None:
        """Restart the agent, which then leaves the index and the weekly check for ten minutes."""
        cluster = self._bank.team.cluster
        (agent,) = cluster.agents
        agent.kill()
        cluster.wait_ready(cluster.start(agent))

    def _restore_state(self) -> float:
        checkout = self._bank.team.checkout
        (checkout / "credentials").write_text(CREDENTIALS)
        source = "--repository", self._bucket.address, "--credentials-file", "credentials"
        target = "--data-dir", str(checkout / f"new{self._restores}"), "--insecure"
        with stopwatch() as took_s:
            self._cube("cluster", "restore", *source, *target, RESTIC_PASSWORD=PASSWORD)
        return took_s[0]

    def _back_up(self) -> None:
        self._cube("exec", "bank/web", "--", "sh", "-c", f"echo {os.urandom(8).hex()} >/files/x")
        self._cube("volume", "backup", "bank_files")

    def _restore(self, second: str) -> float:
        self._restores += 1
        with stopwatch() as took_s:
            self._cube("volume", "restore", VOLUME, "--at", second, "--as", f"old{self._restores}")
        return took_s[0]

    def _drop_cache(self) -> None:
        volumes = self._bank.team.cluster.network.engine_data(1) / "volumes"
        (cache,) = volumes.glob(f"{STAGING_PREFIX}*-cache-*/_data")
        for directory in filter(Path.is_dir, cache.iterdir()):
            shutil.rmtree(directory)


def busy_in_a_second() -> float:
    before_s = busy_s()
    time.sleep(1)
    return busy_s() - before_s


@contextlib.contextmanager
def stopwatch() -> Iterator[list[float]]:
    """Yield a list that gets the block's duration in seconds when it ends."""
    took_s: list[float] = []
    began_s = time.monotonic()
    yield took_s
    took_s.append(round(time.monotonic() - began_s, 2))


@contextlib.contextmanager
def peak_of_restic() -> Iterator[list[int]]:
    """Yield a list that gets samples of the resident memory of the largest restic, in bytes."""
    samples = [0]
    stopping = threading.Event()

    def sample() -> None:
        while not stopping.wait(MEMORY_POLL_S):
            found = (process.info for process in psutil.process_iter(["name", "memory_info"]))
            memories = (one["memory_info"] for one in found if one["name"] == "restic")
            samples.extend(memory.rss for memory in memories if memory)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        stopping.set()
        thread.join()


def missed_targets(row: Row, empty: Row) -> list[str]:
    limits = Row(
        backup_requests=100,
        backup_mib=100,
        history_s=2,
        restore_s=1.25 * empty.restore_s,
        restore_without_cache_s=empty.restore_without_cache_s + 60,
        rebuild_s=empty.rebuild_s + 60,
    )
    return [name for name in Row._fields if getattr(row, name) > getattr(limits, name)]


@contextlib.contextmanager
def new_site(release: Release | None = None, repository: str = "") -> Iterator[Site]:
    """Deploy the project on a new host, whose bucket begins as a copy of `repository`, if given."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(empty_hosts(1))
        cluster.program = released(release, cluster.directory / "release")
        cluster.form(1)
        with cluster.network.outside():
            bucket = stack.enter_context(counting_bucket(cluster.directory / "bucket", CLIENTS))
        if repository:
            shutil.copytree(repository, bucket.directory, dirs_exist_ok=True)
        site = Site(Bank(Team(cluster, cluster.directory / "bank")), bucket)
        site.deploy()
        yield site


def measure_history(wal_mib: int, failed: list[str]) -> dict[str, object]:
    with new_site() as site:
        second = site.write_wal(wal_mib)
        empty = site.measure(second)
        rows: dict[str, object] = {"empty": empty._asdict()}
        for size in SIZES:
            print(json.dumps(rows))
            site.grow_to(size)
            row = site.measure(second)
            name = f"{size.projects} projects, {size.databases} databases"
            rows[name] = row._asdict()
            failed += [f"{name}: {target}" for target in missed_targets(row, empty)]
    return rows


def archive_cpu_percents(release: Release | None, repository: str) -> list[float]:
    with new_site(release, repository) as site:
        minutes = [site.archive_cpu_percent() for _ in range(WARM_UP_MINUTES + CPU_MINUTES)]
    return minutes[WARM_UP_MINUTES:]


def measure_cpu(failed: list[str]) -> dict[str, object]:
    (baseline,) = (release for release in RELEASES if release.version == CPU_BASELINE)
    # restic fits the cost of opening a new key to the machine's speed, so both get the same key.
    with tempfile.TemporaryDirectory() as repository:
        init = "restic", "init", "--quiet", "--repo", repository
        subprocess.run(init, input=PASSWORD, text=True, check=True, stdout=sys.stderr)
        before = archive_cpu_percents(baseline, repository)
        now = archive_cpu_percents(None, repository)
    ratio = round(statistics.median(now) / statistics.median(before), 2)
    if ratio > CPU_RATIO_MAX:
        failed.append("cpu")
    percents = {CPU_BASELINE: before, "now": now, "ratio": ratio}
    return {"archiving, % of a core in each minute": percents}


def main(args: list[str]) -> dict[str, object]:
    parser = argparse.ArgumentParser(
        "scripts/bench backups",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--wal-mib", type=int, default=1024)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    options = parser.parse_args(args)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the host is removed
    compileall.compile_dir(ROOT / "cube", quiet=1)  # as an installation does
    version = subprocess.check_output(["restic", "version"], text=True).split()[1]
    result: dict[str, object] = {"restic": version}
    failed: list[str] = []
    with contextlib.redirect_stdout(sys.stderr):
        if "pgbackrest" in options.only:
            statements = [WRITE_WAL] * max(1, options.wal_mib // WAL_BATCH_MIB)
            result["pgBackRest: restore_s"] = _pgbackrest.time_restores(statements, DELAY_S)
        if "history" in options.only:
            result |= measure_history(options.wal_mib, failed)
        if "cpu" in options.only:
            result |= measure_cpu(failed)
    return {"failed": failed, **result}
