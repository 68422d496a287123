"""An unchanged compose file on several hosts: its services find each other by name and are found from
outside, whatever is away, dies or is replaced."""

from __future__ import annotations

import contextlib
import shutil
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.faults.engines import CHECKOUT
from tests.faults.networked import (
    INTERFACE,
    Clients,
    Container,
    Networked,
    add_server,
    ask,
    networked,
)
from tests.faults.networks import inside

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker]
NAMES = CHECKOUT / "tests" / "e2e" / "names.yaml"
SHOP = Path(__file__).with_name("shop.yaml")
WEB, DB, PUBLISHED, DB_PORT = "shop.web", "shop.db", 8080, 5432
EVERYWHERE = (1, 2, 3)


def test_services_of_a_compose_file_find_each_other_on_one_host_and_after_its_reboot() -> None:
    with networked(1) as cluster:
        [agent] = cluster.agents

        def is_healthy(attempt: int) -> bool:
            found = [(task["health"], task["attempt"] >= attempt) for task in cluster.tasks("web")]
            return found == [("healthy", True)]

        cluster.cube("run", str(NAMES))
        assert is_healthy(1)
        agent.kill()
        cluster.network.crash(1)
        cluster.network.start_engine(1)
        cluster.start(agent)
        cluster.wait_ready(agent)
        # Both are found dead, and run again in a network that was made anew.
        cluster.wait_for("web finds db again", lambda: is_healthy(2))


ADDRESSES = """
name = "{job}"
type = "service"

[groups.db]
image = "busybox"
command = ["httpd", "-f", "-p", "8080", "-h", "/etc"]

[groups.api]
driver = "process"
command = ["sh", "-c", "exec python3 -m http.server $CUBE_PORT_HTTP"]
ports.http.target = 7000

[groups.web]
image = "busybox"
command = ["sleep", "1000"]
env = {{ DB = {{ service = "db.8080" }}, API = {{ service = "{job}.api.http" }} }}
[[groups.web.checks]]
name = "reached"
type = "exec"
command = ["sh", "-c", "for at in $DB $API; do nc -w 2 ${{at%:*}} ${{at#*:}} </dev/null || exit 1; done"]

[groups.tool]
driver = "process"
command = ["sleep", "1000"]
env = {{ DB = {{ service = "db.8080" }} }}
[[groups.tool.checks]]
name = "reached"
type = "exec"
command = ["python3", "-c", '''
import os, socket
env = os.environ
for at in env["DB"], env["CUBE_SERVICE_API_HTTP"], env["CUBE_SERVICE_DB_HOST"] + ":8080":
    socket.create_connection(at.split(":"), 2)
''']
"""


def test_the_address_of_a_service_in_an_environment_leads_to_it(tmp_path: Path) -> None:
    with networked(2, CUBE_DRIVERS_PROCESS_ENABLED="on") as cluster:
        cluster.cube("cluster", "settings", "policy=spread")
        for job in ("shop", "blog"):
            file = tmp_path / f"{job}.toml"
            file.write_text(ADDRESSES.format(job=job))
            cluster.cube("run", str(file))  # comes back once the checks of web and tool pass
        before = {task["id"]: task["attempt"] for task in cluster.tasks("web")}
        known = {task["id"] for task in cluster.tasks("db")}
        cluster.cube("stop", "shop.db.0")
        cluster.wait_for(
            "another db has taken its place",
            lambda: len({task["id"] for task in cluster.tasks("db")} - known) == 1,
        )
        cluster.cube("exec", "shop.web.0", "--", "sh", "-c", "nc -w 5 ${DB%:*} ${DB#*:} </dev/null")
        assert {task["id"]: task["attempt"] for task in cluster.tasks("web")} == before


def test_a_service_with_the_network_of_another_one_finds_the_others() -> None:
    with networked(2) as cluster:
        cluster.cube("run", str(NAMES.with_name("partners.yaml")))  # web reaches client as tunnel
        for name in ("tunnel", "tunnel.partners.cube"):
            cluster.cube("exec", "partners.client.0", "--", "nc", "-w", "5", name, "8080")


@pytest.fixture(scope="module")
def shop() -> Iterator[Networked]:
    """Three hosts: `web` on each, `db` on one. Each test leaves it so."""
    with networked(3) as cluster:
        for number in EVERYWHERE:
            add_server(cluster.network.engine(number))
        cluster.cube("cluster", "settings", "policy=spread")
        cluster.cube("run", str(SHOP))
        wait_for_web(cluster)
        yield cluster
        cluster.check_logs()


