"""Tests for `cube login ssh://` and the commands after it, with real ssh, sshd, sudo and agents."""

import contextlib
import http.client
import json
import os
import pty
import random
import re
import select
import ssl
import subprocess
import sys
import tempfile
import urllib.parse
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.contract.docker_rig import IMAGE, engine_for_tests
from tests.e2e.harness import ROOT, TestCluster, wait_for
from tests.support.ports import free_ports
from tests.support.servers.sshd import Sshd, login_host, make_keys, ssh_wrapper

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.needs("ssh", "sshd", "sudo", "mount")]

TIMEOUT_S = 60
JOB = f"""
name = "web"
type = "service"
[groups.web]
driver = "process"
user = "root"
command = ["sh", "-c", "echo started; exec {sys.executable} -m http.server -b 127.0.0.1 $CUBE_PORT_HTTP"]
ports.http = {{ target = 80 }}
"""


@dataclass(frozen=True)
class Hosts:
    """A cluster and an sshd for each of its two nodes. The second sshd does not forward ports."""

    cluster: TestCluster
    keys: Path
    one: Sshd
    two: Sshd


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    directory = tmp_path_factory.mktemp("ssh")
    environment = {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "CUBE_DRIVERS_PROCESS_ALLOW": "root"}
    cluster = TestCluster(directory, environment, is_secure=True)
    make_keys(directory)
    program = f'#!/bin/sh\nPYTHONPATH={ROOT} exec {sys.executable} -m cube "$@"\n'
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.form(2)
        cluster.run("-", stdin=JOB.encode())
        servers = []
        for node, settings in zip(cluster.nodes, ("", "AllowTcpForwarding no\n"), strict=True):
            config = (
                f'[node]\ndata_dir = "{node.directory}"\n'
                f'[bind]\naddress = "{node.host}"\nhttp = {node.http}\n'
            )
            files = {"etc/cube/cube.toml": config, "usr/local/bin/cube": program}
            host = login_host(directory, f"host-{node.name}", files, settings)
            servers.append(stack.enter_context(host))
        yield Hosts(cluster, directory, *servers)


