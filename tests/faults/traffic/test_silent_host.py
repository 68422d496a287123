"""Tests that a site stays reachable, by DNS and by its floating address, when a host goes away.

They print how long that took. tests/unit/sites checks the limits in virtual time.
"""

import contextlib
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from cube.network.adapters.linux.host import is_local
from tests.faults.cluster import Agent
from tests.faults.engines import resolving_with
from tests.faults.networked import Networked, networked
from tests.faults.networks import CLIENTS, inside
from tests.faults.traffic.proxies import IMAGE, import_proxy
from tests.faults.traffic.visitor import CONNECT_TIMEOUT_S, Visitor
from tests.support.programs import require
from tests.support.servers.bind import ZONE, Bind
from tests.support.servers.receivers import Inbox, webhook

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]
HOST, ADDRESS = f"shop.{ZONE}", "10.99.0.100"
MANUAL_HOST = "manual.example.org"  # its records lead to all hosts, and Cube does not keep them
DEAD_NAME = f"{MANUAL_HOST} points to a node that is down"
PORT, TTL_S = 8080, 2

JOB = f"""
name = "shop"
type = "service"
[groups.web]
image = "busybox"
count = 3
ingress = ["{HOST}", "{MANUAL_HOST}"]
command = ["sh", "-c", "mkdir /tmp/w; echo open >/tmp/w/index.html; exec httpd -f -p 80 -h /tmp/w"]
stop_timeout = "1s"
update.min_healthy = "0s"
ports.http = {{ target = 80, publish = {PORT} }}
checks = [{{ name = "up", type = "http", port = "http", interval = "500ms" }}]
"""


class Shop:
    """A site on three hosts. `shared` lists each moment at which two hosts had the address."""

    def __init__(self, cluster: Networked, bind: Bind, inbox: Inbox) -> None:
        self.cluster, self.bind, self.inbox = cluster, bind, inbox
        self.shared: list[list[str]] = []

    def holders(self) -> list[Agent]:
        """Return the agents whose hosts have the address, according to their kernels."""

        def has_it(agent: Agent) -> bool:
            with inside(self.cluster.network.space(agent.number)):
                return is_local(ADDRESS)

        # Look twice, because the address may have moved between two hosts' answers.
        return list(filter(has_it, list(filter(has_it, self.cluster.agents))))

    def holder(self, but: Agent | None = None) -> Agent:
        """Wait until a host other than `but` has the address, and return its agent."""
        found = self.cluster.wait_for(
            "a host has the address", lambda: [one for one in self.holders() if one is not but]
        )
        return found[0]

    def visitor(self, connect_timeout_s: float = CONNECT_TIMEOUT_S) -> Visitor:
        network = self.cluster.network
        return Visitor(network, HOST, address=ADDRESS, connect_timeout_s=connect_timeout_s)

    def wait_until_whole(self) -> None:
        cluster = self.cluster
        cluster.wait_for("all nodes are ready", lambda: cluster.all_ready(3))
        cluster.wait_for("all have a proxy", lambda: len(cluster.homes("proxy")) == 3)
        cluster.wait_for("the site answers", self.visitor().try_get)

    @contextlib.contextmanager
    def watched(self) -> Iterator[None]:
        stopped = threading.Event()

        def watch() -> None:
            while not stopped.wait(0.05):
                if len(holders := self.holders()) > 1:
                    self.shared.append([one.name for one in holders])

        with ThreadPoolExecutor(1) as pool:
            watching = pool.submit(watch)
            try:
                yield
            finally:
                stopped.set()
            watching.result()


@pytest.fixture
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    require("caddy", "named")
    directory = tmp_path_factory.mktemp("shop")
    hosts = "".join(f"10.99.0.{number} {MANUAL_HOST}\n" for number in (1, 2, 3))
    with (
        resolving_with(directory, CLIENTS, hosts),
        networked(3, CUBE_CLUSTER_NODE_GRACE="5s") as cluster,
        contextlib.closing(Bind(directory, CLIENTS, 53, where=cluster.network.outside)) as bind,
        contextlib.ExitStack() as stack,
    ):
        with cluster.network.outside():
            inbox = stack.enter_context(webhook(CLIENTS))
        cluster.cube("notify", "add", "hook", f"json://{CLIENTS}:{inbox.port}/hook")
        for agent in cluster.agents:
            import_proxy(cluster.network.engine(agent.number))
            # An installed engine does this too. Otherwise a slow handover gets ICMP errors.
            cluster.run(agent.number, "iptables", "-P", "FORWARD", "DROP")
        (directory / "credentials").write_text(bind.credentials)
        (directory / "shop.toml").write_text(JOB)
        cluster.cube("secret", "set", "dns/credentials", str(directory / "credentials"))
        sites = (f"ingress_image={IMAGE}", "ingress_acme=off", f"ingress_address={ADDRESS}")
        cluster.cube("cluster", "settings", *sites, *bind.settings, f"dns_ttl={TTL_S}s")
        cluster.cube("run", str(directory / "shop.toml"))
        yield Shop(cluster, bind, inbox)
        cluster.check_logs()