def wait_for_web(cluster: Networked) -> list[Container]:
    """On all hosts, healthy: it finds `db` by its name."""
    found: list[Container] = []

    def is_there() -> bool:
        found[:] = [one for agent in cluster.agents for one in cluster.containers(agent, WEB)]
        return len(set(cluster.homes("web"))) == len(found) == 3

    cluster.wait_for("web is healthy everywhere", is_there)
    return found


def wait_for_answers(cluster: Networked, askers: list[Container]) -> None:
    """Each has found db some times more."""
    wanted = [one.asked()[0] + 10 for one in askers]

    def answered() -> bool:
        return all(one.asked()[0] >= count for one, count in zip(askers, wanted, strict=True))

    cluster.wait_for("tasks go on finding db", answered)


@contextlib.contextmanager
def held(cluster: Networked, askers: list[Container]) -> Iterator[list[socket.socket]]:
    """A connection of each of them to db, and of clients outside to each host."""
    db = cluster.address_of(DB)
    with contextlib.ExitStack() as stack:
        made = [asker.dial(db, DB_PORT) for asker in askers]
        made += [
            cluster.network.dial(cluster.network.address(n), PUBLISHED, 20) for n in EVERYWHERE
        ]
        for one in made:
            stack.enter_context(one)
            ask(one)
        yield made
        for one in made:
            ask(one)


def test_names_connections_and_published_ports_go_on_while_agents_die(shop: Networked) -> None:
    """One after the other, and then two at once: nobody leads."""
    askers = wait_for_web(shop)
    for one in askers:
        one.keep_asking(DB_PORT)
    with held(shop, askers) as connections, Clients(shop.network, PUBLISHED, EVERYWHERE) as clients:
        for away in ((1,), (2,), (3,), (1, 2)):
            for number in away:
                shop.agents[number - 1].kill()
            wait_for_answers(shop, askers)
            for connection in connections:
                ask(connection)
            for number in away:
                shop.start(shop.agents[number - 1])
            for number in away:
                shop.wait_ready(shop.agents[number - 1])
    assert clients.failures == []
    # What is under way in the moment of a kill may be lost, once: of some hundred that each asked.
    assert all(one.asked()[1] <= 1 for one in askers)


def test_the_network_changes_its_transport_under_an_application(shop: Networked) -> None:
    """From WireGuard to VXLAN and back. Connections go on that are not busy in that moment."""
    askers = wait_for_web(shop)

    def uses(transport: str) -> bool:
        """On all hosts."""
        found = {"dstport 7703" in shop.run(host, "ip", "-d", "link") for host in EVERYWHERE}
        return found == {transport == "plain"}

    for one in askers:
        one.keep_asking(DB_PORT)
    with held(shop, askers):
        for transport in ("plain", "wireguard"):
            shop.cube("cluster", "settings", f"network_transport={transport}")
            shop.wait_for(
                f"all hosts use {transport}",
                partial(uses, transport),
            )
            wait_for_answers(shop, askers)


def test_status_and_why_name_a_node_that_firewalld_cuts_off(shop: Networked) -> None:
    """The table rejects what firewalld's default zone rejects, and has its name."""
    rule = f'iifname "{INTERFACE}*" ct state new reject with icmpx admin-prohibited'
    chains = "".join(
        f"chain filter_{hook} {{ type filter hook {hook} priority filter + 10; {rule}; }}; "
        for hook in ("input", "forward")
    )
    assert "cannot" not in shop.cube("status")
    shop.run(3, "nft", f"table inet firewalld {{ {chains} }}")
    try:
        command = f"firewall-cmd --zone=trusted --add-interface={INTERFACE}+"
        shop.wait_for("status names the command", lambda: command in shop.cube("status"))
        [warning] = [line for line in shop.cube("status").splitlines() if "cannot" in line]
        assert f"tasks on {shop.agents[2].name} cannot resolve names" in warning
        assert command in shop.cube("why", "shop")
    finally:
        shop.run(3, "nft", "delete table inet firewalld")
    shop.wait_for("the warning is gone", lambda: "cannot" not in shop.cube("status"))
    wait_for_web(shop)


def test_every_container_has_a_filter_on_its_interface(shop: Networked) -> None:
    for container in wait_for_web(shop):
        assert "hook egress" in container.rules()


def test_a_rolling_update_fails_no_request(shop: Networked, tmp_path: Path) -> None:
    """Neither of clients with a connection for each, nor of those that keep theirs."""
    newer = tmp_path / "shop.yaml"
    newer.write_text(SHOP.read_text().replace('"v1"', '"v2"'))
    with Clients(shop.network, PUBLISHED, EVERYWHERE) as clients:
        shop.cube("run", "--yes", str(newer))
        shop.wait_for(
            "only the new version answers",
            lambda: len(shop.tasks("web")) == 3 and len(set(shop.homes("web"))) == 3,
        )
    assert clients.failures == []
    assert {said.split()[0] for said in clients.said} == {"v1", "v2"}


