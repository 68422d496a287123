"""Tests that sites get trusted certificates, with real proxies, and an external authority and DNS."""

import base64
import contextlib
import http.client
import json
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.faults.cluster import Agent
from tests.faults.engines import resolving_with
from tests.faults.networked import Networked, networked
from tests.faults.traffic.proxies import IMAGE, import_proxy
from tests.support.programs import require
from tests.support.servers.bind import Bind
from tests.support.servers.pebble import Pebble
from tests.support.sites.rig import HOST, JOB

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]
OUTSIDE = "10.99.0.250"
DASHBOARD = "cube.example.com"
RECORDS = "".join(f"{name} A 10.99.0.{number}\n" for name in ("shop", "cube") for number in (1, 2))


class World(NamedTuple):
    cluster: Networked
    bind: Bind
    authority: Pebble
    root: Path  # the file with the certificate that browsers trust

    def connect(self, agent: Agent, name: str) -> ssl.SSLSocket:
        """Connect to the host as a browser that verifies the name. May raise OSError."""
        context = ssl.create_default_context(cafile=self.root)
        with contextlib.closing(self.cluster.network.dial(agent.host, 443, 15)) as sock:
            return context.wrap_socket(sock, server_hostname=name)

    def await_trust(self, name: str, unlike: bytes | None = None) -> bytes | None:
        """Wait until all nodes show a trusted certificate other than `unlike`, and return it."""

        def shown(agent: Agent) -> bytes | None:
            with contextlib.suppress(OSError), self.connect(agent, name) as sock:
                return sock.getpeercert(binary_form=True)
            return None

        found: list[bytes | None] = []

        def is_trusted() -> bool:
            found[:] = map(shown, self.cluster.agents)
            return None not in found and unlike not in found

        self.cluster.wait_for(f"browsers trust {name} on every node", is_trusted)
        return found[0]

    def ask(
        self,
        agent: Agent,
        name: str,
        path: str,
        headers: dict[str, str] | None = None,
        body: str = "",
    ) -> tuple[int, str]:
        with contextlib.closing(http.client.HTTPConnection(name)) as connection:
            connection.sock = self.connect(agent, name)
            connection.request("POST" if body else "GET", path, body or None, headers or {})
            answer = connection.getresponse()
            return answer.status, answer.read().decode().strip()


@pytest.fixture
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    require("caddy", "pebble", "named")
    directory = tmp_path_factory.mktemp("certified")
    with contextlib.ExitStack() as stack:
        stack.enter_context(resolving_with(directory, OUTSIDE))
        cluster = stack.enter_context(networked(2))
        for agent in cluster.agents:
            import_proxy(cluster.network.engine(agent.number))
        outside = cluster.network.outside
        bind = Bind(directory, OUTSIDE, 53, zone="example.com", records=RECORDS, where=outside)
        stack.callback(bind.close)
        with outside():
            authority = Pebble(directory, OUTSIDE, 80, OUTSIDE, resolver=f"{OUTSIDE}:53")
            stack.callback(authority.close)
            (directory / "root.pem").write_text(authority.root())
        (directory / "ca.pem").write_text(authority.ca_pem)
        acme = f"ingress_acme={authority.url}", f"ingress_acme_ca={directory / 'ca.pem'}"
        cluster.cube("cluster", "settings", f"ingress_image={IMAGE}", *acme)
        yield World(cluster, bind, authority, directory / "root.pem")


@pytest.mark.variation
def test_dashboard_is_served_with_a_trusted_certificate_behind_a_closed_firewall(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, (first, second) = world.cluster, world.cluster.agents
    for agent in cluster.agents:  # as if the API's port were open only to the other hosts
        rule = ("INPUT", "-p", "tcp", "--dport", agent.address.rpartition(":")[2])
        cluster.run(
            agent.number,
            "iptables",
            "-A",
            *rule,
            "!",
            "-s",
            "10.99.0.0/24",
            "!",
            "-i",
            "lo",
            "-j",
            "DROP",
        )
    cluster.cube("cluster", "settings", f"dashboard_site={DASHBOARD}")
    world.await_trust(DASHBOARD)
    assert DASHBOARD in cluster.cube("service", "ls")
    token = cluster.cube("token", "create", "--role", "operator").strip()
    monkeypatch.setenv("CUBE_TOKEN", token)
    monkeypatch.setenv("SSL_CERT_FILE", str(world.root))
    page, _, code = json.loads(cluster.cube("ui", "-o", "json"))["url"].partition("#sign-in=")
    assert page == f"https://{DASHBOARD}/ui/"
    browser = {"Origin": f"https://{DASHBOARD}", "Content-Type": "application/json"}
    _, answer = world.ask(second, DASHBOARD, "/v1/sign-in", browser, json.dumps({"code": code}))
    assert json.loads(answer) == {"token": token}
    assert world.ask(first, DASHBOARD, "/v1/jobs")[0] == 401
    assert world.ask(first, DASHBOARD, "/v1/internal/ca")[0] == 404
    proof = base64.urlsafe_b64encode(token.encode()).decode().rstrip("=")
    terminal = browser | {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
        "Sec-WebSocket-Protocol": f"cube.exec, cube.token.{proof}",
    }
    [task, *_] = cluster.tasks("proxy")
    assert world.ask(first, DASHBOARD, f"/v1/tasks/{task['id']}/exec", terminal)[0] == 101
    signed_in = browser | {"Authorization": f"Bearer {token}", "X-Forwarded-For": "192.0.2.1"}
    assert world.ask(first, DASHBOARD, "/v1/tokens", signed_in, '{"role": "viewer"}')[0] == 201
    events = cluster.cube("events", "--topic", "audit").splitlines()
    assert OUTSIDE in [line for line in events if "create token" in line][-1], events


def test_ingress_proxy_on_every_node_presents_a_trusted_acme_certificate(
    world: World, tmp_path: Path
) -> None:
    before = world.authority.orders
    file = tmp_path / "shop.toml"
    file.write_text(JOB.format(text="one"))
    world.cluster.cube("run", str(file))
    world.await_trust(HOST)
    assert world.authority.orders == before + 1
    partly = f"{HOST} would fail for some visitors without n1 or n2"
    world.cluster.wait_for("the name is resolved", lambda: partly in world.cluster.cube("status"))


@pytest.mark.variation
def test_wildcard_gets_a_trusted_certificate_through_dns_and_then_a_new_one(
    world: World, tmp_path: Path
) -> None:
    cluster, name = world.cluster, "any.apps.example.com"
    (tmp_path / "credentials").write_text(world.bind.credentials)
    cluster.cube("secret", "set", "dns/credentials", str(tmp_path / "credentials"))
    cluster.cube("cluster", "settings", *world.bind.settings)
    text = JOB.format(text="any").replace('"shop"', '"apps"').replace("count = 2", "count = 1")
    sites = f'["{HOST}", "www.example.com/docs"]'
    (tmp_path / "apps.toml").write_text(text.replace(sites, '"*.apps.example.com"'))
    cluster.cube("run", str(tmp_path / "apps.toml"))
    first = world.await_trust(name)
    cluster.cube("secret", "rm", "--yes", "cert/*.apps.example.com")
    world.await_trust(name, unlike=first)
    assert world.ask(cluster.agents[1], name, "/") == (200, "any")
    challenge = "_acme-challenge.apps.example.com"
    cluster.wait_for("the TXT record is gone", lambda: not world.bind.lookup(challenge, "TXT"))
