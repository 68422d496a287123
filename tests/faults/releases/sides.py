"""Watch the project from outside, through a visitor's requests and the Docker Engines."""

import contextlib
import http.client
import json
import subprocess
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, NamedTuple

import docker.errors

from tests.e2e.harness import Json
from tests.faults.data.databases import connect
from tests.faults.data.histories import COMPOSE_HOST, CUBE_HOSTS
from tests.faults.networked import TASK_LABEL, Container, Networked
from tests.faults.networks import inside
from tests.simulation.releases.project import NAME, PORT, SITE, Release
from tests.support.sites.rig import Site

HOOK = "hook"  # stands for the service of a pre_start hook's container
VISIT_INTERVAL_S = 0.2
# The first two come from the images, so they tell which build a container runs.
VARIABLES = ("APP", "PUBLISHED", "LOG_LEVEL", "TZ", "POSTGRES_PASSWORD")


class Event(NamedTuple):
    """A container's start, or its end if there is an exit code."""

    at_ns: int
    service: str
    exit_code: int | None


@dataclass(frozen=True)
class Seen:
    """The state of the project. Equal states are equal on both sides."""

    pages: set[str]
    static_file: str
    uploads: str
    schema: str
    orders: str
    passwords: list[str]  # those that the database accepts
    containers: list[str]


@dataclass
class Side:
    cluster: Networked
    hosts: ClassVar[Sequence[int]]

    def service_of(self, labels: Json) -> str:
        """Return the service to which a container belongs, or ""."""
        raise NotImplementedError

    def ask(self, path: str) -> list[str]:
        """Return the page that a visitor gets at each of the side's addresses, or the error."""
        raise NotImplementedError

    def running(self) -> list[tuple[str, int, Json]]:
        """Return the service, the host and the details of each running container but a standby."""
        found = []
        for host in self.hosts:
            with connect(self.cluster.network.engine(host)) as client:
                for listed in client.containers():
                    if service := self.service_of(listed["Labels"]):
                        with contextlib.suppress(docker.errors.NotFound):
                            found.append((service, host, client.inspect_container(listed["Id"])))
        return [one for one in found if one[0] != "db" or _accepts_clients(one[2])]

    def sql(self, statement: str, password: str = "") -> str:
        """Return the output of psql in the database's container, or "" if there is none."""
        login = f"host=$HOSTNAME password={password}" if password else ""  # loopback is trusted
        for service, host, details in self.running():
            if service == "db":
                with contextlib.suppress(docker.errors.APIError):  # it has just ended
                    container = Container(self.cluster.network.engine(host), details["Id"])
                    return container.run(f'psql "user=postgres {login}" -Atc "{statement}"').strip()
        return ""

    def look(self, release: Release, passwords: Collection[str]) -> Seen:
        containers = []
        for service, _, details in self.running():
            variables = (one for one in details["Config"]["Env"] if one.split("=")[0] in VARIABLES)
            containers.append(" ".join([service, *sorted(variables)]))
        return Seen(
            pages=set(self.ask("/")),
            static_file=self.ask("/app.css")[0] if release.has_static_files else "",
            uploads=self.ask("/uploads")[0] if release.has_uploads else "",
            schema=self.sql("select max(schema) from migrations"),
            orders=self.sql("select string_agg(id, ' ' order by id) from orders"),
            passwords=[one for one in passwords if self.sql("select 1", one) == "1"],
            containers=sorted(containers),
        )

    @contextlib.contextmanager
    def recording(self) -> Iterator[list[Event]]:
        """Yield a list that holds the block's events afterwards. All hosts have the same clock."""
        options = [f"--since={time.time()}", "--format={{json .}}"]
        options += ["--filter=event=start", "--filter=event=die"]
        engines = (self.cluster.network.engine(host) for host in self.hosts)
        readers = [
            subprocess.Popen(["docker", "-H", engine, "events", *options], stdout=subprocess.PIPE)
            for engine in engines
        ]
        events: list[Event] = []
        try:
            yield events
        finally:
            homes = {host for service, host, _ in self.running() if service == "db"}
            for host, reader in zip(self.hosts, readers, strict=True):
                reader.terminate()
                for event in map(json.loads, reader.communicate()[0].splitlines()):
                    labels = event["Actor"]["Attributes"]
                    code = int(labels["exitCode"]) if event["Action"] == "die" else None
                    service = self.service_of(labels)
                    if service and (service != "db" or host in homes):
                        events.append(Event(event["timeNano"], service, code))
            events.sort(key=lambda event: event.at_ns)

    @contextlib.contextmanager
    def visited(self) -> Iterator[list[str]]:
        """Yield a list of the pages that a visitor gets during the block."""
        pages: list[str] = []
        is_over = threading.Event()

        def visit() -> None:
            while not is_over.wait(VISIT_INTERVAL_S):
                pages.extend(self.ask("/"))

        visitor = threading.Thread(target=visit)
        visitor.start()
        try:
            yield pages
        finally:
            is_over.set()
            visitor.join()


class Cube(Side):
    hosts = CUBE_HOSTS

    def service_of(self, labels: Json) -> str:
        job, _, rest = str(labels.get(TASK_LABEL)).partition(".")
        service = rest.partition(".")[0] if job == NAME else ""
        return HOOK if "-pre-start-" in service else service

    def ask(self, path: str) -> list[str]:
        answers = (Site(self.cluster, agent, SITE).try_ask(path) for agent in self.cluster.agents)
        return [_page(*answer[:2]) if answer else "no answer" for answer in answers]


class Compose(Side):
    """The file publishes no port, so the visitor goes to the containers, as a proxy would."""

    hosts = (COMPOSE_HOST,)

    def service_of(self, labels: Json) -> str:
        if "com.docker.compose.hook" in labels:
            return HOOK
        return str(labels.get("com.docker.compose.service", ""))

    def ask(self, path: str) -> list[str]:
        addresses = [
            network["IPAddress"]
            for service, _, details in self.running()
            if service == "web"
            for network in details["NetworkSettings"]["Networks"].values()
            if network["IPAddress"]
        ]
        return [self._fetch(address, path) for address in addresses] or ["no answer"]

    def _fetch(self, address: str, path: str) -> str:
        connection = http.client.HTTPConnection(address, PORT, timeout=10)
        with contextlib.closing(connection), inside(self.cluster.network.space(COMPOSE_HOST)):
            try:
                connection.request("GET", path)
                response = connection.getresponse()
                return _page(response.status, response.read().decode())
            except OSError, http.client.HTTPException:
                return "no answer"


def _accepts_clients(details: Json) -> bool:
    """Return True if a container listens on PostgreSQL's port. Cube's standby does not."""
    with contextlib.suppress(OSError):  # it has just ended
        return f"00000000:{5432:X} " in Path(f"/proc/{details['State']['Pid']}/net/tcp").read_text()
    return False


def _page(status: int, body: str) -> str:
    return body if status == 200 else f"status {status}: {body}"