def test_an_engine_that_is_killed_takes_nothing_along(shop: Networked) -> None:
    """It keeps containers (live-restore), and no packet needs it. Without that they are started again."""
    askers = wait_for_web(shop)
    with held(shop, askers), Clients(shop.network, PUBLISHED, EVERYWHERE) as clients:
        shop.network.kill_engine(1)
        for one in askers[1:]:
            one.keep_asking(DB_PORT)
        wait_for_answers(shop, askers[1:])
        shop.network.start_engine(1)
    assert clients.failures == []
    shop.network.kill_engine(2)
    shop.network.start_engine(2, "--no-live-restore")
    shop.wait_for(
        "its task is found dead, and starts again",
        lambda: any(task["attempt"] > 1 for task in shop.tasks("web")),
    )
    wait_for_web(shop)


def test_a_port_that_somebody_has_on_a_host_stays_theirs(shop: Networked, tmp_path: Path) -> None:
    """sshd, say: a rule for it would lock its people out. The others publish it."""
    with inside(shop.network.space(3)):
        sshd = socket.socket()
    git = tmp_path / "git.yaml"
    git.write_text(
        "name: git\nservices:\n  git:\n    image: server\n"
        '    command: ["server", "80", "git"]\n    ports: ["2222:80"]\n'
    )
    dial = partial(shop.network.dial, port=2222, timeout_s=20)
    with sshd:
        sshd.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sshd.bind(("", 2222))
        sshd.listen()
        shop.cube("run", str(git))
        for number in (1, 2):
            with dial(shop.network.address(number)) as one:
                assert ask(one)[0].startswith("git")
        sshd.settimeout(20)
        with dial(shop.network.address(3)):
            session, _ = sshd.accept()
        session.close()  # not before its client: the kernel would keep the port for a minute
    shop.wait_for("the port is free, and published", lambda: is_git(shop, 3))
    shop.cube("stop", "git")


def is_reset(one: socket.socket) -> bool:
    """By what is answered to something new."""
    try:
        one.sendall(b"x")
    except ConnectionError:
        return True
    return False


def is_git(cluster: Networked, host: int) -> bool:
    try:
        with cluster.network.dial(cluster.network.address(host), 2222, 2) as one:
            return ask(one)[0].startswith("git")
    except OSError:
        return False


def test_a_host_that_dies_is_left_and_may_come_back_as_another_node(shop: Networked) -> None:
    """New connections find other tasks within seconds, open ones are reset once it is down. Removed, it
    joins anew with an empty data directory: without a network while its host has that range already."""
    shop.environment["CUBE_CLUSTER_NODE_GRACE"] = "3s"
    for agent in shop.agents:
        agent.kill()
        shop.start(agent)
    for agent in shop.agents:
        shop.wait_ready(agent)
    askers = wait_for_web(shop)
    dead, web = shop.agents[2], shop.address_of(WEB)
    with contextlib.ExitStack() as stack:
        open_: dict[str, socket.socket] = {}
        while len(open_) < 3:
            one = stack.enter_context(askers[0].dial(web, 80))
            open_.setdefault(ask(one)[0].split()[1], one)
        lost = open_[askers[2].host_name]
        dead.kill()
        shop.run(3, "ip", "link", "set", "eth0", "down")
        for _ in range(20):
            with askers[0].dial(web, 80) as one:  # each within ANSWER_S
                ask(one)
        shop.wait_for("the open one is reset", lambda: is_reset(lost))
    shop.wait_for("it can be removed", lambda: shop.try_cube("node", "rm", dead.name))
    shop.run(3, "ip", "link", "set", "eth0", "up")
    made = shop.run(3, "ip", "-o", "link").count(INTERFACE)
    assert made
    shop.start(dead)  # it hears of it, and takes down what it made
    shop.wait_for("it has gone", lambda: INTERFACE not in shop.run(3, "ip", "-o", "link"))
    dead.kill()
    shutil.rmtree(dead.directory)
    shop.run(3, "ip", "address", "add", "10.213.9.1/24", "dev", "eth0")
    shop.start(dead, shop.agents[0])
    shop.wait_ready(dead)
    shop.wait_for("it says why", lambda: "10.213.9.0/24" in shop.cube("node", "show", dead.name))
    dead.kill()
    shop.run(3, "ip", "address", "del", "10.213.9.1/24", "dev", "eth0")
    shop.start(dead)
    shop.wait_ready(dead)
    shop.cube("scale", "shop/web=4")
    shop.wait_for("it has a task that finds db", lambda: len(set(shop.homes("web"))) == 3)
