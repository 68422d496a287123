"""Tests that an unmodified compose file works across several hosts despite failures.

Its services must find each other by name and stay reachable from outside the cluster.
"""

import contextlib
import shutil
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import pytest

from tests.faults.engines import CHECKOUT
from tests.faults.networked import (
    INTERFACE,
    PAUSE_S,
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
MEMBERS = ("m1", "m2", "m3")
QUORUM = """
name: quorum
x-member: &member
  image: busybox
  environment: {{REVISION: "{revision}"}}
  command:
    - sh
    - -c
    - |
      log() {{ echo $$1 $$(cat /proc/uptime) >> /data/log; }}
      trap 'rm /tmp/ready; log down; exit' TERM
      sleep 1; log up; touch /tmp/ready; sleep 999 & wait
  healthcheck: {{test: test -f /tmp/ready, interval: 1s, start_period: 60s, start_interval: 1s}}
  deploy: {{update_config: {{monitor: 1s}}}}
  depends_on: [busy1, busy2]
x-busy: &busy {{image: busybox, init: true, command: sleep 999}}
services:
  m1: {{<<: *member, volumes: ["m1:/data"]}}
  m2: {{<<: *member, volumes: ["m2:/data"]}}
  m3: {{<<: *member, volumes: ["m3:/data"]}}
  busy1:
    <<: *busy
    deploy:
      placement: {{constraints: [node.hostname == {busy[0]}]}}
      resources: &load {{reservations: {{cpus: "0.5", memory: 256M}}}}
      update_config: {{monitor: 1s}}
  busy2:
    <<: *busy
    deploy:
      placement: {{constraints: [node.hostname == {busy[1]}]}}
      resources: *load
      update_config: {{monitor: 1s}}
volumes: {{m1: {{}}, m2: {{}}, m3: {{}}}}
"""


def test_compose_services_find_each_other_before_and_after_host_reboot() -> None:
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
        # Both tasks are detected as dead, and are restarted after their network is recreated.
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


@pytest.mark.variation
def test_service_is_reachable_at_the_address_given_in_an_environment_variable(
    tmp_path: Path,
) -> None:
    with networked(2, CUBE_DRIVERS_PROCESS_ENABLED="on") as cluster:
        cluster.cube("cluster", "settings", "policy=spread")
        for job in ("shop", "blog"):
            file = tmp_path / f"{job}.toml"
            file.write_text(ADDRESSES.format(job=job))
            # This returns once the health checks of `web` and `tool` pass.
            cluster.cube("run", str(file))
        before = {task["id"]: task["attempt"] for task in cluster.tasks("web")}
        known = {task["id"] for task in cluster.tasks("db")}
        cluster.cube("stop", "shop.db.0")
        cluster.wait_for(
            "another db has taken its place",
            lambda: len({task["id"] for task in cluster.tasks("db")} - known) == 1,
        )
        cluster.cube("exec", "shop.web.0", "--", "sh", "-c", "nc -w 5 ${DB%:*} ${DB#*:} </dev/null")
        assert {task["id"]: task["attempt"] for task in cluster.tasks("web")} == before


FORWARD = """
exec 3< <(exec "$0" -m cube port-forward names/db 18080:8080)
trap "kill $!" EXIT
read -r <&3 && curl -sSf --noproxy '*' http://127.0.0.1:18080/passwd
"""


def test_unpublished_port_in_the_task_network_is_forwarded_through_every_host(
    tmp_path: Path,
) -> None:
    file = tmp_path / "names.toml"
    file.write_text(ADDRESSES.format(job="names").partition("[groups.api]")[0])
    with networked(2) as cluster:
        cluster.cube("run", str(file))
        for agent in cluster.agents:
            operator = (
                f"CUBE_ADDR={agent.address}",
                f"CUBE_DATA_DIR={cluster.agents[0].directory}",
            )
            command = ("env", *operator, "bash", "-c", FORWARD, sys.executable)
            assert cluster.run(agent.number, *command).startswith("root:")


@pytest.mark.variation
def test_container_that_shares_the_network_of_another_service_can_resolve_names() -> None:
    with networked(2) as cluster:
        # `web` reaches `client` using the host name `tunnel`.
        cluster.cube("run", str(NAMES.with_name("partners.yaml")))
        for name in ("tunnel", "tunnel.partners.cube"):
            cluster.cube("exec", "partners.client.0", "--", "nc", "-w", "5", name, "8080")


@pytest.fixture
def shop() -> Iterator[Networked]:
    """Yield a three-host cluster that runs `web` on every host and `db` on one host."""
    with networked(3) as cluster:
        for number in EVERYWHERE:
            add_server(cluster.network.engine(number))
        cluster.cube("cluster", "settings", "policy=spread")
        cluster.cube("run", str(SHOP))
        wait_for_web(cluster)
        yield cluster
        cluster.check_logs()


def wait_for_web(cluster: Networked) -> list[Container]:
    """Wait until `web` is healthy on all hosts, and return its containers.

    The health check of `web` connects to `db` by name.
    """
    found: list[Container] = []

    def is_there() -> bool:
        found[:] = [
            container for agent in cluster.agents for container in cluster.containers(agent, WEB)
        ]
        return len(set(cluster.homes("web"))) == len(found) == 3

    cluster.wait_for("web is healthy everywhere", is_there)
    return found


def wait_for_answers(cluster: Networked, containers: list[Container]) -> None:
    """Wait until each container has made ten more successful connections to db."""
    wanted = [container.asked()[0] + 10 for container in containers]

    def answered() -> bool:
        return all(
            container.asked()[0] >= count
            for container, count in zip(containers, wanted, strict=True)
        )

    cluster.wait_for("tasks go on finding db", answered)


@contextlib.contextmanager
def held_connections(
    cluster: Networked, containers: list[Container]
) -> Iterator[list[socket.socket]]:
    """Keep connections open from each container to db, and from outside the cluster to each host.

    On exit, check that every connection still works.
    """
    db = cluster.address_of(DB)
    with contextlib.ExitStack() as stack:
        connections = [container.dial(db, DB_PORT) for container in containers]
        connections += [
            cluster.network.dial(cluster.network.address(n), PUBLISHED, 20) for n in EVERYWHERE
        ]
        for sock in connections:
            stack.enter_context(sock)
            ask(sock)
        yield connections
        for sock in connections:
            ask(sock)


def test_name_lookups_and_open_connections_and_published_ports_survive_agent_crashes(
    shop: Networked,
) -> None:
    """The agents are killed one at a time. Then two are killed at once, which leaves the cluster
    without a leader.
    """
    containers = wait_for_web(shop)
    for container in containers:
        container.start_connect_loop(DB_PORT)
    with (
        held_connections(shop, containers) as connections,
        Clients(shop.network, PUBLISHED, EVERYWHERE) as clients,
    ):
        for away in ((1,), (2,), (3,), (1, 2)):
            for number in away:
                shop.agents[number - 1].kill()
            wait_for_answers(shop, containers)
            for connection in connections:
                ask(connection)
            for number in away:
                shop.start(shop.agents[number - 1])
            for number in away:
                shop.wait_ready(shop.agents[number - 1])
    assert clients.failures == []
    # Each container made hundreds of connection attempts. An attempt that was in flight during a
    # kill may fail.
    assert all(container.asked()[1] <= 1 for container in containers)


@pytest.mark.variation
def test_idle_connections_survive_switching_between_wireguard_and_vxlan(shop: Networked) -> None:
    """The transport changes from WireGuard to VXLAN and back. Connections that are idle during the
    switch must survive.
    """
    containers = wait_for_web(shop)

    def uses(transport: str) -> bool:
        """Return True if all hosts use the given transport."""
        found = {"dstport 7703" in shop.run(host, "ip", "-d", "link") for host in EVERYWHERE}
        return found == {transport == "plain"}

    for container in containers:
        container.start_connect_loop(DB_PORT)
    with held_connections(shop, containers):
        for transport in ("plain", "wireguard"):
            shop.cube("cluster", "settings", f"network_transport={transport}")
            shop.wait_for(
                f"all hosts use {transport}",
                partial(uses, transport),
            )
            wait_for_answers(shop, containers)


@pytest.mark.variation
def test_node_blocked_by_firewalld_is_identified_by_cube_status_and_cube_why(
    shop: Networked,
) -> None:
    """The test installs an nftables table named firewalld that rejects the same traffic as
    firewalld's default zone.
    """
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


@pytest.mark.variation
def test_every_container_has_an_egress_filter_on_its_interface(shop: Networked) -> None:
    for container in wait_for_web(shop):
        assert "hook egress" in container.rules()


@pytest.mark.variation
def test_no_request_to_published_port_fails_during_rolling_update(
    shop: Networked, tmp_path: Path
) -> None:
    """This is true both for keep-alive clients and for clients that open a new connection for every
    request.
    """
    newer = tmp_path / "shop.yaml"
    newer.write_text(SHOP.read_text().replace('"v1"', '"v2"'))
    with Clients(shop.network, PUBLISHED, EVERYWHERE) as clients:
        shop.cube("run", "--yes", str(newer))
        shop.wait_for(
            "only the new version answers",
            lambda: len(shop.tasks("web")) == 3 and len(set(shop.homes("web"))) == 3,
        )
    assert clients.failures == []
    assert {response.split()[0] for response in clients.responses} == {"v1", "v2"}


CACHED = """
name: cached
services:
  client:
    image: server
    command: server 80 client
    deploy: { placement: { constraints: [node.hostname == HOME] } }
  app:
    image: server
    command: server 80 app abrupt
    environment: { RELEASE: "WORD" }
    deploy:
      update_config: { order: start-first, monitor: 1s }
      placement: { constraints: [node.hostname == THERE] }
"""


@pytest.mark.variation
def test_address_that_a_client_resolved_once_follows_the_service(
    shop: Networked, tmp_path: Path
) -> None:
    """The client behaves like nginx. No request may fail while a replacement starts first."""
    file = tmp_path / "cached.yaml"

    def run(number: int, word: str = "") -> None:
        text = CACHED.replace("HOME", shop.agents[0].name).replace("WORD", word)
        file.write_text(text.replace("THERE", shop.agents[number - 1].name))
        shop.cube("run", "--yes", str(file))

    run(2)
    [client], [app] = (
        shop.containers(shop.agents[n], f"cached.{name}")
        for n, name in enumerate(("client", "app"))
    )
    cached = app.run("hostname -i").strip()
    assert cached in client.run("nslookup -type=a app.").split()

    def request() -> str:
        with client.dial(cached, 80) as sock:
            return ask(sock, is_last=True)[0]

    def is_served() -> bool:
        with contextlib.suppress(ConnectionError):
            return request().startswith("app ")
        return False

    def change() -> None:
        run(2, "again")  # to a second address on that host
        run(1)
        run(2)  # back to one of the two

    shop.wait_for("the client reaches app", is_served)
    assert request().split()[2] == client.run("hostname -i").strip()
    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(change)
        while not wait([changing], PAUSE_S).done:
            assert request().startswith("app ")
        changing.result()
    with pytest.raises(ConnectionRefusedError):
        wait_for_web(shop)[0].dial(cached, 80)  # it shares no network with app


@pytest.mark.variation
def test_quorum_gets_three_hosts_under_unequal_load_and_restarts_one_member_at_a_time(
    shop: Networked, tmp_path: Path
) -> None:
    """Each member logs when it stops and when it is ready, by the clock that the hosts share."""
    file = tmp_path / "compose.yaml"
    names = [agent.name for agent in shop.agents]
    file.write_text(QUORUM.format(revision=1, busy=names[1:]))
    shop.cube("run", str(file))
    assert len({home for name in MEMBERS for home in shop.homes(name)}) == 3
    file.write_text(QUORUM.format(revision=2, busy=names[1:]))
    shop.cube("run", str(file))
    logs = [shop.cube("exec", f"quorum.{name}.0", "--", "cat", "/data/log") for name in MEMBERS]
    shop.cube("restart", "quorum/m1")
    assert shop.cube("exec", "quorum.m1.0", "--", "grep", "-c", "up", "/data/log").strip() == "3"
    events = sorted(
        (float(at), what) for log in logs for what, at, _ in map(str.split, log.splitlines())
    )
    assert [what for _, what in events] == ["up"] * 3 + ["down", "up"] * 3


@pytest.mark.variation
def test_killing_docker_engine_does_not_interrupt_task_traffic(shop: Networked) -> None:
    """With live-restore, containers keep running, and their traffic does not depend on the engine.
    Without live-restore, the tasks are restarted.
    """
    containers = wait_for_web(shop)
    with (
        held_connections(shop, containers),
        Clients(shop.network, PUBLISHED, EVERYWHERE) as clients,
    ):
        shop.network.kill_engine(1)
        for container in containers[1:]:
            container.start_connect_loop(DB_PORT)
        wait_for_answers(shop, containers[1:])
        shop.network.start_engine(1)
    assert clients.failures == []
    shop.network.kill_engine(2)
    shop.network.start_engine(2, "--no-live-restore")
    shop.wait_for(
        "its task is found dead, and starts again",
        lambda: any(task["attempt"] > 1 for task in shop.tasks("web")),
    )
    wait_for_web(shop)


@pytest.mark.variation
def test_port_is_not_published_on_a_host_where_another_program_already_listens_on_it(
    shop: Networked, tmp_path: Path
) -> None:
    """If the other program were sshd, redirecting its port would lock users out. The other hosts
    still publish the port.
    """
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
            with dial(shop.network.address(number)) as sock:
                assert ask(sock)[0].startswith("git")
        sshd.settimeout(20)
        with dial(shop.network.address(3)):
            session, _ = sshd.accept()
        # Close the server side after the client side, or TIME_WAIT would keep the port in use for a
        # minute.
        session.close()
    shop.wait_for("the port is free, and published", lambda: is_git(shop, 3))


def is_reset(one: socket.socket) -> bool:
    """Return True if writing to the socket fails because the connection was reset."""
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


SITE = """
name: site
services:
  page:
    image: busybox
    command: sh -c "touch /www/index.html; chown 1 /www/index.html; exec httpd -f -h /www"
    volumes: ["./index.html:/www/index.html"]
    ports: ["127.0.0.1:3000:80"]
"""


def page_at(cluster: Networked, host: int, address: str = "127.0.0.1") -> str:
    script = f"curl -s -m 2 --noproxy '*' http://{address}:3000/ || true"
    return cluster.run(host, "sh", "-c", script)


def shorten_grace(cluster: Networked) -> None:
    cluster.environment["CUBE_CLUSTER_NODE_GRACE"] = "3s"
    cluster.environment["CUBE_CLUSTER_AGENT_GRACE"] = "0s"
    for agent in cluster.agents:
        agent.kill()
        cluster.start(agent)
    for agent in cluster.agents:
        cluster.wait_ready(agent)


@pytest.mark.variation
def test_traffic_avoids_a_dead_host_and_that_host_can_rejoin_as_a_new_node(shop: Networked) -> None:
    """New connections reach other tasks within seconds, and open connections are reset once the
    node is marked down. After the node is removed, its host rejoins with an empty data directory.
    The host cannot join the task network as long as one of its addresses overlaps that network's
    range.
    """
    shorten_grace(shop)
    containers = wait_for_web(shop)
    dead, web = shop.agents[2], shop.address_of(WEB)
    with contextlib.ExitStack() as stack:
        open_: dict[str, socket.socket] = {}
        while len(open_) < 3:
            sock = stack.enter_context(containers[0].dial(web, 80))
            open_.setdefault(ask(sock)[0].split()[1], sock)
        lost = open_[containers[2].host_name]
        waiting = stack.enter_context(containers[1].dial(web, 80))
        while ask(waiting)[0].split()[1] != containers[2].host_name:
            waiting = stack.enter_context(containers[1].dial(web, 80))
        waiting.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        dead.kill()
        shop.run(3, "ip", "link", "set", "eth0", "down")
        for _ in range(20):
            # Each connection must succeed before the client times out.
            with containers[0].dial(web, 80) as sock:
                ask(sock)
        shop.wait_for("the open one is reset", lambda: is_reset(lost))
        with pytest.raises(ConnectionResetError):
            waiting.recv(1)  # this client sends nothing that could be answered
    shop.wait_for("it can be removed", lambda: shop.try_cube("node", "rm", dead.name))
    shop.run(3, "ip", "link", "set", "eth0", "up")
    interfaces = shop.run(3, "ip", "-o", "link").count(INTERFACE)
    assert interfaces
    shop.start(dead)  # the agent learns of its removal and deletes its interfaces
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
    shop.wait_for("the leader has seen it return", lambda: shop.all_ready(3))
    shop.cube("scale", "shop/web=4")
    shop.wait_for("it has a task that finds db", lambda: len(set(shop.homes("web"))) == 3)


@pytest.mark.variation
def test_loopback_port_follows_a_task_that_leaves_its_unchanged_file_behind(
    shop: Networked, tmp_path: Path
) -> None:
    """The old task outlives its agent, and changes the file when nobody can report that."""
    (tmp_path / "compose.yaml").write_text(SITE)
    (tmp_path / "index.html").write_text("hello")
    shorten_grace(shop)
    shop.cube("run", str(tmp_path / "compose.yaml"))
    shop.wait_for("all hosts serve it", lambda: {page_at(shop, n) for n in EVERYWHERE} == {"hello"})
    [(home, old)] = [(one, box) for one in shop.agents for box in shop.containers(one, "site.page")]
    first, second = (one.number for one in shop.agents if one is not home)
    assert page_at(shop, second, shop.network.address(first)) == ""
    shop.wait_for(
        "it is known to be unchanged",
        lambda: any(
            (job["job"], job["outcome"]) == ("site", "comes_back")
            for host in (home.try_get("/v1/forecast") or {"hosts": []})["hosts"]
            for job in host["jobs"]
        ),
    )
    home.kill()
    old.run("echo changed > /www/index.html")
    shop.wait_for("it has moved", lambda: page_at(shop, first) == page_at(shop, second) == "hello")
    shop.start(home)
    shop.wait_for("its old host serves it", lambda: page_at(shop, home.number) == "hello")
    shop.wait_for(
        "the write is pointed out",
        lambda: "data it wrote to site.index.html" in str(home.try_get("/v1/attention")),
    )
