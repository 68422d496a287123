"""Run the same projects under Docker Compose and under Cube, and compare what containers see.

Docker Compose is the oracle. The probes that may differ are listed in docs/reference/compose.md.
"""

import contextlib
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

import docker
import pytest

from tests.faults.engines import CHECKOUT, why_no_engines
from tests.faults.networked import Container, Networked, empty_hosts
from tests.support.programs import find_program

COMPOSE = find_program("docker-compose")
WHY_NOT = why_no_engines() or ("" if COMPOSE else "needs scripts/tools/conda-programs")
pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT or "all is there"),
]

FILES = Path(__file__).with_name("differential")
CUBE_HOST, COMPOSE_HOST = 1, 2
START_TIMEOUT_S = 240
FETCH_TIMEOUT_S = 15  # the probes that a firewall drops take this long
SERVICES = {
    "shop": ("web", "db", "tuned", "files", "hooks", "sidecar", "offline", "host"),
    "blog": ("app",),
}
SERVERS = ("web", "db", "tuned", "app")  # these answer with their own name on port 8000
NAMES = (
    *SERVERS,
    *("WEB", "www", "www.shop.test", "web-back", "storefront", "shop-web-1", "web.shop_default"),
    *("database", "shop-database", "primary", "box", "store", "localhost"),
    *("db.shop_back", "web-back.shop_back", "www.shop_back", "web.front"),
)
PORTS = (8080, 8081, 8083, 8084, 8090, 8091)

# Maps "SERVICE:PROBE" to the value that was observed.
Observations = dict[str, str]


def copy_projects(directory: Path) -> Path:
    """Copy the projects, with modes that do not depend on the umask of the checkout."""
    shutil.copytree(FILES, directory)
    for path in directory.rglob("*"):
        path.chmod(0o755 if path.is_dir() or path.suffix == ".sh" else 0o644)
    return directory


