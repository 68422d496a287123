"""Runs Debian's `docker-registry` on loopback as a third-party registry for tests."""

import contextlib
import http.client
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.programs import require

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
    """A running `docker-registry` that listens at `address` and stores its files in `root`."""

    def __init__(self, home: Path, port: int) -> None:
        self.port, self.address = port, f"127.0.0.1:{port}"
        self.root, self.log = home / "registry", home / "registry.log"

    def copy(self, source: str, name: str) -> None:
        """Copy an image from another loopback registry to this one as `name`, keeping its digest."""
        subprocess.run(
            ["skopeo", "copy", "--all", "--preserve-digests", "--src-tls-verify=false",
             "--dest-tls-verify=false", f"docker://{source}", f"docker://{self.address}/{name}"],
            check=True, capture_output=True,
        )  # fmt: skip

    def asked(self, method: str = "GET") -> list[str]:
        """Return the paths that were successfully requested with `method`."""
        found = _REQUEST.findall(self.log.read_text())
        return [path for verb, path, status in found if verb == method and status.startswith("2")]

    def blobs_sent(self) -> int:
        return sum("/blobs/" in path for path in self.asked())

    def lose_blob(self, digest: str) -> None:
        """Delete a blob's data, to simulate a blob that no node has."""
        hexadecimal = digest.removeprefix("sha256:")
        shutil.rmtree(self.root / "docker/registry/v2/blobs/sha256" / hexadecimal[:2] / hexadecimal)


@contextlib.contextmanager
def distribution(home: Path, port: int = 0) -> Iterator[Distribution]:
    """Start a registry and yield it once it responds.

    Skip the test if `docker-registry` is not installed.
    """
    require(*PROGRAMS)
    port = port or free_ports(1)[0]
    registry = Distribution(home, port)
    config = home / "registry.yml"
    config.write_text(_CONFIG.format(root=registry.root, port=port))
    with registry.log.open("wb") as log:
        process = subprocess.Popen(
            ["docker-registry", "serve", config], stdout=log, stderr=subprocess.STDOUT
        )
    try:
        _wait(process, registry)
        yield registry
    finally:
        process.kill()
        process.wait()


def _wait(process: subprocess.Popen[bytes], registry: Distribution) -> None:
    deadline = time.monotonic() + WAIT_S
    while True:
        with contextlib.suppress(OSError):
            connection = http.client.HTTPConnection(registry.address, timeout=WAIT_S)
            connection.request("GET", "/v2/")
            status = connection.getresponse().status
            connection.close()
            assert status == 200, registry.log.read_text()
            return
        assert process.poll() is None, registry.log.read_text()
        assert time.monotonic() < deadline, registry.log.read_text()
        time.sleep(0.02)
