"""Tests that sites get certificates from a real ACME server, even if the leader changes."""

import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from cube.sites.adapters.acme.authority import MODULE
from tests.e2e.harness import TestCluster, wait_for
from tests.support.servers.pebble import Pebble, Site, is_installed

# These tests need root in order to use port 80 and a private hosts file.
pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.variation]

ADDRESS, PORT = "127.80.0.1", 80
SHOP, WWW, NOWHERE = "shop.example.com", "www.example.com", "nowhere.invalid"
JOB = """
name = "shop"
type = "service"
[groups.web]
driver = "process"
count = 0
command = ["sleep", "1000"]
ingress = {sites}
[groups.web.ports.http]
"""


class Proxies:
    """A fake proxy that forwards ACME challenges to the running nodes in turn.

    While `holds_back` is true, challenges from the ACME server are not answered.
    """

    def __init__(self, cluster: TestCluster) -> None:
        self._cluster = cluster
        self.holds_back = False
        self.asked: set[str] = set()
        self._turn = itertools.count()
        self._site = Site(self._answer, ADDRESS, PORT)

    def _answer(self, token: str) -> str | None:
        if self.holds_back and not token.startswith("cube-"):
            return None
        running = self._cluster.running()
        node = running[next(self._turn) % len(running)]
        try:
            text = node.read(f"/.well-known/acme-challenge/{token}").decode()
        except OSError:
            return None
        self.asked.add(node.name)
        return text

    def close(self) -> None:
        self._site.close()


@pytest.fixture
def proxies(cluster: TestCluster, tmp_path: Path) -> Iterator[Proxies]:
    """Yield the fake proxies and make the agents resolve names from a private hosts file."""
    hosts = tmp_path / "hosts"
    hosts.write_text(f"127.0.0.1 localhost\n{ADDRESS} {SHOP} {WWW}\n")
    script = f'mount --bind {hosts} /etc/hosts && exec "$@"'
    cluster.through = ("unshare", "--mount", "sh", "-c", script, "sh")
    made = Proxies(cluster)
    yield made
    made.close()


@pytest.fixture
def authority(tmp_path: Path) -> Iterator[Pebble]:
    if not is_installed():
        pytest.skip("pebble is missing: apt-get install pebble")
    directory = tmp_path / "pebble"
    directory.mkdir()
    made = Pebble(directory, ADDRESS, PORT)
    (directory / "ca.pem").write_text(made.ca_pem)
    yield made
    made.close()


def run(cluster: TestCluster, *sites: str) -> None:
    text = JOB.format(sites=list(sites)).replace("'", '"')
    cluster.cube("run", "--detach", "-", stdin=text.encode())


def certificate(cluster: TestCluster, name: str) -> str:
    """Return the site's certificate status as shown by `cube service ls`."""
    lines = cluster.cube("service", "ls").stdout.splitlines()
    statuses = [line.partition("web.shop")[2] for line in lines if line.startswith(f"{name} ")]
    return "".join(statuses).strip()


def secrets(cluster: TestCluster) -> set[str]:
    return {one["name"] for one in cluster.cube_json("secret", "ls")["items"]}


def order_pids() -> list[int]:
    """Return the pids of the processes that order certificates for this cluster.

    This includes processes left behind by a killed agent.
    """
    found = psutil.process_iter(["cmdline", "environ"])
    worker = os.environ.get("PYTEST_XDIST_WORKER")
    return [
        process.pid
        for process in found
        if MODULE in (process.info["cmdline"] or ())
        and (process.info["environ"] or {}).get("PYTEST_XDIST_WORKER") == worker
    ]


def test_certificate_order_survives_leader_crash_and_is_not_placed_twice(
    cluster: TestCluster, proxies: Proxies, authority: Pebble, tmp_path: Path
) -> None:
    cluster.form(3)
    ca = tmp_path / "pebble" / "ca.pem"
    cluster.cube("cluster", "settings", f"ingress_acme={authority.url}", f"ingress_acme_ca={ca}")
    proxies.holds_back = True
    run(cluster, SHOP)
    wait_for("an order is under way", lambda: authority.orders == 1)
    wait_for("the cluster knows of it", lambda: certificate(cluster, SHOP) == "ordering")
    wait_for("the cluster has it", lambda: "acme/order" in secrets(cluster))
    cluster.leader().kill()
    proxies.asked.clear()
    proxies.holds_back = False
    wait_for("there is a certificate", lambda: certificate(cluster, SHOP).startswith("valid until"))
    assert (authority.orders, authority.accounts) == (1, 1)
    assert secrets(cluster) == {"acme/account", f"cert/{SHOP}"}

    run(cluster, f"{SHOP}/new", WWW, NOWHERE)
    wait_for("so has the next", lambda: certificate(cluster, WWW).startswith("valid until"))
    assert (authority.orders, authority.accounts) == (2, 1)
    lost = f"{NOWHERE} has no address; point its DNS record to a node"
    wait_for("a name is lost", lambda: certificate(cluster, NOWHERE) == f"waiting: {lost}")
    assert f"certificate of {NOWHERE}: waiting: {lost}" in cluster.cube("why", "shop").stdout
    assert proxies.asked == {node.name for node in cluster.running()}
    wait_for("no process of an order is left", lambda: not order_pids())


def test_rotating_the_ca_with_revoke_tokens_option_replaces_site_certificate_and_acme_account(
    cluster: TestCluster, proxies: Proxies, authority: Pebble, tmp_path: Path
) -> None:
    cluster.is_secure = True
    cluster.form(1)
    ca = tmp_path / "pebble" / "ca.pem"
    cluster.cube("cluster", "settings", f"ingress_acme={authority.url}", f"ingress_acme_ca={ca}")
    run(cluster, SHOP)
    wait_for("there is a certificate", lambda: certificate(cluster, SHOP).startswith("valid until"))
    stderr = cluster.cube("cluster", "rotate-ca", "--revoke-tokens", "--yes", timeout_s=200).stderr
    assert f"replaces and revokes these certificates: cert/{SHOP}" in stderr
    wait_for("the old one is revoked", lambda: "certificate_revoked" in cluster.logs())
    assert (authority.orders, authority.accounts) == (2, 2)
    assert "stolen" not in certificate(cluster, SHOP)
