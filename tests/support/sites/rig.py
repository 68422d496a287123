"""Helpers for faults/traffic/test_sites.py, which other tests use too."""

import contextlib
import http.client
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

from tests.faults.cluster import Agent
from tests.faults.networked import Networked, networked
from tests.faults.traffic.proxies import IMAGE, UNVERIFIED_TLS, import_proxy
from tests.support.programs import require

HOST = "shop.example.com"

JOB = """
name = "shop"
type = "service"
[groups.web]
image = "busybox"
count = 2
ingress = ["shop.example.com", "www.example.com/docs"]
env.TEXT = "{text}"
command = ["sh", "-c", '''
  mkdir -p /tmp/w/docs
  echo $TEXT | tee /tmp/w/docs/index.html >/tmp/w/index.html
  exec httpd -f -p 80 -h /tmp/w''']
update.min_healthy = "0s"
update.order = "start-first"
ports.http.target = 80
checks = [{{ name = "up", type = "http", port = "http", interval = "200ms" }}]
"""


class Site:
    """An external client that has resolved the site's name to the given agent's host."""

    def __init__(self, cluster: Networked, agent: Agent, host: str = HOST) -> None:
        self._cluster, self._agent, self._host = cluster, agent, host
        self.headers: dict[
            str, str
        ] = {}  # sent with each request; gets the cookie that a site sets

    def ask(self, path: str = "/", *, tls: bool = True) -> tuple[int, str, str]:
        """Return the status, body and Location header of a GET request. Raise OSError on failure."""
        sock = self._connect_tls() if tls else self._cluster.network.dial(self._agent.host, 80, 10)
        connection = http.client.HTTPConnection(self._host)
        connection.sock = sock
        with contextlib.closing(connection):
            connection.request("GET", path, headers=self.headers)
            answer = connection.getresponse()
            if cookie := answer.headers.get("Set-Cookie"):
                self.headers["Cookie"] = cookie.partition(";")[0]
            body = answer.read().decode().strip()
            return answer.status, body, answer.headers.get("Location", "")

    def try_ask(self, path: str = "/") -> tuple[int, str, str] | None:
        try:
            return self.ask(path)
        except OSError, http.client.HTTPException:
            return None

    def certificate(self) -> bytes | None:
        """Return the certificate that the proxy presents, or None if the connection fails.

        Failures are expected, because a proxy drops connections when its configuration changes.
        """
        try:
            with contextlib.closing(self._connect_tls()) as sock:
                return sock.getpeercert(binary_form=True)
        except OSError:
            return None

    def _connect_tls(self) -> ssl.SSLSocket:
        sock = self._cluster.network.dial(self._agent.host, 443, 10)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return UNVERIFIED_TLS.wrap_socket(sock, server_hostname=self._host)


class Shop:
    """A test job that serves a site from two hosts. `text` is the content of the site."""

    def __init__(self, cluster: Networked, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        self.sites = [Site(cluster, agent) for agent in cluster.agents]
        self.text = ""

    def run(self, text: str) -> str:
        """Deploy a version that serves `text`, wait until every node serves it, and return stdout."""
        file = self.directory / "shop.toml"
        file.write_text(JOB.format(text=text))
        output = self.cluster.cube("run", str(file))
        self.text = text
        self.wait()
        return output

    def wait(self) -> None:
        wanted = (200, self.text, "")
        for site in self.sites:
            self.cluster.wait_for("it is served", lambda one=site: one.try_ask() == wanted)  # type: ignore[misc]

    def wait_shown(self, certificate: bytes) -> None:
        for site in self.sites:
            self.cluster.wait_for(
                "it has the certificate",
                lambda one=site: one.certificate() == certificate,  # type: ignore[misc]
            )


@contextlib.contextmanager
def new_shop(directory: Path) -> Iterator[Shop]:
    require("caddy")
    with networked(2) as cluster:
        for agent in cluster.agents:
            import_proxy(cluster.network.engine(agent.number))
        cluster.cube("cluster", "settings", f"ingress_image={IMAGE}")
        made = Shop(cluster, directory)
        assert f"https://{HOST}" in made.run("one")
        # No task was restarted, even though the tasks started before the network existed.
        assert {task["attempt"] for task in cluster.tasks("proxy") + cluster.tasks("web")} == {1}
        yield made
        cluster.check_logs()
