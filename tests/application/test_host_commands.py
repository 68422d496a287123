"""Tests for `cube host` from a laptop, on empty hosts with real sshd, systemd and apt behind NAT."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from cube.onefile.executables import executable_for
from tests.application.base_images import CADDY, DJANGO, HERE, NGINX, POSTGRES, REDIS, import_image
from tests.application.team import load
from tests.contract.private_engine import private_engine
from tests.e2e.harness import wait_for
from tests.e2e.upgrades import older_executable
from tests.faults.networks import CLIENTS
from tests.faults.traffic.proxies import UNVERIFIED_TLS
from tests.faults.traffic.visitor import Visitor
from tests.support.hosts.debian_server import OFFERED, PLAIN_USER, SUDO_USER
from tests.support.hosts.rented_hosts import OPEN_PORTS, PROGRAMS, Bed, rented_hosts
from tests.support.hosts.systemd_host import SystemdHost
from tests.support.programs import require
from tests.support.servers.bind import ZONE, Bind

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs(*PROGRAMS),
    pytest.mark.timeout(1200),
]

H1, H2, H3 = "root@10.99.0.1", "root@10.99.0.2", f"{SUDO_USER}@10.99.0.3"
PROGRAM = "/usr/local/bin/cube"
SITE = "notes.example.com"
WAIT_S = 180.0
TOKEN = re.compile(rb"CUBE-1-[0-9a-f]{64}-[0-9a-f]{32}|cube_[0-9a-f]{8}_[0-9a-f]{64}")
# These change whenever somebody logs in, or an agent or a health check runs.
VOLATILE = ("var/log/", "var/lib/cube/", "var/lib/containerd/", "var/lib/systemd/", "tmp/runc-")
# Frequent checks keep the deploy short.
OVERRIDE = f"""
x-quick: &quick {{update: {{min_healthy: 1s}}}}
services:
  db: {{healthcheck: {{interval: 3s, retries: 20}}, x-cube: *quick}}
  redis: {{healthcheck: {{interval: 3s, retries: 20}}, x-cube: *quick}}
  web: {{healthcheck: {{interval: 3s, retries: 20}}, x-cube: *quick}}
  worker: {{x-cube: *quick}}
  nginx: {{x-cube: {{<<: *quick, ingress: {SITE}}}}}
"""
STATELESS = f"hello.{ZONE}"
HELLO = f"""
name = "hello"
type = "service"
[groups.web]
count = 2
image = "{CADDY}"
command = ["caddy", "respond", "--listen", ":8000", "hello"]
ports.http.target = 8000
ingress = "{STATELESS}"
checks = [{{type = "http", path = "/", interval = "1s"}}]
update.min_healthy = "1s"
"""
BANK = f"""
name: bank
services:
  db:
    image: {POSTGRES}
    environment: {{POSTGRES_USER: bank, POSTGRES_PASSWORD: secret}}
    volumes: ["db:/var/lib/postgresql/data"]
    x-cube: {{update: {{min_healthy: 1s}}}}
volumes:
  db: {{x-cube: {{max_loss: 1m}}}}
"""
# The README's variant for one host and no domain.
ALONE = f"""
name: alone
services:
  web:
    image: {CADDY}
    command: caddy respond --listen :8000 hello
    ports: ["80:8000"]
    x-cube: {{update: {{min_healthy: 1s}}}}
"""
# It passes for a release of Cube until systemd starts it.
BROKEN_PROGRAM = """#!/bin/sh
case $* in "agent --config "*) echo this release is broken; exit 1 ;; esac
"""


@pytest.fixture
def bed() -> Iterator[Bed]:
    with rented_hosts(3) as made:
        for number in (1, 2, 3):
            made.network.forward(number, OPEN_PORTS)
        yield made


@pytest.fixture
def name_server(bed: Bed, tmp_path: Path) -> Iterator[Bind]:
    require("named")
    with contextlib.closing(Bind(tmp_path, CLIENTS, 53, where=bed.network.outside)) as server:
        yield server


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a directory into which this Cube's executable has unpacked itself."""
    directory = tmp_path_factory.mktemp("programs")
    variables = os.environ | {"CUBE_PROGRAMS": str(directory)}
    subprocess.run([executable_for("amd64"), "version"], env=variables, check=True)
    yield directory
    shutil.rmtree(directory)


