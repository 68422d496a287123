"""Measure the cost of unauthenticated connections to a real agent with TLS and tokens enabled.

The benchmark opens TLS connections that stall or leave their request bodies unfinished. It reports
the agent's memory before, during and after these connections, and whether the agent still answers a
user's request.
"""

import argparse
import contextlib
import resource
import socket
import ssl
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.harness import Node, TestCluster, wait_for

SPARE_FILES = 200  # file descriptors that this process needs in addition to the connections
BODY_BYTES = 1 << 20
HALF_A_HEADER = b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n"
HALF_A_BODY = (
    b"POST /v1/internal/enrol HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n" % BODY_BYTES
) + b" " * (BODY_BYTES - 10)
SETTLE_S = 3.0  # time allowed for the agent to free the closed connections


def open_stalled_connections(node: Node, count: int, payload: bytes) -> list[socket.socket]:
    """Open TLS connections that send `payload` and then stall, and return their sockets.

    The sockets stay open on this side, even if the agent closes them.
    """
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    held: list[socket.socket] = []
    for _ in range(count):
        with contextlib.suppress(OSError):
            plain = socket.create_connection((node.host, node.http), timeout=2)
            held.append(plain)
            held[-1] = context.wrap_socket(plain)
            held[-1].sendall(payload)
    return held


def answered_ms(node: Node) -> float | None:
    started = time.monotonic()
    if node.try_get("/v1/status") is None:
        return None
    return round((time.monotonic() - started) * 1000, 1)


def wave(node: Node, count: int, payload: bytes) -> dict[str, Any]:
    agent = psutil.Process(node.pid)

    def rss_mib() -> float:
        return round(agent.memory_info().rss / (1 << 20), 1)

    before = rss_mib()
    started = time.monotonic()
    held = open_stalled_connections(node, count, payload)
    took_s = round(time.monotonic() - started, 1)
    results: dict[str, Any] = {"connections": count, "made_in_s": took_s}
    try:
        results |= {"open_files": agent.num_fds(), "user_answered_ms": answered_ms(node)}
        results["rss_mib"] = {"before": before, "during": rss_mib()}
    finally:
        for connection in held:
            connection.close()
    time.sleep(SETTLE_S)
    results["rss_mib"]["after"] = rss_mib()
    return results


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench connections", description=__doc__)
    parser.add_argument(
        "--silent", type=int, default=2_000, help="connections that send half a header"
    )
    parser.add_argument(
        "--bodies", type=int, default=600, help="requests whose 1 MiB body is never completed"
    )
    options = parser.parse_args(args)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if max(options.silent, options.bodies) + SPARE_FILES > hard:
        parser.error(
            f"the open file limit is {hard}; use fewer connections, or raise it with ulimit -n"
        )
    with tempfile.TemporaryDirectory(prefix="cube-bench-") as directory:
        cluster = TestCluster(
            Path(directory), {"CUBE_DRIVERS_DOCKER_ENABLED": "off"}, is_secure=True
        )
        try:
            node = cluster.start(cluster.add("n1"))
            wait_for("the node is ready", node.is_ready)
            results: dict[str, Any] = {"silent": wave(node, options.silent, HALF_A_HEADER)}
            results["bodies"] = wave(node, options.bodies, HALF_A_BODY)
            assert node.process is not None
            results["agent_lives"] = node.process.poll() is None
            results["log_bytes"] = node.log.stat().st_size
        finally:
            cluster.stop()
    return results
