"""Check a running compose project, from inside its containers and from outside the cluster.

Every stand-in answers HTTP requests with its host name. A probe passes only if the answer comes
from the right service, because a proxy or a forwarding rule also answers when it leads nowhere.
"""

import contextlib
import http.client
import shlex
import socket
import uuid
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from tests.campaigns import expected
from tests.campaigns.config import Project
from tests.campaigns.expected import Mount, Published, Route
from tests.campaigns.implied import Connection
from tests.campaigns.standins import StandIns
from tests.faults.networks import Hosts, inside
from tests.faults.traffic.proxies import UNVERIFIED_TLS

# Each container listens here, so that the names of services without a port can be checked too.
NAME_PORT = 61999
ANSWER_S = 3
ANSWER_MAX_BYTES = 256
_DONE = "done"


class Container(NamedTuple):
    service: str
    name: str
    node: int
    handle: str


class Marker(NamedTuple):
    """A unique word that was written to a mount's source."""

    source: str
    word: str


def write_script(target: str, word: str) -> str:
    """Return a shell script that adds the word to a mounted directory or file."""
    return f"{_marker_file(target)}; printf '\\n# %s\\n' {word} >>\"$file\" && echo {_DONE}"


def read_script(target: str, word: str) -> str:
    """Return a shell script that succeeds if `write_script` has stored the word in the mount."""
    return f'{_marker_file(target)}; grep -q {word} "$file" && echo {_DONE}'


def _marker_file(target: str) -> str:
    return f'file={shlex.quote(target)}; [ -d "$file" ] && file=$file/.campaign'


class Probes:
    """The checks for one project. Each returns the problems that it finds, as sentences."""

    def __init__(
        self,
        network: Hosts,
        engines: Sequence[StandIns],
        project: Project,
        connections: Sequence[Connection],
        mounts: Sequence[Mount],
    ) -> None:
        self._network, self._engines = network, engines
        self._nodes = range(1, len(engines) + 1)
        self._replicas = project.replicas
        self._names = expected.names(project)
        self._ports = expected.published(project)
        self._routes = expected.routes(project)
        self._connections, self._mounts = connections, mounts

    def counts(self) -> dict[str, int]:
        return {
            "services": len(self._replicas),
            "names": len(self._names),
            "connections": len(self._connections),
            "ports": len(self._ports),
            "routes": len(self._routes),
            "mounts": sum(mount.writable for mount in self._mounts),
        }

    def problems(self, containers: Sequence[Container]) -> list[str]:
        """Check the services, names, connections, ports and routes."""
        found = []
        hostnames: dict[str, set[str]] = {}
        for service, wanted in self._replicas.items():
            own = [one for one in containers if one.service == service]
            if len(own) < wanted:
                found.append(f"{service} runs {len(own)} of {wanted} containers")
            script = "cat /etc/hostname"
            if any(name.target == service for name in self._names):
                script += f"; httpd -p {NAME_PORT} -h /etc >/dev/null 2>&1"
            hostnames[service] = {self._run(one, script) for one in own} - {""}
        for container in containers:
            found += self._problems_inside(container, hostnames)
        for port in self._ports:
            nodes = {one.node for one in containers if one.service == port.service}
            for node in self._nodes if port.on_every_node else sorted(nodes):
                answers = (self._ask_port(node, port, number) for number in port.numbers)
                if not any(answer in hostnames[port.service] for answer in answers):
                    found.append(
                        f"port {port.numbers[0]} on n{node} does not lead to {port.service}"
                    )
        for route in self._routes:
            for node in self._nodes:
                if (answer := self._ask_route(node, route)) not in hostnames[route.service]:
                    found.append(
                        f"https://{route.host}{route.path} on n{node} does not lead to "
                        f"{route.service}: {answer!r}"
                    )
        return found

    def write(self, containers: Sequence[Container]) -> tuple[list[Marker], list[str]]:
        """Write a marker to each writable mount of each container. Return them and the problems."""
        markers, problems = [], []
        for container in containers:
            for mount in self._mounts:
                if mount.service != container.service or not mount.writable:
                    continue
                marker = Marker(mount.source, uuid.uuid4().hex)
                output = self._run(container, write_script(mount.target, marker.word))
                if output == _DONE:
                    markers.append(marker)
                else:
                    problems.append(f"{container.name} cannot write to {mount.target}: {output}")
        return markers, problems

    def lost(self, containers: Sequence[Container], markers: Sequence[Marker]) -> list[str]:
        """Check that each service finds every marker in the sources that it mounts.

        One replica is enough, because replicas may have separate copies of a project's files.
        """
        problems = []
        for mount in self._mounts:
            own = [one for one in containers if one.service == mount.service]
            scripts = [
                read_script(mount.target, m.word) for m in markers if m.source == mount.source
            ]
            if not all(any(self._run(one, script) == _DONE for one in own) for script in scripts):
                problems.append(f"{mount.service} lacks data that was written to {mount.target}")
        return problems

    def _run(self, container: Container, script: str) -> str:
        return self._engines[container.node - 1].run(container.handle, script).strip()

    def _problems_inside(
        self, container: Container, hostnames: Mapping[str, set[str]]
    ) -> Iterator[str]:
        for name in self._names:
            if name.client == container.service:
                url = shlex.quote(f"http://{name.host}:{NAME_PORT}/hostname")
                script = f"timeout {ANSWER_S} busybox wget -Y off -qO- {url}"
                if (answer := self._run(container, script)) not in hostnames[name.target]:
                    yield f"{container.name} does not find {name.target} as {name.host}: {answer!r}"
        for one in self._connections:
            if one.client == container.service:
                place = f"{shlex.quote(one.host)} {one.port}"
                script = f"nc -w {ANSWER_S} {place} </dev/null >/dev/null 2>&1 && echo {_DONE}"
                if self._run(container, script) != _DONE:
                    yield f"{container.name} does not reach {one.host}:{one.port}"

    def _ask_port(self, node: int, port: Published, number: int) -> str:
        try:
            if port.address:
                with inside(self._network._namespace(node)):
                    sock = socket.create_connection((port.address, number), ANSWER_S)
            else:
                sock = self._network.dial(self._network.address(node), number, ANSWER_S)
            return _ask(sock, "localhost", "")
        except (OSError, http.client.HTTPException) as error:
            return str(error)

    def _ask_route(self, node: int, route: Route) -> str:
        try:
            with self._network.dial(self._network.address(node), 443, ANSWER_S) as sock:
                secure = UNVERIFIED_TLS.wrap_socket(sock, server_hostname=route.host)
                return _ask(secure, route.host, route.path)
        except (OSError, ValueError, http.client.HTTPException) as error:
            return str(error)


def _ask(sock: socket.socket, host: str, path: str) -> str:
    """Ask the stand-in behind the socket for its host name, and close the socket."""
    connection = http.client.HTTPConnection(host)
    connection.sock = sock
    with contextlib.closing(connection):
        connection.request("GET", f"{path}/hostname")
        return connection.getresponse().read(ANSWER_MAX_BYTES).decode(errors="replace").strip()
