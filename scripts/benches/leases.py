"""Measure a protected service's outage while the hosts' links lose packets. Requires root.

The client's own link is sound, and it asks the service's host four times a second. Packets are lost
for a minute, and the requests continue for 15 seconds longer. All settings have their defaults.
"""

import argparse
import contextlib
import json
import sys
import time
from typing import Any

from cube.config.settings import ClusterSection
from tests.e2e.harness import wait_for
from tests.faults.engines import why_no_engines
from tests.faults.networked import Networked, networked
from tests.support.protection import is_protected

HOSTS = 3
PORT = 8099
LOSS_S = 60
RECOVERY_S = 15
REQUEST_INTERVAL_S = 0.25
REQUEST_TIMEOUT_S = 1
TIMEOUT_S = 300
_SERVER = "echo ok >/data/index.html; httpd -h /data; while sleep 1; do date >/data/now; done"
_WEB = {
    "image": "busybox",
    "init": True,
    "restart": "always",
    "ports": [f"{PORT}:80"],
    "volumes": ["data:/data"],
    "command": ["sh", "-c", _SERVER],
}
_PROJECT = {
    "name": "shop",
    "x-cube": {"max_loss": "1m"},
    "services": {"web": _WEB},
    "volumes": {"data": None},
}


def _is_served(cluster: Networked, host: int) -> bool:
    hosts = cluster.network
    try:
        with hosts.dial(hosts.address(host), PORT, REQUEST_TIMEOUT_S) as client:
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return b" 200 " in client.makefile("rb").readline()
    except OSError:
        return False


def _failures_during(cluster: Networked, host: int, duration_s: float) -> list[float]:
    """Keep sending requests, and return the seconds from each failed one to the next request."""
    failures_s = []
    end_s = time.monotonic() + duration_s
    while (sent_s := time.monotonic()) < end_s:
        is_served = _is_served(cluster, host)
        time.sleep(REQUEST_INTERVAL_S)
        if not is_served:
            failures_s.append(time.monotonic() - sent_s)
    return failures_s


def _home(cluster: Networked) -> int:
    listed = wait_for("n1 answers", lambda: cluster.agents[0].try_get("/v1/volumes") or {})
    return int(listed["items"][0]["node_name"].removeprefix("n"))


def _measure(cluster: Networked, percent: int) -> dict[str, Any]:
    wait_for("shop is protected", lambda: is_protected(cluster.agents[0], "shop"), TIMEOUT_S)
    home = _home(cluster)
    wait_for("shop answers", lambda: _is_served(cluster, home), TIMEOUT_S)
    cluster.network.heal()  # creates the firewall chain
    cluster.network.lose(percent)
    failures_s = _failures_during(cluster, home, LOSS_S)
    cluster.network.heal()
    failures_s += _failures_during(cluster, home, RECOVERY_S)
    return {
        "failed_requests": len(failures_s),
        "outage_s": round(sum(failures_s), 1),
        "has_moved": _home(cluster) != home,
    }


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench leases", description=__doc__)
    parser.add_argument("--percent", type=int, nargs="+", default=[20, 30, 50])
    parser.add_argument("--runs", type=int, default=3, help="the number of runs at each rate")
    options = parser.parse_args(args)
    if reason := why_no_engines():
        raise SystemExit(f"cannot simulate hosts: {reason}")
    grace = f"{ClusterSection().node_grace_ms}ms"  # the tests' clusters wait longer
    with (
        contextlib.redirect_stdout(sys.stderr),
        networked(HOSTS, CUBE_CLUSTER_NODE_GRACE=grace) as cluster,
    ):
        file = cluster.directory / "compose.yaml"
        file.write_text(json.dumps(_PROJECT))
        cluster.cube("run", "--yes", str(file), timeout_s=TIMEOUT_S)
        return {
            f"{percent} % lost": [_measure(cluster, percent) for _ in range(options.runs)]
            for percent in options.percent
        }
