"""Tests that hosts behind NAT routers, which do no hairpin NAT, form a cluster and serve sites."""

import contextlib
import http.client
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from cube.model.paths import CA_FILE
from tests.faults.cluster import Agent, FaultCluster
from tests.faults.engines import HostsWithEngines, why_no_engines
from tests.faults.networked import INTERFACE, Networked
from tests.faults.networks import Hosts, why_no_hosts
from tests.faults.traffic.proxies import IMAGE, UNVERIFIED_TLS, import_proxy
from tests.raft.disks import directory_for_disks
from tests.support.programs import require

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.variation]
SITE = "shop.example.com"
PAGE_BYTES = 1_000_000  # needs many full packets
FAILURE_TIMEOUT_S = 120

# The site's only task is on n2, so that n1 has to use the tunnel.
JOB = f"""
name = "shop"
type = "service"
[groups.web]
image = "busybox"
ingress = ["{SITE}"]
command = ["sh", "-c", "cd /tmp; head -c {PAGE_BYTES} /dev/zero >index.html; exec httpd -f -p 80"]
stop_timeout = "100ms"
placement.constraints = [{{ attribute = "node.name", operator = "==", value = "n2" }}]
update.min_healthy = "0s"
ports.http = {{ target = 80, publish = 8080 }}
checks = [{{ name = "up", type = "http", port = "http", interval = "200ms" }}]
"""


class NatCluster(Networked):
    """A cluster whose agents get no address unless a test passes one."""

    def _address_arguments(self, node: Agent) -> list[str]:
        return []


@contextlib.contextmanager
def cluster_on(network: Hosts, **environment: str) -> Iterator[NatCluster]:
    with (
        directory_for_disks() as directory,
        contextlib.closing(NatCluster(directory, network, environment)) as cluster,
    ):
        yield cluster
        cluster.check_logs()


def new_token(cluster: FaultCluster, uses: int) -> None:
    body = {"uses": uses}
    cluster.token = cluster.agents[0].call("POST", "/v1/cluster/join-tokens", body)["token"]


def failure_of(agent: Agent, code: int = 2) -> str:
    """Wait for the agent to fail, and return its error message."""
    assert agent.process is not None
    assert agent.process.wait(FAILURE_TIMEOUT_S) == code
    agent.process = None
    return "\n".join(agent.log_lines()).rpartition("error: ")[2]


def addresses(cluster: FaultCluster) -> dict[str, tuple[str, str]]:
    nodes = cluster.agents[0].get("/v1/nodes")["items"]
    return {node["name"]: (node["http_address"], node["public"]) for node in nodes}


def test_failed_join_names_the_remedy_and_its_token_works_once_that_is_applied() -> None:
    if reason := why_no_hosts():
        pytest.skip(reason)
    network = Hosts(4, nat=(1, 2, 3))
    with cluster_on(network) as cluster:
        first, closed, half_open, public = (cluster.add() for _ in range(4))
        private = ["--advertise", "192.168.1.2", "--public", "10.99.0.1"]
        cluster.wait_ready(cluster.start(first, arguments=private))
        new_token(cluster, uses=3)
        network.forward(2, [])
        network.forward(3, ["7700/tcp", "7702/tcp"])
        for agent in (closed, half_open, public):
            cluster.start(agent, first)

        error = failure_of(public)
        assert "cannot reach node n1 at 192.168.1.2" in error
        assert "--advertise 10.99.0.1 " in error
        error = failure_of(closed)
        assert "10.99.0.2 on 7700/tcp, 7701/tcp, 7702/tcp, 7702/udp" in error
        assert "--advertise" in error and "VPN" in error
        assert "10.99.0.3 on 7701/tcp, 7702/udp;" in failure_of(half_open)
        tokens = first.get("/v1/cluster/join-tokens")["items"]
        assert not any(token["used_by"] for token in tokens)

        first.terminate()
        cluster.wait_ready(cluster.start(first, arguments=["--advertise", "10.99.0.1"]))
        network.forward(2)
        network.forward(3)
        for agent in (closed, half_open, public):
            cluster.start(agent, first)
        cluster.wait_for("all nodes are ready", lambda: cluster.all_ready(4))
        expected = {f"n{n}": (f"10.99.0.{n}:7700", f"10.99.0.{n}") for n in (1, 2, 3, 4)}
        assert addresses(cluster) == expected

        # The learned address outlasts a restart, which also brings a new public address.
        closed.terminate()
        cluster.wait_ready(cluster.start(closed, arguments=["--public", "two.example.com"]))
        expected["n2"] = ("10.99.0.2:7700", "two.example.com")
        cluster.wait_for("n2 has its public address", lambda: addresses(cluster) == expected)
        context = ssl.create_default_context(cafile=first.directory / CA_FILE)
        context.wrap_socket(closed.dial(20), server_hostname="two.example.com").close()

        # A copy of n2's data directory on another host must not run as n2.
        half_open.kill()
        shutil.rmtree(half_open.directory)
        shutil.copytree(
            closed.directory, half_open.directory, ignore=shutil.ignore_patterns("raft")
        )
        assert "is already running at 10.99.0.2:7700" in failure_of(cluster.start(half_open), 1)


