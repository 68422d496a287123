"""Three hosts for Cube, a fourth for Docker Compose, and the registry from which all of them pull."""

import contextlib
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from tests.application.base_images import DJANGO, POSTGRES, import_image
from tests.faults.cluster import Agent
from tests.faults.data.histories import COMPOSE_HOST, CUBE_HOSTS
from tests.faults.networked import Networked, empty_hosts
from tests.faults.networks import inside
from tests.faults.traffic.proxies import IMAGE, import_proxy
from tests.simulation.releases.project import STATIC, UPGRADE_S, App
from tests.support.programs import require
from tests.support.servers.distribution import PROGRAMS, Distribution, distribution

REGISTRY_PORT = 5000
REGISTRY = f"127.0.0.1:{REGISTRY_PORT}"
DATABASE = f"FROM {POSTGRES}\nENV POSTGRES_USER=postgres POSTGRES_DB=unused"
FILE_SERVER = f'FROM busybox\nSTOPSIGNAL SIGKILL\nCMD ["httpd", "-f", "-h", "{STATIC}"]'


def write_source(directory: Path, app: App) -> None:
    """Write the application's build context."""
    shutil.copy(Path(__file__).with_name("shop"), directory)
    (directory / ".dockerignore").write_text("compose.yaml\n")
    (directory / "Dockerfile").write_text(
        f"FROM {DJANGO}\nCOPY shop /usr/local/bin/\n"
        f"ENV APP={app.number} SCHEMA={app.schema} BUILD={app.build.name} "
        f"REFUSES_NEWER_SCHEMA={app.refuses_newer_schema} UPGRADE_S={UPGRADE_S}\n"
    )


@dataclass
class Hosts:
    """The hosts of both sides.

    Docker uses plain HTTP only on loopback, so each host has its own server for the registry's files.
    """

    cluster: Networked
    _stack: contextlib.ExitStack
    _registries: dict[int, Distribution] = field(default_factory=dict)

    def start_registry(self, host: int) -> None:
        with inside(self.cluster.network.space(host)):
            server = distribution(self.cluster.directory, REGISTRY_PORT)
            self._registries[host] = self._stack.enter_context(server)

    def publish(self, image: str, source: App | str) -> None:
        """Build an image from an application or a Dockerfile, and push it."""
        context = self.cluster.directory / "context"
        context.mkdir(exist_ok=True)
        if isinstance(source, App):
            write_source(context, source)
        else:
            (context / "Dockerfile").write_text(source)
        self.cluster.run(COMPOSE_HOST, "docker", "build", "--tag", image, str(context))
        self.cluster.run(COMPOSE_HOST, "docker", "push", image)

    def move_tag(self, tag: str, image: str) -> None:
        """Point a tag at a published image, in the registry alone."""
        with inside(self.cluster.network.space(COMPOSE_HOST)):
            self._registries[COMPOSE_HOST].copy(image, tag.removeprefix(f"{REGISTRY}/"))

    @contextlib.contextmanager
    def without_power(self, agent: Agent) -> Iterator[None]:
        self.cluster.pull_plug(agent)
        yield
        self.start_registry(agent.number)
        self.cluster.power_on(agent)
        self.cluster.wait_for("all nodes are ready", lambda: self.cluster.all_ready(3))


@contextlib.contextmanager
def new_hosts() -> Iterator[Hosts]:
    """Yield hosts without a project. The first is also the developer's machine."""
    require("apt-get", "docker", "caddy", "restic", *PROGRAMS)
    empty = empty_hosts(COMPOSE_HOST, CUBE_CLUSTER_NODE_GRACE="20s")
    with empty as cluster, contextlib.ExitStack() as stack:
        hosts = Hosts(cluster, stack)
        network = cluster.network
        network.kill_engine(COMPOSE_HOST)
        network.start_engine(COMPOSE_HOST, "--net", "stock")
        with ThreadPoolExecutor() as pool:
            imports = [pool.submit(import_proxy, network.engine(host)) for host in CUBE_HOSTS]
            for host, image in ((1, DJANGO), (COMPOSE_HOST, DJANGO), (COMPOSE_HOST, POSTGRES)):
                import_image(network.engine(host), image)
        for done in imports:
            done.result()
        for host in (*CUBE_HOSTS, COMPOSE_HOST):
            hosts.start_registry(host)
        cluster.form(len(CUBE_HOSTS))
        cluster.cube("cluster", "settings", f"ingress_image={IMAGE}", "ingress_acme=off")
        yield hosts