def lend(unpacked: Path, hosts: list[SystemdHost]) -> None:
    """Spare each host the eight seconds that unpacking takes. One test does without this."""
    for host in hosts:
        shutil.copytree(unpacked, host.path("/opt/cube"), dirs_exist_ok=True)


def test_bad_input_is_refused_before_any_host_is_changed(bed: Bed) -> None:
    laptop, (_, second, _), network = bed

    def refuse(*args: str, code: int) -> str:
        with unchanged(bed.hosts):
            return laptop.cube("host", "add", H1, *args, code=code)

    output = refuse("root@10.99.0.9", f"{PLAIN_USER}@10.99.0.2", "--yes", code=1)
    assert "cannot connect to root@10.99.0.9" in output
    assert f"cannot become root on {PLAIN_USER}@10.99.0.2" in output

    assert "are the same host" in refuse(f"{SUDO_USER}@10.99.0.1", "--yes", code=2)

    keys = laptop.known_hosts.read_text()
    laptop.known_hosts.write_text(re.sub(r"(?m)^10\.99\.0\.3 .*\n", "", keys))
    assert "Host key verification failed" in refuse(H3, "--yes", code=1)
    assert "10.99.0.3" not in laptop.known_hosts.read_text()
    laptop.known_hosts.write_text(keys)

    second.run("install", "/dev/stdin", "/usr/local/bin/getconf", text="echo glibc 2.17\n")
    assert f"Cube cannot run on {H2}" in refuse(H2, "--yes", code=2)
    second.run("rm", "/usr/local/bin/getconf")

    output = refuse(H2, H3, code=2)
    assert "there is no terminal" in output
    assert output.count("install docker.io") == 3

    network.forward(2, OPEN_PORTS - {"7701/tcp"})
    network.forward(3, OPEN_PORTS - {"7703/udp"})
    assert re.findall(r"(\S+) is not reachable on (.*) from", refuse(H2, H3, "--yes", code=1)) == [
        ("10.99.0.2", "TCP 7701"),
        ("10.99.0.3", "UDP 7703"),
    ]
    assert not (laptop.home / ".config").exists()


def test_one_host_serves_a_published_port_without_a_domain_and_takes_more_hosts_later(
    bed: Bed, unpacked: Path
) -> None:
    def is_served() -> bool:
        with contextlib.suppress(OSError), bed.network.outside():
            connection = http.client.HTTPConnection("10.99.0.1", timeout=5)
            with contextlib.closing(connection):
                connection.request("GET", "/")
                return connection.getresponse().read() == b"hello"
        return False

    laptop, (first, second, _), _ = bed
    lend(unpacked, [first, second])
    laptop.cube("host", "add", H1, "--yes")
    import_image(f"unix://{first.path('/run/docker.sock')}", CADDY)
    (laptop.home / "alone.yaml").write_text(ALONE)
    laptop.cube("run", laptop.home / "alone.yaml")
    wait_for("the host serves the port", is_served, WAIT_S)
    laptop.cube("host", "add", H2, "--yes")
    assert [node["status"] for node in items(bed, "node", "ls")] == ["ready", "ready"]
    assert is_served()


