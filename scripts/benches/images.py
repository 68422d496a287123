"""Benchmark the cluster's built-in image registry.

`speed` compares one node with Debian's docker-registry, on the same disk over plain HTTP. In
`spread`, ten hosts (network namespaces) pull one layer at the same time. It reports the bytes sent
by each host, the duration and the agents' memory usage.
"""

import argparse
import contextlib
import hashlib
import http.client
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil

from cube.model.images.manifests import OCI_IMAGE
from cube.model.images.repository import digest_of
from tests.e2e.harness import TestCluster, wait_for
from tests.faults.cluster import FaultCluster
from tests.faults.networks import Hosts, inside
from tests.support.ports import free_ports
from tests.support.pushing import CONFIG, LAYER, descriptor

PIECE_BYTES = 1 << 20
BYTES = "application/octet-stream"
REGISTRY_PORT = 7705  # default of the [images] port setting
REPOSITORY = "bench/layer"
PARTS = ("speed", "spread")
REGISTRY_CONFIG = """
version: 0.1
storage: {{filesystem: {{rootdirectory: {root}}}, delete: {{enabled: true}}}}
http: {{addr: "127.0.0.1:{port}"}}
"""
# A script that downloads a blob and discards it. It runs on the host that pulls the blob.
READER = """
import http.client, sys
link = http.client.HTTPConnection(sys.argv[1], timeout=600)
link.request("GET", sys.argv[2], headers={"Authorization": f"Bearer {sys.argv[4]}"})
answer = link.getresponse()
assert answer.status == 200, answer.read()
size = 0
while piece := answer.read(1 << 20): size += len(piece)
assert size == int(sys.argv[3]), size
"""


def make_blob(path: Path, mib: int) -> str:
    """Write a blob of random bytes to `path`, and return its digest."""
    digest = hashlib.sha256()
    with path.open("wb") as file:
        for _ in range(mib):
            piece = os.urandom(PIECE_BYTES)
            digest.update(piece)
            file.write(piece)
    return f"sha256:{digest.hexdigest()}"


def push(where: str, blob: Path, digest: str, token: str = "") -> None:
    """Push a single-layer image as Docker does: POST, one PATCH, PUT, and then the manifest.

    Cube confirms the manifest once the whole image is stored on two nodes.
    """
    login = {"Authorization": f"Bearer {token}"} if token else {}
    with contextlib.closing(http.client.HTTPConnection(where, timeout=600)) as connection:

        def ask(method: str, path: str, body: Any = None, type_: str = BYTES) -> str:
            headers = {"Content-Type": type_} if body else {}
            connection.request(method, path, body, headers | login)
            answer = connection.getresponse()
            response_body = answer.read()
            assert answer.status in (201, 202), (method, path, answer.status, response_body)
            location = answer.headers["Location"]
            return location.partition(where)[2] or location

        def send(body: Any, digest: str) -> None:
            location = ask("PATCH", ask("POST", f"/v2/{REPOSITORY}/blobs/uploads/"), body)
            ask("PUT", f"{location}{'&' if '?' in location else '?'}digest={digest}")

        connection.blocksize = PIECE_BYTES
        with blob.open("rb") as file:
            send(file, digest)
        config = b"{}"
        send(config, digest_of(config))
        layer = {"mediaType": LAYER, "digest": digest, "size": blob.stat().st_size}
        manifest = {
            "schemaVersion": 2, "mediaType": OCI_IMAGE, "config": descriptor(config, CONFIG),
            "layers": [layer],
        }  # fmt: skip
        ask("PUT", f"/v2/{REPOSITORY}/manifests/1", json.dumps(manifest).encode(), OCI_IMAGE)


def download(where: str, digest: str) -> None:
    with contextlib.closing(http.client.HTTPConnection(where, timeout=600)) as connection:
        connection.request("GET", f"/v2/{REPOSITORY}/blobs/{digest}")
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        while answer.read(PIECE_BYTES):
            pass