class Laptop:
    """A user with the ssh aliases `one`, `two`, `behind` (two, through one) and `down`."""

    def __init__(self, hosts: Hosts, directory: Path) -> None:
        self.directory, self._hosts = directory, hosts
        ssh_wrapper(
            directory,
            f"Host one\nPort {hosts.one.port}\nHostKeyAlias one\n"
            f"Host two behind\nPort {hosts.two.port}\nHostKeyAlias two\n"
            f"Host behind\nProxyJump root@one\nHost down\nPort {free_ports(1)[0]}\n"
            f"Host *\nHostName 127.0.0.1\nIdentityFile {hosts.keys}/client\n"
            f"UserKnownHostsFile {directory}/known_hosts\n",
        )
        self.know(one="host", two="host")
        self.environment = os.environ | {
            "PATH": f"{directory}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "XDG_CONFIG_HOME": str(directory / "home"),
            "XDG_RUNTIME_DIR": str(directory),
        }

    def know(self, **keys: str) -> None:
        lines = [
            f"{host} {(self._hosts.keys / f'{key}.pub').read_text()}" for host, key in keys.items()
        ]
        (self.directory / "known_hosts").write_text("".join(lines))

    def cube(
        self, *arguments: str, code: int = 0, stdin: bytes = b"", **variables: str
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command. This also waits for its pipes, which no leftover ssh may hold open."""
        done = subprocess.run(
            [sys.executable, "-m", "cube", *arguments],
            input=stdin,
            capture_output=True,
            check=False,
            timeout=TIMEOUT_S,
            cwd=self.directory,
            env=self.environment | variables,
        )
        assert done.returncode == code, done.stderr.decode()
        return done

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[str]:
        """Run a command until the end of the block, and yield its first line."""
        command = [sys.executable, "-m", "cube", *arguments]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=self.environment
        ) as process:
            try:
                assert process.stdout is not None
                yield process.stdout.readline().strip()
            finally:
                process.kill()

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cube(*arguments, "-o", "json").stdout)

    def check_connection(self, **variables: str) -> None:
        assert (
            self.cube("job", "ls", "-o", "name", code=0, stdin=b"", **variables).stdout == b"web\n"
        )

    def disconnect(self) -> None:
        """Close the shared connections."""
        for path in self.directory.glob("cube-ssh/*"):
            subprocess.run(["ssh", "-S", path, "-O", "exit", "x"], capture_output=True, check=False)
        wait_for("the sockets are gone", lambda: not list(self.directory.glob("cube-ssh/*")))


@pytest.fixture
def laptop(hosts: Hosts) -> Iterator[Laptop]:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # tmp_path is too long for sockets
        yield Laptop(hosts, Path(directory))
        hosts.one.drop_connections()
        hosts.two.drop_connections()


def token_count(hosts: Hosts) -> int:
    return len(hosts.cluster.nodes[0].get("/v1/tokens")["items"])


@pytest.mark.parametrize("account", ["root@one", "admin@two"])
def test_every_kind_of_connection_works_through_one_ssh_login(
    hosts: Hosts, laptop: Laptop, account: str
) -> None:
    logins = hosts.one.logins() + hosts.two.logins()
    laptop.cube("login", f"ssh://{account}")
    (address,) = laptop.json("context", "show")["addresses"]
    assert address.startswith(f"ssh://{account}/")
    data = random.Random(0).randbytes(3 << 20)
    assert laptop.cube("exec", "-i", "web.web.0", "--", "cat", stdin=data).stdout == data
    with laptop.running("logs", "-f", "web") as line:
        assert "started" in line
    with laptop.running("port-forward", "web", "0:80") as line:
        port = int(re.findall(r"127\.0\.0\.1:(\d+)", line)[0])
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as web:
            web.request("GET", "/")
            assert b"Directory listing" in web.getresponse().read()
    assert hosts.one.logins() + hosts.two.logins() == logins + 1
    token = (laptop.directory / "home/cube/contexts/cube/token").read_text().strip()
    assert token not in (laptop.directory / "calls").read_text()


@pytest.mark.docker
def test_image_is_pushed_through_ssh(laptop: Laptop) -> None:
    laptop.cube("login", "ssh://root@one")
    done = laptop.cube("image", "push", IMAGE, DOCKER_HOST=engine_for_tests())
    assert b"pushed" in done.stderr


def test_browser_signs_in_over_tls_that_ends_at_the_agent(hosts: Hosts, laptop: Laptop) -> None:
    laptop.cube("login", "ssh://root@one")
    tls = ssl.create_default_context(cafile=hosts.cluster.nodes[0].directory / "ca.crt")
    with laptop.running("ui", "--print") as line:
        url = urllib.parse.urlsplit(line)
        assert (url.scheme, url.hostname) == ("https", "127.0.0.1")

        def fetch(path: str, body: str | None = None, origin: str = f"https://{url.netloc}") -> int:
            with contextlib.closing(http.client.HTTPSConnection(url.netloc, context=tls)) as page:
                headers = {"Origin": origin, "Content-Type": "application/json"}
                page.request("POST" if body else "GET", path, body, headers)
                with page.getresponse() as response:
                    response.read()
                    return response.status

        assert fetch(url.path) == 200
        assert fetch("/v1/jobs") == 401, "the port adds no token"
        code = json.dumps({"code": url.fragment.removeprefix("sign-in=")})
        assert fetch("/v1/sign-in", code, "https://evil.example") == 403
        assert fetch("/v1/sign-in", code) == 200


def test_commands_use_the_next_host_when_one_is_down_or_hangs(hosts: Hosts, laptop: Laptop) -> None:
    tokens = token_count(hosts)
    for account in ("admin@two", "root@one", "root@one"):
        laptop.cube("login", f"ssh://{account}")
    assert token_count(hosts) == tokens + 1
    one, two = laptop.json("context", "show")["addresses"]
    laptop.check_connection(CUBE_ADDR=f"ssh://down,{two}")
    # The shared connection to `one` stays open, but nothing answers on it.
    sessions = hosts.one.sessions()
    for session in sessions:
        with contextlib.suppress(psutil.NoSuchProcess):
            session.suspend()
    laptop.check_connection()
    answered = json.loads((laptop.directory / "home/cube/answered.json").read_text())
    assert answered[f"{one},{two}"] == two
    # After a reboot, the stale connection is reset as soon as it is used.
    calls = laptop.directory / "calls"
    calls.write_text("")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(laptop.check_connection, CUBE_ADDR=one)
        wait_for("ssh has started", calls.read_text)
        for session in sessions:
            with contextlib.suppress(psutil.NoSuchProcess):
                session.kill()
        waiting.result()


def test_account_without_sudo_logs_in_with_a_token_and_a_fingerprint(
    hosts: Hosts, laptop: Laptop
) -> None:
    cluster = hosts.cluster
    token = cluster.cube_json("token", "create")["token"].encode()
    digits = cluster.cube_json("context", "show")["ca_fingerprint"]
    assert digits.encode() in laptop.cube("login", "ssh://guest@one", stdin=token, code=2).stderr
    laptop.cube("login", "ssh://guest@one", "--fingerprint", "0" * 64, stdin=token, code=6)
    for url in ("ssh://guest@one", f"ssh://tunnel@one/{cluster.nodes[0].http}"):
        laptop.cube("login", url, "--fingerprint", digits, stdin=token)
        laptop.check_connection()
    refused = laptop.cube("--addr", f"ssh://tunnel@two/{cluster.nodes[1].address}", "ps", code=7)
    assert b"AllowTcpForwarding" in refused.stderr


def test_refused_login_leaves_no_token_behind(hosts: Hosts, laptop: Laptop) -> None:
    other = laptop.directory / "home/cube/contexts/prod"
    other.mkdir(parents=True)
    (other / "context.json").write_text('{"name": "prod", "addresses": ["a"], "cluster_id": "x"}')
    tokens = token_count(hosts)
    refused = laptop.cube("login", "ssh://root@one", "--context", "prod", code=2)
    assert b"another cluster" in refused.stderr
    assert token_count(hosts) == tokens


@pytest.mark.parametrize(
    ("url", "known", "message"),
    [
        ("ssh://root@one", {}, "Host key verification failed"),
        ("ssh://root@one", {"one": "stranger"}, "REMOTE HOST IDENTIFICATION HAS CHANGED"),
        ("ssh://root@behind", {"one": "stranger", "two": "host"}, "IDENTIFICATION HAS CHANGED"),
        ("ssh://stranger@one", {"one": "host"}, "Permission denied"),
        ("ssh://root@down", {}, "Connection refused"),
        ("ssh://root@one/1", {"one": "host"}, "no agent is listening on the host"),
    ],
)
def test_failure_without_a_terminal_shows_its_cause(
    laptop: Laptop, url: str, known: dict[str, str], message: str
) -> None:
    laptop.know(**known)
    for arguments in (("login", url), ("--addr", url, "ps")):
        assert message in laptop.cube(*arguments, code=7).stderr.decode()
    assert not (laptop.directory / "home/cube/contexts").exists()


def test_missing_ssh_is_named(laptop: Laptop) -> None:
    assert b"ssh is not installed" in laptop.cube("login", "ssh://one", code=7, PATH="/none").stderr


def test_ssh_asks_about_unknown_host_keys_on_the_terminal(laptop: Laptop) -> None:
    laptop.cube("login", "ssh://root@behind")
    laptop.disconnect()
    laptop.know()
    ours, theirs = pty.openpty()
    command = ["setsid", "--ctty", "--wait", sys.executable, "-m", "cube", "job", "ls"]
    with subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, env=laptop.environment
    ) as process:
        os.close(theirs)
        try:
            shown = b""
            for expected, count in ((b"(yes/no", 1), (b"(yes/no", 2), (b"web", 1)):
                while shown.count(expected) < count:
                    assert select.select([ours], [], [], TIMEOUT_S)[0], shown
                    shown += os.read(ours, 4096)
                os.write(ours, b"yes\n")
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()
            os.close(ours)