@pytest.mark.variation
def test_two_commands_serve_the_application_over_https_and_it_survives_a_reboot(
    bed: Bed, name_server: Bind
) -> None:
    laptop = bed.laptop
    with no_token_shown(bed):
        laptop.cube("host", "add", H1, H2, H3, "--yes")
    run_application(bed)
    assert request(bed, 1, "POST", "/notes/first")[0] == 200
    assert sorted(node["role"] for node in items(bed, "node", "ls")) == ["leader", "voter", "voter"]
    with pytest.raises(TimeoutError):
        bed.network.dial("10.99.0.1", 7700, 0.2)

    [home] = {task["node_name"] for task in items(bed, "ps", "notes") if task["group"] == "db"}
    boots = {host.name: boot_id(host) for host in bed.hosts}
    with unchanged(bed.hosts):
        output = laptop.cube("host", "reboot", home, code=2)
    assert re.search("down while its volumes move: .*notes.db.0", output)
    (laptop.home / "bank.yaml").write_text(BANK)
    laptop.cube("run", "--detach", laptop.home / "bank.yaml")
    run_stateless_site(bed, name_server)
    copies = copies_of_bank(bed)
    ask_bank(bed, "create table ledger as select 7 as n")
    visitors = [
        Visitor(bed.network, STATELESS, name_server=name_server.address, address=address)
        for address in name_server.lookup(STATELESS)
    ]
    with contextlib.ExitStack() as stack:
        visits = [stack.enter_context(visitor.visiting()) for visitor in visitors]
        laptop.cube("host", "reboot", home, "--yes")
        assert [host.name for host in bed.hosts if boot_id(host) != boots[host.name]] == [home]
        assert not any(node["draining"] for node in items(bed, "node", "ls"))
        for number in (1, 2, 3):
            assert request(bed, number, "GET", "/notes") == (200, '["first"]')

        laptop.cube("rm", "notes", "--yes")  # moving its volumes again would only take time
        laptop.cube("host", "reboot", *(boots.keys() - {home}), "--yes")
    assert all(boot_id(host) != boots[host.name] for host in bed.hosts)
    assert [one.failures for one in visits] == [[], [], []]
    assert all(len({answer.address for answer in one.answers}) > 1 for one in visits)
    assert copies_of_bank(bed) == copies
    # Each swap begins a timeline, and a move by copying does not.
    assert ask_bank(bed, "select n, timeline_id > 1 from ledger, pg_control_checkpoint()") == "7|t"


@pytest.mark.variation
def test_add_finishes_after_interruptions_then_changes_nothing_and_later_extends(
    bed: Bed, unpacked: Path
) -> None:
    laptop, (first, second, third), _ = bed
    lend(unpacked, bed.hosts)
    with no_token_shown(bed):
        interrupt_add(bed, signal.SIGINT, first.path("/usr/bin/containerd"))
        interrupt_add(bed, signal.SIGKILL, second.units / "cube.service")
        laptop.cube("host", "add", H1, H2, "--yes")

        tokens = [token["id"] for token in items(bed, "token", "ls")]
        with unchanged(bed.hosts):
            laptop.cube("host", "add", H2, H1)  # there is nothing to ask about
            output = laptop.cube("host", "add", "--context", "other", H3, H1, "--yes", code=5)
        assert f"{H1} belongs to another cluster" in output

        with unchanged([first, second]):
            laptop.cube("host", "add", H3, "--yes")
    nodes = {node["name"]: node["status"] for node in items(bed, "node", "ls")}
    assert nodes == {"h1": "ready", "h2": "ready", "h3": "ready"}
    assert [token["id"] for token in items(bed, "token", "ls")] == tokens
    assert third.run("dpkg", "--audit").stdout == first.run("dpkg", "--audit").stdout == ""

    # A reinstalled host can join once its old node is removed.
    third.run(
        "sh", "-c", "cube agent uninstall --stop-tasks --yes && rm -r /var/lib/cube /etc/cube"
    )
    wait_for("h3 is down", lambda: items(bed, "node", "ls")[2]["status"] == "down", WAIT_S)
    with unchanged([third]):
        assert "cube node rm h3" in laptop.cube("host", "add", H3, "--yes", code=5)
    laptop.cube("node", "rm", "h3")
    laptop.cube("host", "add", H3, "--yes")
    assert [node["status"] for node in items(bed, "node", "ls")].count("ready") == 3


