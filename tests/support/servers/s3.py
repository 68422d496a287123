"""Runs `rclone serve s3` as a real S3 server for backup tests."""

import contextlib
import functools
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_ports
from tests.support.programs import find_program

WAIT_S = 60.0
ACCESS_KEY = "cube-test-access"
SECRET_KEY = "cube-test-secret-key"
PASSWORD = "cube-test-password"
CREDENTIALS = f"AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={SECRET_KEY}\n"


class S3Server:
    """An S3 server that stores its buckets in `root`. It can be stopped and started again."""

    def __init__(self, home: Path, host: str, port: int) -> None:
        self.host, self.port = host, port
        self.root, self.log = home / "s3", home / "s3.log"
        self._process: subprocess.Popen[bytes] | None = None

    def address(self, bucket: str = "backups") -> str:
        """Return the restic repository URL for the bucket."""
        return f"s3:http://{self.host}:{self.port}/{bucket}"

    def start(self) -> None:
        self.root.mkdir(parents=True, exist_ok=True)
        options = [f"--addr={self.host}:{self.port}", f"--auth-key={ACCESS_KEY},{SECRET_KEY}"]
        options += ["--config=", "--dir-cache-time=1s"]  # tests also change the files directly
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [str(find_rclone()), "serve", "s3", *options, str(self.root)],
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        deadline = time.monotonic() + WAIT_S
        while not self._is_listening():
            assert self._process.poll() is None, self.log.read_text()
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.02)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def restic(self, *arguments: str, bucket: str = "backups", password: str = PASSWORD) -> str:
        """Run the locally installed restic against the bucket and return its stdout."""
        variables = dict(line.split("=") for line in CREDENTIALS.split())
        variables |= {"RESTIC_REPOSITORY": self.address(bucket), "RESTIC_PASSWORD": password}
        done = subprocess.run(
            ["restic", "--no-cache", *arguments],
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self.port)) == 0


@functools.cache
def find_rclone() -> str | None:
    if program := find_program("rclone"):
        usage = subprocess.run([program, "serve", "--help"], capture_output=True, check=False)
        if b" s3 " in usage.stdout:
            return program
    return None


@contextlib.contextmanager
def s3_server(home: Path, host: str = "127.0.0.1") -> Iterator[S3Server]:
    """Start an S3 server on `host` and yield it. Skip the test if no suitable rclone is found."""
    if find_rclone() is None:
        pytest.skip("needs an rclone that can serve S3: run scripts/tools/conda-programs")
    server = S3Server(home, host, free_ports(1)[0])
    try:
        server.start()
        yield server
    finally:
        server.stop()
