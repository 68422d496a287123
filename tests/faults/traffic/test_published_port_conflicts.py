"""Tests that the CLI reports, for each host, whether a published port is reachable or in use."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.model.network.ingress import INGRESS_JOB
from tests.e2e.harness import ROOT
from tests.faults.engines import why_no_engines
from tests.faults.networked import networked
from tests.support.sites.rig import Shop, new_shop

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(bool(why_no_engines()), reason=why_no_engines() or "all is there"),
    pytest.mark.variation,
]
FILE = ROOT / "tests" / "e2e" / "cases" / "replicas-one-port.yaml"
LISTENER = "import socket, time; s = socket.create_server(('', 18080)); time.sleep(600)"


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with new_shop(tmp_path) as made:
        yield made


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


def test_cli_explains_that_another_program_is_using_port_80_on_a_node(shop: Shop) -> None:
    cluster = shop.cluster
    cluster.cube("stop", INGRESS_JOB)
    assert f"job {INGRESS_JOB} is stopped" in cluster.cube("why", "shop")
    # Once no job needs the port, other programs can bind it.
    cluster.cube("rm", "--yes", "shop")
    cluster.cube("rm", "--yes", INGRESS_JOB)
    listen = f"import socket; s = socket.create_server(('{cluster.agents[1].host}', 80)); input()"
    taking = cluster.network.wrap(2, [sys.executable, "-c", listen])
    cluster.wait_for("port 80 is free", lambda: not cluster.tasks("proxy"))
    with subprocess.Popen(taking, stdin=subprocess.PIPE) as other:
        try:
            shop.sites.pop()
            shop.run("three")
            cluster.wait_for(
                "it is told",
                lambda: "on n2, another program is using port 80" in cluster.cube("why", "shop"),
            )
        finally:
            other.kill()