def start_with_compose(cluster: Networked, projects: Path) -> dict[str, Container]:
    """Start the projects on an engine with Docker's usual networks, and return the containers."""
    hosts, engine = cluster.network, cluster.network.engine(COMPOSE_HOST)
    hosts.kill_engine(COMPOSE_HOST)
    hosts.start_engine(COMPOSE_HOST, "--net", "stock")
    for project in SERVICES:
        command = [str(COMPOSE), "-f", str(projects / project / "compose.yaml"), "up", "--wait"]
        done = subprocess.run(
            hosts.wrap(COMPOSE_HOST, command),
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr
    with contextlib.closing(docker.APIClient(base_url=engine)) as client:
        return {
            one["Labels"]["com.docker.compose.service"]: Container(engine, one["Id"])
            for one in client.containers()
        }


def start_with_cube(cluster: Networked, projects: Path) -> dict[str, Container]:
    """Start the projects on a one-node cluster, and return the containers."""
    cluster.form(1)
    containers = {}
    for project, services in SERVICES.items():
        cluster.cube("run", str(projects / project / "compose.yaml"), timeout_s=START_TIMEOUT_S)
        for service in services:
            [containers[service]] = cluster.containers(cluster.agents[0], f"{project}.{service}")
    return containers


def fetch_script(targets: dict[str, str]) -> str:
    """Return a script that prints, for each probe, which server answers at its HOST:PORT."""
    fetch = f"timeout {FETCH_TIMEOUT_S} busybox wget -Y off -qO-"
    jobs = [
        f"printf '%s\\t%s\\n' {probe} \"$({fetch} http://{target}/)\" &"
        for probe, target in targets.items()
    ]
    return "\n".join(["exec 2>/dev/null", *jobs, "wait"])


def parse(place: str, output: str) -> Observations:
    """Parse the output of probes. The values of a probe that occurs twice are joined."""
    found: Observations = {}
    for line in output.splitlines():
        probe, _, value = line.partition("\t")
        key = f"{place}:{probe.replace(' ', '_')}"
        found[key] = f"{found.get(key, '')} {value}".strip()
    return found


def observe(cluster: Networked, host: int, containers: dict[str, Container]) -> Observations:
    """Run all probes. Generated host names and addresses are replaced with placeholders."""
    node = cluster.network.address(host)
    addresses = {name: containers[name].run("hostname -i").split() for name in SERVERS}
    targets = {f"name.{name}": f"{name}:8000" for name in NAMES}
    targets |= {f"address.{name}": f"{addresses[name][0]}:8000" for name in ("db", "tuned", "app")}
    targets["port.8080"] = f"{node}:8080"
    probe = (FILES / "probe.sh").read_text()

    def inside(service: str) -> Observations:
        container = containers[service]
        output = container.run(probe)
        if service in (*SERVERS, "sidecar"):
            output += container.run(fetch_script(targets))
        own = container.run("ip -o -4 address show scope global")
        for address in re.findall(r"inet ([\d.]+)", own):
            output = re.sub(rf"(?m)\t{re.escape(address)}$", "\tADDRESS", output)
        if container.host_name not in NAMES:
            output = output.replace(container.host_name, "HOSTNAME")
        return parse(service, output)

    def at_node(where: str, source: int, address: str) -> Observations:
        script = fetch_script({f"port.{port}": f"{address}:{port}" for port in PORTS})
        return parse(where, cluster.run(source, "sh", "-c", script))

    other = CUBE_HOST + COMPOSE_HOST - host
    sources = (("lan", other, node), ("loopback", host, "127.0.0.1"), ("ipv6", host, "[::1]"))
    with ThreadPoolExecutor(len(containers) + len(sources)) as pool:
        results = [pool.submit(inside, service) for service in containers]
        results += [pool.submit(at_node, *source) for source in sources]
    return {key: value for result in results for key, value in result.result().items()}


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> tuple[Observations, Observations]:
    """Return the observations under Docker Compose and under Cube."""
    hosts = empty_hosts(2, CUBE_DRIVERS_DOCKER_ALLOW="host_network")
    with pytest.MonkeyPatch.context() as patch, hosts as cluster:
        patch.setenv("TOKEN", "t0ken")
        directory = tmp_path_factory.mktemp("projects")

        def run(host: int) -> Observations:
            projects = copy_projects(directory / str(host))
            start = start_with_cube if host == CUBE_HOST else start_with_compose
            return observe(cluster, host, start(cluster, projects))

        with ThreadPoolExecutor(1) as pool:
            compose = pool.submit(run, COMPOSE_HOST)
            cube = run(CUBE_HOST)
        return compose.result(), cube


def differences(compose: Observations, cube: Observations) -> dict[str, str]:
    return {
        key: f"{compose.get(key)!r} under Docker Compose, {cube.get(key)!r} under Cube"
        for key in sorted(compose | cube)
        if compose.get(key) != cube.get(key)
    }


def documented_patterns() -> list[str]:
    """Return the SERVICE:PROBE patterns in the comments of the documented differences."""
    page = (CHECKOUT / "docs/reference/compose.md").read_text()
    return " ".join(re.findall(r"<!-- probes: (.*?) -->", page)).split()


def test_probes_see_what_the_projects_ask_for(observed: tuple[Observations, Observations]) -> None:
    """Guard against probes that agree only because they fail on both sides."""
    compose, _ = observed
    expected = {
        "app:name.store": "web",
        "web:name.database": "db",
        "tuned:address.db": "",
        "lan:port.8091": "web",
        "tuned:env.A": "wins",
        "tuned:status.Groups": "1 77 99",
        "tuned:cgroup.pids": "200",
        "tuned:resolv.search": "corp.test|lab.test",
        "tuned:owner./t/tmp/options": "1234:5",
        "hooks:content./t/log/post": "a b /etc 0|a /var 5",
    }
    assert {key: compose.get(key) for key in expected} == expected
    assert "|two words|single $A|back slash||" in compose["tuned:command"]
    assert compose["tuned:ulimit.open_files"].split() == ["1000", "2000", "files"]


def test_every_difference_is_documented(observed: tuple[Observations, Observations]) -> None:
    patterns = documented_patterns()
    unlisted = [
        f"{key}: {values}"
        for key, values in differences(*observed).items()
        if not any(fnmatchcase(key, pattern) for pattern in patterns)
    ]
    assert not unlisted, "\n".join(unlisted)


def test_every_documented_difference_exists(observed: tuple[Observations, Observations]) -> None:
    found = differences(*observed)
    gone = [one for one in documented_patterns() if not any(fnmatchcase(key, one) for key in found)]
    assert not gone
