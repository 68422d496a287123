"""A registry that others wrote, for engines and clients: Debian's `docker-registry`, on loopback."""

from __future__ import annotations

import contextlib
import http.client
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_ports

WAIT_S = 30.0
PROGRAMS = ("docker-registry", "skopeo")
_CONFIG = """
version: 0.1
log: {{level: error, accesslog: {{disabled: false}}}}
storage: {{filesystem: {{rootdirectory: {root}}}}}
http: {{addr: "127.0.0.1:{port}"}}
"""
_REQUEST = re.compile(r'"(\w+) (/v2/\S+) HTTP/[\d.]+" (\d+)')


class Distribution:
    """`port`, `address`: where it listens. `root`: its files."""

    def __init__(self, home: Path, port: int) -> None:
        self.port, self.address = port, f"127.0.0.1:{port}"
        self.root, self.log = home / "registry", home / "registry.log"

    def copy(self, source: str, name: str) -> None:
        """What another registry on loopback has is here as `name`, with the same digest."""
        subprocess.run(
            ["skopeo", "copy", "--all", "--preserve-digests", "--src-tls-verify=false",
             "--dest-tls-verify=false", f"docker://{source}", f"docker://{self.address}/{name}"],
            check=True, capture_output=True,
        )  # fmt: skip

    def asked(self, method: str = "GET") -> list[str]:
        """The paths that were asked for and had an answer."""
        found = _REQUEST.findall(self.log.read_text())
        return [path for verb, path, status in found if verb == method and status.startswith("2")]

    def blobs_sent(self) -> int:
        return sum("/blobs/" in path for path in self.asked())

    def lose_blob(self, digest: str) -> None:
        """Its bytes are gone, as when no node has them."""
        hexadecimal = digest.removeprefix("sha256:")
        shutil.rmtree(self.root / "docker/registry/v2/blobs/sha256" / hexadecimal[:2] / hexadecimal)


@contextlib.contextmanager
def distribution(home: Path) -> Iterator[Distribution]:
    """It answers. Skips the test where there is none."""
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(f"try: sudo apt-get install -y {' '.join(missing)}")
    [port] = free_ports(1)
    served = Distribution(home, port)
    config = home / "registry.yml"
    config.write_text(_CONFIG.format(root=served.root, port=port))
    with served.log.open("wb") as log:
        process = subprocess.Popen(
            ["docker-registry", "serve", config], stdout=log, stderr=subprocess.STDOUT
        )
    try:
        _wait(process, served)
        yield served
    finally:
        process.kill()
        process.wait()


def _wait(process: subprocess.Popen[bytes], served: Distribution) -> None:
    deadline = time.monotonic() + WAIT_S
    while True:
        with contextlib.suppress(OSError):
            connection = http.client.HTTPConnection(served.address, timeout=WAIT_S)
            connection.request("GET", "/v2/")
            status = connection.getresponse().status
            connection.close()
            assert status == 200, served.log.read_text()
            return
        assert process.poll() is None, served.log.read_text()
        assert time.monotonic() < deadline, served.log.read_text()
        time.sleep(0.02)