@contextlib.contextmanager
def debian_registry(directory: Path) -> Iterator[str]:
    [port] = free_ports(1)
    config = directory / "registry.yml"
    config.write_text(REGISTRY_CONFIG.format(root=directory / "registry", port=port))
    with subprocess.Popen(
        ["docker-registry", "serve", str(config)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as process:
        try:
            where = f"127.0.0.1:{port}"
            wait_for("docker-registry answers", lambda: is_responding(where))
            yield where
        finally:
            process.terminate()


def is_responding(where: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(where, timeout=2)) as connection:
        try:
            connection.request("GET", "/v2/")
            return connection.getresponse().status == 200
        except OSError:
            return False


def speed(directory: Path, mib: int, times: int) -> dict[str, Any]:
    """Measure push and pull rates of Cube and docker-registry alternately, with fresh blobs."""
    cluster = TestCluster(directory, {"CUBE_DRIVERS_DOCKER_ENABLED": "off"})
    rates: dict[str, list[float]] = {}

    def timed(name: str, work: Callable[[], None]) -> None:
        started = time.monotonic()
        work()
        rates.setdefault(name, []).append(mib * 1.048576 / (time.monotonic() - started))

    try:
        cluster.form(1)
        with debian_registry(directory) as registry_address:
            blob = directory / "blob"
            for _ in range(times):
                digest = make_blob(blob, mib)
                for name, where in (
                    ("cube", cluster.nodes[0].address),
                    ("docker-registry", registry_address),
                ):
                    timed(f"{name}_push_mb_per_s", lambda w=where: push(w, blob, digest))  # type: ignore[misc]  # noqa: B023
                    timed(f"{name}_pull_mb_per_s", lambda w=where: download(w, digest))  # type: ignore[misc]  # noqa: B023
    finally:
        cluster.stop()
    results: dict[str, Any] = {name: summary(values) for name, values in rates.items()}
    for way in ("push", "pull"):
        cube_rates, others = (
            rates[f"{name}_{way}_mb_per_s"] for name in ("cube", "docker-registry")
        )
        results[f"{way}_ratio"] = round(
            statistics.median(cube_rates) / statistics.median(others), 2
        )
    return results


def summary(values: list[float]) -> dict[str, float]:
    return {
        "n": len(values),
        "min": round(min(values)),
        "median": round(statistics.median(values)),
        "max": round(max(values)),
    }


def spread(directory: Path, mib: int, hosts: int) -> dict[str, Any]:
    """Push a layer to the first host, then have all hosts pull it concurrently from their own agents."""
    network = Hosts(hosts)
    cluster = FaultCluster(
        directory, network, {"CUBE_RAFT_VOTERS": "9"}
    )  # set the number of voters to 9, which is the number that form() waits for
    try:
        cluster.form(hosts)
        blob = directory / "blob"
        digest = make_blob(blob, mib)
        token = (cluster.agents[0].directory / "operator-token").read_text().strip()
        idle = {agent.name: memory(agent.process) for agent in cluster.agents}
        sent = [sent_bytes(network, number) for number in range(1, hosts + 1)]
        # open this thread's sockets in the first host's network namespace
        with inside(network.space(1)):
            push(f"127.0.0.1:{REGISTRY_PORT}", blob, digest, token)
        after_push = [sent_bytes(network, number) for number in range(1, hosts + 1)]
        started = time.monotonic()
        readers = [
            subprocess.Popen(
                network.wrap(number, [
                    sys.executable, "-c", READER, f"127.0.0.1:{REGISTRY_PORT}",
                    f"/v2/{REPOSITORY}/blobs/{digest}", str(mib << 20), token,
                ])
            )
            for number in range(1, hosts + 1)
        ]  # fmt: skip
        peak = dict(idle)
        while any(reader.poll() is None for reader in readers):
            for agent in cluster.agents:
                peak[agent.name] = max(peak[agent.name], memory(agent.process))
            time.sleep(0.2)
        took_s = time.monotonic() - started
        assert not any(reader.returncode for reader in readers)
        at_end = [sent_bytes(network, number) for number in range(1, hosts + 1)]
        return {
            "layer_mib": mib,
            "push_sent_mib": [
                round((b - a) / PIECE_BYTES) for a, b in zip(sent, after_push, strict=True)
            ],
            "pull_sent_mib": [
                round((b - a) / PIECE_BYTES) for a, b in zip(after_push, at_end, strict=True)
            ],
            "pull_s": round(took_s, 1),
            "rss_idle_mib": [round(value / PIECE_BYTES) for value in idle.values()],
            "rss_peak_mib": [round(value / PIECE_BYTES) for value in peak.values()],
        }
    finally:
        cluster.close()


def differences(before: list[int], after: list[int]) -> list[int]:
    return [round((b - a) / PIECE_BYTES) for a, b in zip(before, after, strict=True)]


def memory(process: subprocess.Popen[bytes] | None) -> int:
    assert process is not None
    return int(psutil.Process(process.pid).memory_info().rss)


def sent_bytes(network: Hosts, number: int) -> int:
    """Return the total number of bytes that the host has sent to other hosts."""
    output = subprocess.run(
        network.wrap(number, ["cat", "/proc/net/dev"]), capture_output=True, text=True, check=True
    ).stdout
    [line] = [line for line in output.splitlines() if line.strip().startswith("eth0:")]
    return int(line.split()[9])


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench images", description=__doc__)
    parser.add_argument("parts", nargs="*", default=PARTS, choices=PARTS)
    parser.add_argument("--times", type=int, default=5)
    parser.add_argument("--mib", type=int, default=512, help="size of the layer")
    parser.add_argument("--hosts", type=int, default=10)
    options = parser.parse_args(args)
    results: dict[str, Any] = {}
    for part in options.parts:
        with tempfile.TemporaryDirectory(prefix="cube-bench-") as directory:
            if part == "speed":
                results[part] = speed(Path(directory), options.mib, options.times)
            else:
                results[part] = spread(Path(directory), options.mib, options.hosts)
    return results
