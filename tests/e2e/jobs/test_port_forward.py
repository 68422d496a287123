"""Tests for `cube port-forward` with real agents, containers and PostgreSQL."""

import contextlib
import hashlib
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import docker
import pytest

from tests.contract.docker_rig import IMAGE
from tests.e2e.harness import ROOT, Node, TestCluster, wait_for
from tests.support.ports import free_ports

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
pytestmark = pytest.mark.e2e

TIMEOUT_S = 60
ROWS = 200_000
DATABASE = f"""
name = "forwarded"
type = "service"
[groups.db]
driver = "process"
{'user = "nobody"' if os.geteuid() == 0 else ""}
command = ["sh", "-c", '''
cd "$(mktemp -d -p SHARED)" && {POSTGRES}/initdb -N -A trust -U shop data > /dev/null &&
exec {POSTGRES}/postgres -D data -F -k "" -h 127.0.0.1 -p $CUBE_PORT_SQL''']
ports.sql = {{ target = 5432 }}
stop_signal = "SIGINT"
placement.constraints = [{{ attribute = "node.name", operator = "==", value = "n3" }}]
resources = {{ cpu = 0.1, memory = "512MiB" }}
"""
CONTAINERS = """
name: tunnelled
x-server: &server
  image: {image}
  stop_grace_period: 0s
  command: [sh, -c, "echo $$WHO > /tmp/who; exec httpd -f -h /tmp -p $$AT"]
services:
  inner: {{<<: *server, environment: {{WHO: inner, AT: "127.0.0.1:81"}}, networks: [back]}}
  alone: {{<<: *server, environment: {{WHO: alone, AT: "82"}}, network_mode: none}}
  host: {{<<: *server, environment: {{WHO: host, AT: "127.0.0.1:{port}"}}, network_mode: host}}
networks:
  back: {{}}
"""
GUEST = """
name = "guest"
type = "service"
[groups.guest]
image = "{image}"
command = ["sleep", "1000"]
docker.network_mode = "container:{outsider}"
"""