@pytest.mark.variation
def test_upgrade_from_a_release_fails_no_request_and_stops_at_a_broken_program(
    bed: Bed, unpacked: Path, tmp_path: Path
) -> None:
    laptop = bed.laptop
    old = older_executable(tmp_path / "older")
    install_by_hand(bed, old)
    laptop.cube("login", f"ssh://{H1}")
    run_application(bed)
    [old_version] = {node["version"] for node in items(bed, "node", "ls")}
    broken = laptop.home / "broken"
    broken.write_text(BROKEN_PROGRAM)
    agents = [agent_id(host) for host in bed.hosts]
    containers = [host.run("docker", "ps", "--quiet").stdout for host in bed.hosts]

    urls = [f"https://10.99.0.{number}" for number in (1, 2, 3)]
    with load(bed.network, laptop.home / "load.log", "--reconnect", *urls) as report:
        output = laptop.cube("host", "upgrade", "--program", broken, H1, H2, H3, "--yes", code=1)
        assert "this release is broken" in output
        assert "rolled back to the previous release" in output
        assert sum(agent_id(host) not in agents for host in bed.hosts) == 1
        assert {host.path(PROGRAM).read_bytes() for host in bed.hosts} == {old.read_bytes()}

        lend(unpacked, bed.hosts)
        assert "no jobs will be interrupted" in laptop.cube("host", "upgrade", "--yes")
    assert (report["failed"], report["missing"]) == (0, 0)
    assert report["acknowledged"] > 0
    # A new release may configure each proxy differently, and a reload closes idle connections.
    assert set(report["reconnected"].values()) <= {1}
    assert [host.run("docker", "ps", "--quiet").stdout for host in bed.hosts] == containers
    new = executable_for("amd64").read_bytes()
    assert all(host.path(PROGRAM).read_bytes() == new for host in bed.hosts)
    [version] = {node["version"] for node in items(bed, "node", "ls")}
    assert version != old_version
    assert f"cube {version} " in bed.hosts[0].run("cube", "version").stdout
    with unchanged(bed.hosts):
        assert "nothing to upgrade" in laptop.cube("host", "upgrade")


def install_by_hand(bed: Bed, program: Path) -> None:
    """Form a cluster without `cube host add`, with each host's public address on lo."""
    first = bed.hosts[0]
    install = f"apt-get update && apt-get install -y {OFFERED}"
    for number, host in enumerate(bed.hosts, 1):
        address = bed.network.address(number)
        host.run("sh", "-c", f"{install} && ip address add {address}/32 dev lo")
        shutil.copy(program, host.path(PROGRAM))
        command = ["cube", "agent", "install", "--advertise", address, "--bind", "0.0.0.0"]
        if host is first:
            host.run(*command)
        else:
            token = json.loads(first.run("cube", "cluster", "join-token", "-o", "json").stdout)
            host.run(*command, "--join", "10.99.0.1", CUBE_JOIN_TOKEN=token["token"])


def run_application(bed: Bed) -> None:
    """Run `cube run --build`, and wait until every host serves the site."""
    engines = [f"unix://{host.path('/run/docker.sock')}" for host in bed.hosts]
    with ThreadPoolExecutor(len(engines)) as pool:  # in place of Docker Hub
        for image in (POSTGRES, REDIS, NGINX, CADDY):
            list(pool.map(import_image, engines, [image] * len(engines)))
    checkout = shutil.copytree(HERE / "notes", bed.laptop.home / "notes")
    (checkout / "site.yaml").write_text(OVERRIDE)
    files = ("-f", checkout / "compose.yaml", "-f", checkout / "site.yaml")
    with private_engine() as engine:
        import_image(engine.host, DJANGO)
        bed.laptop.cube("run", "--build", *files, DOCKER_HOST=engine.host)

    def is_served() -> bool:
        with contextlib.suppress(OSError):
            return all(request(bed, number, "GET", "/notes")[0] == 200 for number in (1, 2, 3))
        return False

    wait_for("every host serves the site", is_served, WAIT_S)


def run_stateless_site(bed: Bed, name_server: Bind) -> None:
    """Run a site whose DNS records Cube keeps, and wait until they lead to every host."""
    laptop = bed.laptop
    (laptop.home / "credentials").write_text(name_server.credentials)
    (laptop.home / "hello.toml").write_text(HELLO)
    laptop.cube("secret", "set", "dns/credentials", laptop.home / "credentials")
    laptop.cube("cluster", "settings", *name_server.settings, "dns_ttl=2", "ingress_acme=off")
    laptop.cube("run", laptop.home / "hello.toml")
    public = [bed.network.address(number) for number in (1, 2, 3)]
    wait_for("the name leads to all hosts", lambda: name_server.lookup(STATELESS) == public, WAIT_S)
    for address in public:
        visitor = Visitor(bed.network, STATELESS, address=address)
        wait_for(f"{address} serves the site", visitor.try_get, WAIT_S)


