"""Tests that the CLI reports, for each host, whether a published port is reachable or in use."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.e2e.harness import ROOT
from tests.faults.engines import why_no_engines
from tests.faults.networked import networked

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(bool(why_no_engines()), reason=why_no_engines() or "all is there"),
]
FILE = ROOT / "tests" / "e2e" / "cases" / "replicas-one-port.yaml"
LISTENER = "import socket, time; s = socket.create_server(('', 18080)); time.sleep(600)"


def test_cli_reports_the_node_on_which_a_published_port_is_already_in_use() -> None:
    with networked(2) as cluster:
        other = subprocess.Popen(cluster.network.wrap(2, [sys.executable, "-c", LISTENER]))
        try:
            output = cluster.cube("run", str(FILE))
            assert ":18080/" in output
            cluster.wait_for(
                "the port is told to be taken",
                lambda: "another program uses it there" in cluster.cube("why", "cases"),
            )
            assert "on every node except" in cluster.cube("status", "cases")
            assert "10." in cluster.cube("service", "resolve", "vote")
        finally:
            other.kill()
            other.wait()
