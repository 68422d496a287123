"""Restore a database to a point in time with pgBackRest, for `scripts/bench backups`.

The server is the host's PostgreSQL, from which the tests' image is built. pgBackRest encrypts and
compresses, as restic does, and fetches the WAL ahead of the replay.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.e2e.harness import wait_for
from tests.support.servers.counting_bucket import counting_bucket
from tests.support.site_certificates import signed

PROGRAMS = "/usr/lib/postgresql/15/bin"
USER = "nobody"
RESTORES = 3
TIMEOUT_S = 600
CONFIG = """
[global]
repo1-type=s3
repo1-path=/pgbackrest
repo1-s3-bucket=backups
repo1-s3-endpoint=127.0.0.1:{port}
repo1-s3-uri-style=path
repo1-s3-region=us-east-1
repo1-s3-key=bench
repo1-s3-key-secret=bench
repo1-storage-verify-tls=n
repo1-storage-upload-chunk-size=64MiB
repo1-cipher-type=aes-256-cbc
repo1-cipher-pass=bench
repo1-bundle=y
compress-type=zst
process-max=3
archive-async=y
start-fast=y
expire-auto=n
log-level-file=off
lock-path={home}/locks
spool-path={home}/spool
log-path={home}
[bank]
pg1-path={home}/data
pg1-socket-path={home}
"""


class Server:
    """A PostgreSQL server whose files, socket and pgBackRest settings are in `home`."""

    def __init__(self, home: Path) -> None:
        self.data = home / "data"
        self._home = home

    def run(self, *argv: str) -> str:
        variables = {
            "PATH": f"{PROGRAMS}:{os.defpath}",
            "PGDATA": str(self.data),
            "PGHOST": str(self._home),
            "PGDATABASE": "postgres",
            "PGBACKREST_CONFIG": str(self._home / "pgbackrest.conf"),
            "PGBACKREST_STANZA": "bank",
        }
        return subprocess.check_output(
            argv, env=variables, cwd=self._home, user=USER, text=True, timeout=TIMEOUT_S
        ).strip()

    def sql(self, statement: str) -> str:
        return self.run("psql", "-XAtc", statement)

    @contextlib.contextmanager
    def running(self, options: str) -> Iterator[None]:
        options += f" -c listen_addresses= -k {self._home}"
        self.run("pg_ctl", "start", f"--timeout={TIMEOUT_S}", "--log=log", f"--options={options}")
        try:
            yield
        finally:
            self.run("pg_ctl", "stop", f"--timeout={TIMEOUT_S}")


def time_restores(statements: Sequence[str], delay_s: float) -> list[float]:
    """Back up an empty database, run the statements, and time restores to the moment after them."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        shutil.chown(home, USER)
        bucket = stack.enter_context(counting_bucket(home / "bucket", pem=signed("bucket")))
        (home / "pgbackrest.conf").write_text(CONFIG.format(home=home, port=bucket.port))
        server = Server(home)
        target = _archive(server, statements)
        bucket.delay(delay_s)
        return [_time_restore(server, target) for _ in range(RESTORES)]


def _archive(server: Server, statements: Sequence[str]) -> str:
    """Return a time after the statements, up to which their WAL has been archived."""
    server.run("initdb")
    with server.running("-c archive_mode=on -c 'archive_command=pgbackrest archive-push %p'"):
        server.run("pgbackrest", "stanza-create")
        server.sql("create database bank")
        server.run("pgbackrest", "backup", "--type=full")
        for statement in statements:
            server.sql(statement)
        target = server.sql("select now()")
        server.sql("create table later ()")
        server.run("pgbackrest", "check", f"--archive-timeout={TIMEOUT_S // 2}")
    return target


def _time_restore(server: Server, target: str) -> float:
    shutil.rmtree(server.data)
    began_s = time.monotonic()
    server.run(
        "pgbackrest", "restore", "--type=time", f"--target={target}", "--target-action=promote"
    )
    with server.running(""):
        is_promoted = "select not pg_is_in_recovery()"
        wait_for("the WAL is replayed", lambda: server.sql(is_promoted) == "t", TIMEOUT_S)
        assert server.sql("select to_regclass('later') is null") == "t"
    return round(time.monotonic() - began_s, 2)
