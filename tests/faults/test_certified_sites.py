"""Tests that sites get trusted certificates, with real proxies and an external ACME server."""

from __future__ import annotations

import contextlib
import ssl
from pathlib import Path

import pytest

from tests.faults.cluster import Agent
from tests.faults.engines import HostsWithEngines
from tests.faults.networked import Networked, networked
from tests.faults.proxies import IMAGE, import_proxy
from tests.faults.test_sites import HOST, JOB
from tests.support.pebble import Pebble
from tests.support.programs import require

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]
OUTSIDE = "10.99.0.250"


def is_trusted(cluster: Networked, agent: Agent, context: ssl.SSLContext) -> bool:
    """Return True if a browser connecting to this host would trust the site's certificate."""
    try:
        with contextlib.closing(cluster.network.dial(agent.host, 443, 10)) as sock:
            context.wrap_socket(sock, server_hostname=HOST).close()
    except OSError:  # This also catches SSLError.
        return False
    return True


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make agents resolve the site's name to both hosts, as DNS would."""
    file = tmp_path / "hosts"
    file.write_text(f"127.0.0.1 localhost\n10.99.0.1 {HOST}\n10.99.0.2 {HOST}\n")
    script = f'mount --bind {file} /etc/hosts && exec "$@"'
    wrap = HostsWithEngines.wrap

    def wrapped(self: HostsWithEngines, number: int, command: list[str]) -> list[str]:
        if "agent" in command:
            command = ["unshare", "--mount", "sh", "-c", script, "sh", *command]
        return wrap(self, number, command)

    monkeypatch.setattr(HostsWithEngines, "wrap", wrapped)


@pytest.mark.usefixtures("hosts")
def test_ingress_proxy_on_every_node_presents_a_trusted_acme_certificate(tmp_path: Path) -> None:
    require("caddy", "pebble")
    with networked(2) as cluster:
        for agent in cluster.agents:
            import_proxy(cluster.network.engine(agent.number))
        with cluster.network.outside():
            authority = Pebble(tmp_path, cluster.agents[1].host, 80, OUTSIDE)
            root = authority.root()
        try:
            (tmp_path / "ca.pem").write_text(authority.ca_pem)
            cluster.cube(
                "cluster",
                "settings",
                f"ingress_image={IMAGE}",
                f"ingress_acme={authority.url}",
                f"ingress_acme_ca={tmp_path / 'ca.pem'}",
            )
            file = tmp_path / "shop.toml"
            file.write_text(JOB.format(text="one"))
            cluster.cube("run", str(file))
            context = ssl.create_default_context(cadata=root)
            cluster.wait_for(
                "browsers trust it on every node",
                lambda: all([is_trusted(cluster, agent, context) for agent in cluster.agents]),
            )
            print(cluster.cube("service", "ls"), cluster.cube("why", "shop"))
            assert authority.orders == 1
        finally:
            authority.close()