def ask_bank(bed: Bed, sql: str) -> str:
    return bed.laptop.cube("exec", "bank.db.0", "--", "psql", "-U", "bank", "-Atc", sql).strip()


def copies_of_bank(bed: Bed) -> dict[str, str]:
    """Wait until the standby is in sync, and return a fingerprint that a new copy would change."""

    def is_in_sync() -> bool:
        [volume] = [one for one in items(bed, "volume", "ls") if one["name"] == "bank_db"] or [{}]
        return bool((volume.get("standby") or {}).get("in_sync"))

    wait_for("the standby is in sync", is_in_sync, WAIT_S)
    stat = "stat -c '%n %i %y' /var/lib/docker/volumes/bank_db*/_data/base/1/PG_VERSION || true"
    found = {host.name: host.run("sh", "-c", stat).stdout for host in bed.hosts}
    assert sorted(len(files.splitlines()) for files in found.values()) == [0, 1, 1]
    return found


def request(bed: Bed, number: int, method: str, path: str) -> tuple[int, str]:
    """Send a request to the site at one host's public address."""
    with (
        bed.network.dial(bed.network.address(number), 443, 30) as sock,
        contextlib.closing(http.client.HTTPConnection(SITE)) as connection,
    ):
        connection.sock = UNVERIFIED_TLS.wrap_socket(sock, server_hostname=SITE)
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def interrupt_add(bed: Bed, sent: signal.Signals, path: Path) -> None:
    """Add two hosts, and send a signal to the command and its children once `path` exists."""
    with bed.laptop.start("host", "add", H1, H2, "--yes") as process:
        try:
            wait_for(f"{path} exists", lambda: path.exists() or process.poll() is not None, WAIT_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, sent)
            output = process.communicate(timeout=WAIT_S)[0]
            print(output)
    assert process.returncode in (128 + sent, -sent)
    assert "Traceback" not in output


def items(bed: Bed, *args: str) -> list[dict[str, Any]]:
    output = bed.laptop.cube(*args, "-o", "json")
    document = re.sub(r"(?m)^note: .*", "", output)  # stderr is mixed in
    return list(json.loads(document)["items"])


def boot_id(host: SystemdHost) -> str:
    return host.path("/run/boot_id").read_text()


def agent_id(host: SystemdHost) -> str:
    """Return an id that changes whenever the agent starts."""
    return host.run("systemctl", "show", "cube", "--property=InvocationID").stdout


@contextlib.contextmanager
def unchanged(hosts: list[SystemdHost]) -> Iterator[None]:
    """Check that the block changes no file on the hosts, and restarts no agent."""

    def state(host: SystemdHost) -> dict[str, object]:
        paths = [
            Path(directory, name)
            for top in (host.changes, host.units)
            for directory, _, names in os.walk(top)  # unlike rglob, it lets a directory vanish
            for name in names
            if not os.path.relpath(f"{directory}/{name}", top).startswith(VOLATILE)
        ]
        return {"agent": agent_id(host)} | {str(path): path.lstat().st_mtime_ns for path in paths}

    before = list(map(state, hosts))
    yield
    assert list(map(state, hosts)) == before


@contextlib.contextmanager
def no_token_shown(bed: Bed) -> Iterator[None]:
    """Check that no token appears on a command line, in a journal, or in /etc/cube."""
    seen: set[bytes] = set()
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.wait(0.1):
            for path in (one for host in bed.hosts for one in host.path("/proc").iterdir()):
                with contextlib.suppress(OSError):
                    seen.add((path / "cmdline").read_bytes())

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        is_over.set()
        watcher.join()
    assert any(b"\0install\0--join\0" in line for line in seen), "the watcher missed the join"
    seen.add(bed.laptop.ssh_log.read_bytes())
    for host in bed.hosts:
        seen.add(host.run("sh", "-c", "journalctl -o verbose -a; cat /etc/cube/*").stdout.encode())
    assert any(b"COMMAND=" in text for text in seen), "sudo has logged nothing"
    assert not [found for text in seen for found in TOKEN.findall(text)]