@pytest.fixture
def shop(started: Shop) -> Iterator[Shop]:
    started.wait_until_whole()
    with started.watched():
        yield started
    assert started.shared == []


def test_site_answers_by_dns_and_floating_address_after_the_leader_goes_silent(shop: Shop) -> None:
    cluster, holder = shop.cluster, shop.holder()
    assert f"Floating address {ADDRESS} on {holder.name}" in cluster.cube("status")
    cluster.network.dial(ADDRESS, PORT, 10).close()
    cluster.cube("raft", "transfer", holder.name)
    assert cluster.leader() is holder
    by_name = Visitor(cluster.network, HOST, name_server=shop.bind.address)
    cluster.wait_for("the name leads to all hosts", lambda: len(by_name.addresses()) == 3)
    by_name.address = holder.host
    assert (by_name.get().address, by_name.get().body) == (holder.host, "open")

    def outage_s(visitor: Visitor) -> float:
        cluster.wait_for("the site answers again", visitor.try_get)
        return time.monotonic() - silent_at

    cluster.network.set_plugged(holder.number, False)
    silent_at = time.monotonic()
    try:
        with ThreadPoolExecutor() as pool:
            floating_s, dns_s = pool.map(outage_s, (shop.visitor(), by_name))
        check_dead_name_is_reported(shop, holder)
    finally:
        cluster.network.set_plugged(holder.number, True)
    print(f"back after {floating_s:.1f} s by address, and {dns_s:.1f} s by DNS with TTL {TTL_S} s")
    assert by_name.address != holder.host
    shop.wait_until_whole()
    cluster.wait_for("the report ends", lambda: DEAD_NAME not in cluster.cube("status"))


def check_dead_name_is_reported(shop: Shop, dead: Agent) -> None:
    """Check that `status`, `why` and a notification blame the name that still leads to `dead`."""
    cluster, at = shop.cluster, dead.number % 3 + 1

    def notices() -> list[str]:
        return [text for text in map("\n".join, shop.inbox.messages) if MANUAL_HOST in text]

    [notice] = cluster.wait_for("a notification names the site", notices)
    for report in (notice, cluster.cube("status", at=at), cluster.cube("why", "shop", at=at)):
        assert DEAD_NAME in report
        assert f"{dead.name} ({dead.host})" in report


@pytest.mark.variation
def test_address_leaves_a_frozen_agent_and_does_not_return_when_it_thaws(shop: Shop) -> None:
    frozen = shop.holder()
    frozen.signal(signal.SIGSTOP)
    try:
        shop.holder(but=frozen)
    finally:
        frozen.signal(signal.SIGCONT)
    shop.wait_until_whole()
    assert frozen not in shop.holders()


@pytest.mark.variation
def test_address_that_no_node_can_hold_does_not_replace_the_one_that_works(shop: Shop) -> None:
    with pytest.raises(AssertionError, match=f"reverted to {ADDRESS}"):
        shop.cluster.cube("cluster", "settings", "ingress_address=198.51.100.50")
    shop.holder()


@pytest.mark.variation
def test_no_request_to_the_floating_address_fails_in_a_restart_or_a_drain(shop: Shop) -> None:
    cluster, holder = shop.cluster, shop.holder()
    with shop.visitor(connect_timeout_s=20).visiting() as visits:
        assert holder.terminate() == 0
        assert shop.holders() == [holder]
        cluster.wait_ready(cluster.start(holder))
        shop.wait_until_whole()
        assert shop.holders() == [holder], cluster.logs()
        cluster.cube("node", "drain", "--detach", holder.name)
        shop.holder(but=holder)
    assert visits.failures == []
    cluster.cube("cluster", "settings", "ingress_address=off")
    cluster.wait_for("the address is gone", lambda: not shop.holders())