@contextlib.contextmanager
def forwarding(
    cluster: TestCluster, nodes: list[Node], *arguments: str
) -> Iterator[tuple[subprocess.Popen[str], list[int]]]:
    """Run `cube port-forward TARGET PORTS...`, and yield the process and its local ports."""
    addresses = ",".join(node.address for node in nodes)
    data_dir = nodes[0].trusted or cluster.directory / "none"
    with subprocess.Popen(
        [sys.executable, "-m", "cube", "--addr", addresses, "port-forward", *arguments],
        cwd=ROOT,
        env={**os.environ, "CUBE_DATA_DIR": str(data_dir)},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            lines = [process.stdout.readline() for _ in arguments[1:]]
            yield process, [int(re.findall(r"127\.0\.0\.1:(\d+)", line)[0]) for line in lines]
        finally:
            process.kill()


def answer(port: int) -> bytes | None:
    """Return the response to an HTTP request, or None if the connection is reset."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        try:
            connection.sendall(b"GET /who HTTP/1.0\r\n\r\n")
            return b"".join(iter(lambda: connection.recv(4096), b""))
        except ConnectionError:
            return None


def assert_untouched(listener: socket.socket) -> None:
    listener.setblocking(False)
    with pytest.raises(BlockingIOError):
        listener.accept()


def postgres(program: str, port: int, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    command = [f"{POSTGRES}/{program}", "-h", "localhost", "-p", str(port), "-U", "shop"]
    return subprocess.run(
        [*command, *arguments, "postgres"], capture_output=True, timeout=TIMEOUT_S, check=False
    )


def sql(port: int, statement: str) -> str:
    return postgres("psql", port, "-XAtc", statement).stdout.decode().strip()


@pytest.mark.variation
@pytest.mark.skipif(POSTGRES is None, reason="needs apt-get install postgresql")
def test_database_stays_reachable_when_its_task_is_replaced_and_the_agent_dies(
    tmp_path: Path,
) -> None:
    environment = {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "CUBE_DRIVERS_PROCESS_USERS": "nobody"}
    cluster = TestCluster(tmp_path, environment, is_secure=True)
    with contextlib.ExitStack() as stack:
        # PostgreSQL needs the full path to its data, and other users cannot enter tmp_path.
        shared = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
        os.chmod(shared, 0o1777)
        stack.callback(cluster.stop)
        cluster.form(3)
        cluster.voters(3)
        cluster.run("-", stdin=DATABASE.replace("SHARED", shared).encode())
        foreign = stack.enter_context(socket.create_server(("0.0.0.0", 0)))
        taken = foreign.getsockname()[1]
        refused = cluster.cube("port-forward", "forwarded/db", f"{taken}:5432", code=5)
        assert "the port is already in use" in refused.stderr
        process, (port, to_foreign) = stack.enter_context(
            forwarding(cluster, cluster.nodes[:2], "forwarded/db", "0:5432", f"0:{taken}")
        )
        wait_for("it answers", lambda: sql(port, "select 6 * 7") == "42")
        assert answer(to_foreign) is None
        assert_untouched(foreign)

        sql(port, f"create table t as select md5(n::text) from generate_series(1, {ROWS}) n")
        dump = postgres("pg_dump", port).stdout
        rows = "\n".join(hashlib.md5(b"%d" % n).hexdigest() for n in range(1, ROWS + 1))
        assert f"\n{rows}\n\\.\n".encode() in dump
        (tmp_path / "query").write_text("select 1;")
        load = postgres("pgbench", port, "-n", "-c50", "-j10", "-t5", f"-f{tmp_path}/query")
        assert b"processed: 250/250" in load.stdout, load.stderr

        def audited() -> list[str]:
            events = cluster.cube("events", "--topic", "audit").stdout.splitlines()
            found = [line for line in events if "forward port" in line]
            return (
                found if any("port_closed" in line and str(taken) in line for line in found) else []
            )

        assert sum("port_closed" not in line for line in wait_for("audit", audited)) == 1

        cluster.cube("restart", "forwarded", "--detach")
        is_empty = "select to_regclass('t') is null"
        wait_for("the new task answers", lambda: sql(port, is_empty) == "t")
        cluster.nodes[0].kill()
        assert sql(port, "select 6 * 7") == "42"
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 130


@pytest.mark.docker
@pytest.mark.root
def test_every_port_of_a_container_is_reachable_but_no_other_port_of_the_host(
    docker_cluster: TestCluster, engine: docker.APIClient, request: pytest.FixtureRequest
) -> None:
    cluster = docker_cluster
    cluster.environment["CUBE_DRIVERS_DOCKER_ALLOW"] = "host_network,network"
    cluster.form(1)
    [own] = free_ports(1)
    on_host = engine.create_host_config(network_mode="host")
    outsider = engine.create_container(IMAGE, ["sleep", "1000"], host_config=on_host)["Id"]
    request.addfinalizer(partial(engine.remove_container, outsider, force=True))
    engine.start(outsider)
    text = CONTAINERS.format(image=IMAGE, port=own)
    (cluster.directory / "compose.yaml").write_text(text)
    cluster.run("compose.yaml", "--yes")
    cluster.run("-", stdin=GUEST.format(image=IMAGE, outsider=outsider).encode())
    with socket.create_server(("0.0.0.0", 0)) as foreign:
        other = f"0:{foreign.getsockname()[1]}"
        for group, port in (("inner", 81), ("alone", 82), ("host", own), ("guest", 0)):
            ports = [other, f"0:{port}"] if port else [other]
            name = f"tunnelled/{group}" if port else "guest"
            with forwarding(cluster, cluster.nodes, name, *ports) as (_, local):
                assert answer(local[0]) is None
                if port:
                    body = wait_for(group, partial(answer, local[1]))
                    assert body and body.endswith(f"\r\n\r\n{group}\n".encode())
        assert_untouched(foreign)
