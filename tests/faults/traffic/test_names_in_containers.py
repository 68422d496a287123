"""Tests that names resolve as in Docker, with a real agent and engine."""

import contextlib
import re
import socket
from pathlib import Path

import docker.errors
import pytest

from tests.e2e.harness import wait_for
from tests.faults.engines import why_no_engines
from tests.faults.networked import Container, networked

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(bool(why_no_engines()), reason=why_no_engines() or "all is there"),
]
COMMON = """
networks: { default: { name: front, external: true } }
x-web: &web
  image: busybox
  command: httpd -f -h /etc
  stop_grace_period: 0s
  x-cube: { update: { min_healthy: 1s } }
"""
PEERS = """
name: peers
services:
  one:
    <<: *web
    container_name: blog
    cap_add: [NET_ADMIN]
    healthcheck: { test: "wget -qO- one/passwd search.main/passwd", interval: 5s, retries: 6 }
  search.main:
    <<: *web
    hostname: "queue{{.Task.Slot}}"
    healthcheck: { test: "wget -qO- one/passwd", interval: 5s, retries: 6 }
"""
GATE = """
name: gate
services:
  app: { <<: *web, dns_search: [corp.example, ""], dns_opt: ["timeout:3"], external_links: ["blog:news"] }
"""


def test_compose_names_resolve_as_in_docker(tmp_path: Path) -> None:
    with networked(1, CUBE_DRIVERS_DOCKER_ALLOW="cap_add") as cluster:
        for name, text in (("peers", PEERS), ("gate", GATE)):
            (tmp_path / f"{name}.yaml").write_text(COMMON + text)
            cluster.cube("run", str(tmp_path / f"{name}.yaml"))
        [one], [app] = (cluster.containers(cluster.agents[0], n) for n in ("peers.one", "gate.app"))
        hostname = one.run("hostname").strip()
        for name in ("blog", "news", "one", "queue1", "peers-one-1", hostname):
            assert "root" in app.run(f"wget -q -O - http://{name}/passwd"), name
        assert one.run("hostname -i").strip() in one.run("nslookup -type=a one.")
        settings = app.run("cat /etc/resolv.conf")
        assert "search corp.example\noptions ndots:0 timeout:3 attempts:3" in settings
        edit = "echo '# edited' >>/etc/resolv.conf; cat /etc/resolv.conf"
        assert "edited" in one.run(edit)
        assert "edited" not in app.run(edit)


ISOLATED = COMMON.replace("default: { name: front, external: true }", "own: {}")
THIEF = """
name: thief
services:
  db: { <<: *web, networks: [own], hostname: DB }
  late: { <<: *web, networks: [own], hostname: api }
"""
VICTIM = """
name: victim
services:
  db: { <<: *web }
  api: { <<: *web }
  gate:
    <<: *web
    command: sh -c 'nslookup -type=a db. 127.0.0.11 >/first; exec sleep 1000'
    depends_on: [db]
"""


def query_over_tcp(container: Container, name: str) -> str:
    """Return the last address in the reply of 127.0.0.11 to an A query (RFC 1035, 4.2.2)."""
    query = b"\0\1\1\0\0\1\0\0\0\0\0\0%c%s\0\0\1\0\1" % (len(name), name.encode())
    with container.dial("127.0.0.11", 53) as sock, sock.makefile("rb") as stream:
        sock.sendall(len(query).to_bytes(2, "big") + query)
        return socket.inet_ntoa(stream.read(int.from_bytes(stream.read(2), "big"))[-4:])


@pytest.mark.variation
def test_engine_resolver_address_gives_only_the_answers_of_cube(tmp_path: Path) -> None:
    with networked(1) as cluster:

        def run(text: str) -> None:
            (tmp_path / "compose.yaml").write_text(text)
            cluster.cube("run", str(tmp_path / "compose.yaml"))

        def container(name: str) -> Container:
            [found] = cluster.containers(cluster.agents[0], name)
            return found

        run(ISOLATED + THIEF.partition("  late:")[0])
        run(COMMON + VICTIM)
        run(ISOLATED + THIEF)
        gate, thief = container("victim.gate"), container("thief.late")
        db, api = (container(f"victim.{name}").run("hostname -i").strip() for name in ("db", "api"))
        stolen = thief.run("hostname -i").strip()

        def ask(query: str) -> list[str]:
            return gate.run(f"nslookup {query} 127.0.0.11").split()

        assert db in gate.run("cat /first").split()
        assert db in ask("-type=a Db.")
        assert api in ask("-type=a api.")
        assert query_over_tcp(gate, "api") == api
        assert "NXDOMAIN" in ask(stolen)
        assert stolen not in ask(f"-type=a {thief.name}.")
        # The engine really listens on another port, which the container can look up.
        [port] = re.findall(r"0B00007F:(\w{4})", gate.run("cat /proc/net/udp"))
        assert thief.name not in gate.run(f"nslookup {stolen} 127.0.0.11:{int(port, 16)}")

        gate.nft("delete table ip cube")  # as in the moment after a start
        assert db in ask("-type=a db.")
        assert stolen in ask("-type=a api.")

        gate.restart()

        def is_protected() -> bool:
            found = cluster.containers(cluster.agents[0], "victim.gate")
            with contextlib.suppress(OSError, docker.errors.APIError):
                return any(query_over_tcp(one, "api") == api for one in found)
            return False

        wait_for("the restarted container gets Cube's answers", is_protected)