def is_served(agent: Agent) -> bool:
    """Return True if a client gets the whole page from the site and from the published port."""
    for port in (443, 8080):
        with contextlib.closing(http.client.HTTPConnection(SITE)) as connection:
            try:
                connection.sock = agent.network.dial(agent.host, port, 3)
                if port == 443:
                    connection.sock = UNVERIFIED_TLS.wrap_socket(
                        connection.sock, server_hostname=SITE
                    )
                connection.request("GET", "/")
                if len(connection.getresponse().read()) != PAGE_BYTES:
                    return False
            except OSError, http.client.HTTPException:
                return False
    return True


def connect_by_vpn(network: Hosts) -> None:
    """Give hosts 1 and 2 the addresses 100.64.0.N on a link with the MTU of a VPN."""
    one, two = network.space(1), network.space(2)
    commands = [f"-n {one} link add vpn type veth peer vpn netns {two}"]
    for number, space in ((1, one), (2, two)):
        commands.append(f"-n {space} address add 100.64.0.{number}/24 dev vpn")
        commands.append(f"-n {space} link set vpn mtu 1280 up")
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


@pytest.mark.docker
def test_site_is_served_across_hosts_behind_nat_and_then_across_a_vpn(tmp_path: Path) -> None:
    require("caddy")
    if reason := why_no_engines():
        pytest.skip(reason)
    network = HostsWithEngines(2, nat=True)
    with cluster_on(
        network,
        CUBE_DRIVERS_DOCKER_ENABLED="on",
        CUBE_CLUSTER_NODE_GRACE="60s",
        CUBE_NETWORK_INTERFACE=INTERFACE,
    ) as cluster:
        first, second = cluster.add(), cluster.add()
        cluster.wait_ready(cluster.start(first, arguments=["--advertise", "10.99.0.1"]))
        new_token(cluster, uses=1)
        cluster.start(second, first)
        for number in (1, 2):
            import_proxy(network.engine(number))
        cluster.wait_for("both nodes are ready", lambda: cluster.all_ready(2))

        def cube(*args: str) -> str:
            """Run a command on the first host, where it must find the agent by itself."""
            python = ["env", f"CUBE_DATA_DIR={first.directory}", sys.executable]
            command = network.wrap(1, [*python, "-m", "cube", *args])
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            return done.stdout + done.stderr

        cube("cluster", "settings", f"ingress_image={IMAGE}", "ingress_acme=off")
        (tmp_path / "shop.toml").write_text(JOB)
        assert "http://10.99.0.1:8080/" in cube("run", "--yes", str(tmp_path / "shop.toml"))
        for agent in cluster.agents:
            cluster.wait_for(f"{agent.name} serves the site", partial(is_served, agent))
        cluster.wait_for("the proxies are healthy", lambda: len(cluster.homes("proxy")) == 2)

        connect_by_vpn(network)
        for agent in cluster.agents:
            agent.terminate()
            network.forward(agent.number, ["443/tcp", "8080/tcp", "7700/tcp"])
        for agent in cluster.agents:
            vpn = ["--advertise", f"100.64.0.{agent.number}", "--join", "100.64.0.1"]
            cluster.start(agent, arguments=[*vpn, "--public", agent.host])
        expected = {f"n{n}": (f"100.64.0.{n}:7700", f"10.99.0.{n}") for n in (1, 2)}
        cluster.wait_ready(first)
        cluster.wait_for("both nodes have moved", lambda: addresses(cluster) == expected)
        for agent in cluster.agents:
            cluster.wait_for(f"{agent.name} serves the site", partial(is_served, agent))
        assert "http://10.99.0.1:8080/" in cube("run", "--yes", str(tmp_path / "shop.toml"))
