"""A harness that runs real agent processes and drives them with the CLI, HTTP and signals.

AgentCluster starts, stops and queries agents. TestCluster runs them on loopback and adds methods
for common user actions. FaultCluster, in tests/faults/cluster.py, adds hosts, disks and clocks that
can fail.
"""

import abc
import contextlib
import http.client
import io
import json
import os
import re
import socket
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from signal import Signals
from typing import Any, ClassVar

from cube.agent.offline.cleanup import end_tasks_now
from cube.config import load
from cube.model.errors import CubeError
from tests.support.ports import free_ports, task_port_range

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "cube" / "examples"
WAIT_S = 60.0  # The timeout is generous because a heavily loaded machine is slow.
POLL_S_MIN, POLL_S_MAX = 0.05, 0.5
POLL_DELAY_SHARE = 0.05  # between those limits, polling prolongs a wait by at most this share
LOG_TAIL_LINES = 40  # lines of each agent's log to show on failure
# timeout for fetching an agent's status for a failure message; a paused agent never responds
STATUS_TIMEOUT_S = 1.0
DEFAULT_VOTERS = 5  # the default value of the `[raft] voters` setting
REMOVED = 78  # exit code of an agent that was removed from its cluster

Json = dict[str, Any]


def wait_for[T](what: str, condition: Callable[[], T], timeout_s: float = WAIT_S) -> T:
    """Poll `condition` until it returns a true value, and return that value.

    On timeout, raise AssertionError with `what` as the description of the condition.
    """
    began_at = time.monotonic()
    deadline = began_at + timeout_s
    while True:
        started_at = time.monotonic()
        value = condition()
        if value:
            return value
        now = time.monotonic()
        if now > deadline:
            raise AssertionError(f"not within {timeout_s:g} s: {what}; last seen: {value!r}")
        # Polling takes CPU time from the agents. Sleep at least as long as the check took, and poll
        # less often during a long wait.
        backoff_s = min((now - began_at) * POLL_DELAY_SHARE, POLL_S_MAX)
        time.sleep(max(POLL_S_MIN, backoff_s, now - started_at))


@dataclass
class Credentials:
    """The CA and operator token in a data directory. Each is read once, on first use."""

    directory: Path

    @cached_property
    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.directory / "ca.crt")

    @cached_property
    def headers(self) -> dict[str, str]:
        token = (self.directory / "operator-token").read_text().strip()
        return {"Authorization": f"Bearer {token}"}


class Connection(http.client.HTTPConnection):
    """A persistent connection to one agent. Requests may raise OSError or HTTPException."""

    def __init__(self, node: Node, timeout_s: float) -> None:
        super().__init__(node.host, node.http, timeout=timeout_s)
        self._node = node
        self._timeout_s = timeout_s
        self._credentials = node.credentials()

    def connect(self) -> None:
        tls = self._credentials.tls if self._credentials else None
        self.sock = self._node.dial(self._timeout_s)
        try:
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                self.sock = tls.wrap_socket(self.sock, server_hostname=self.host)
        except BaseException:
            self.close()
            raise

    def fetch(
        self, method: str, path: str, body: bytes | None = None, headers: Json | None = None
    ) -> http.client.HTTPResponse:
        """Send a request as the operator and return the unread response."""
        authorization = self._credentials.headers if self._credentials else {}
        self.request(method, path, body, (headers or {}) | authorization)
        return self.getresponse()

    def ask(
        self, method: str, path: str, body: bytes | None = None, headers: Json | None = None
    ) -> tuple[int, Json, http.client.HTTPMessage]:
        """Send a request and return the response's status, JSON body and headers."""
        response = self.fetch(method, path, body, headers)
        return response.status, json.loads(response.read() or b"{}"), response.msg


@dataclass(eq=False)
class Node:
    """An agent, together with its ports, data directory and current process."""

    timeout_s: ClassVar[float] = 15.0  # default timeout for API requests

    name: str
    directory: Path
    http: int
    raft: int
    gossip: int
    process: subprocess.Popen[bytes] | None = None
    host: str = "127.0.0.1"
    # directory that holds the CA certificate and operator token, or None if the agent runs with
    # --insecure
    trusted: Path | None = None

    @property
    def address(self) -> str:
        return f"{self.host}:{self.http}"

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def log(self) -> Path:
        return self.directory.with_suffix(".log")

    @property
    def runs(self) -> bool:
        return self.process is not None

    def log_lines(self) -> list[str]:
        return self.log.read_text(errors="replace").splitlines() if self.log.exists() else []

    def credentials(self) -> Credentials | None:
        """Return the credentials for a new connection. They are not cached, because tests rotate them."""
        return Credentials(self.trusted) if self.trusted else None

    def dial(self, timeout_s: float) -> socket.socket:
        return socket.create_connection((self.host, self.http), timeout_s)

    def connection(self, timeout_s: float | None = None) -> Connection:
        return Connection(self, timeout_s or self.timeout_s)

    def get(self, path: str) -> Json:
        """Send a GET request to the API. Raise OSError if the agent is unreachable."""
        return self.call("GET", path)

    def call(self, method: str, path: str, *body: object) -> Json:
        """Send a request with read() and return the parsed JSON response."""
        response: Json = json.loads(self.read(path, method, *body))
        return response

    def read(self, path: str, method: str = "GET", *body: object) -> bytes:
        """Send an API request with an optional JSON body and return the response body.

        Raise OSError (HTTPError) if the request is rejected.
        """
        data = json.dumps(body[0]).encode() if body else None
        headers = {"Content-Type": "application/json"} if body else {}
        # A subclass's short timeout is for polling. Here, a slow answer would fail the test.
        timeout_s = max(self.timeout_s, Node.timeout_s)
        with (
            contextlib.closing(self.connection(timeout_s)) as connection,
            connection.fetch(method, path, data, headers) as response,
        ):
            text = response.read()
        if response.status >= 300:
            refused = urllib.error.HTTPError(
                path, response.status, response.reason, response.msg, io.BytesIO(text)
            )
            # Include the response body in test failure messages.
            refused.add_note(text.decode(errors="replace"))
            raise refused
        return text

    def try_get(self, path: str, timeout_s: float | None = None) -> Json | None:
        """Return the JSON body of a GET request, or None if the request fails."""
        try:
            with contextlib.closing(self.connection(timeout_s)) as connection:
                status, body, _ = connection.ask("GET", path)
        except OSError, http.client.HTTPException, ValueError:
            return None
        return body if status == 200 else None

    def is_ready(self) -> bool:
        return self.try_get("/v1/readyz") is not None

    def signal(self, number: Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Kill the agent with SIGKILL if it is running, giving it no chance to send or save anything."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def terminate(self, timeout_s: float = 20.0) -> int:
        assert self.process is not None
        self.process.terminate()
        code = self.process.wait(timeout_s)
        self.process = None
        return code


@dataclass
class AgentCluster[N: Node](abc.ABC):
    """A cluster of agent processes. `environment` is added to each agent's environment."""

    directory: Path
    environment: dict[str, str] = field(default_factory=dict)
    nodes: list[N] = field(default_factory=list)
    # If true, the cluster uses certificates, tokens and a separate address for each node.
    is_secure: bool = False
    token: str = ""  # join token, set only in a secure cluster
    program: Path = ROOT  # directory from which new agents import the `cube` package
    config: Path | None = None  # the configuration file of new agents

    @abc.abstractmethod
    def add(self, name: str) -> N:
        """Add a node without starting its agent."""

    @abc.abstractmethod
    def _wrap(self, node: N, command: list[str]) -> list[str]:
        """Return a command line that execs `command` on the host of the node's agent."""

    @abc.abstractmethod
    def _default_environment(self, node: N) -> dict[str, str]:
        """Return the variables that the node's agent gets unless `environment` overrides them."""

    @abc.abstractmethod
    def _create_join_token(self, first: N) -> str:
        """Create a token with which any number of nodes can join."""

    def _is_listed_as_ready(self, item: Json) -> bool:
        return bool(item["status"] == "ready")

    def _address_arguments(self, node: N) -> list[str]:
        return ["--bind", node.host] if self.is_secure else ["--insecure"]

    def start(self, node: N, *join: Node, arguments: Sequence[str] = ()) -> N:
        """Start the node's agent process without waiting for it to become ready."""
        assert node.process is None
        command = [sys.executable, "-m", "cube", "agent"]
        command += ["--data-dir", str(node.directory), "--name", node.name]
        command += ["--http", str(node.http), "--raft", str(node.raft)]
        command += ["--gossip", str(node.gossip), *arguments]
        command += self._address_arguments(node)
        command += ["--config", str(self.config)] if self.config else []
        for other in join:
            command += ["--join", other.address]
        environment = os.environ | self._default_environment(node)
        if self.token and join:
            environment["CUBE_JOIN_TOKEN"] = self.token
        with node.log.open("ab") as log:
            node.process = subprocess.Popen(
                self._wrap(node, command),
                cwd=self.program,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=environment | self.environment,
            )
        return node

    def configure(self, text: str) -> None:
        """Replace the agents' configuration file. The first call must come before they start."""
        self.config = self.directory / "agent.toml"
        self.config.write_text(text)
        for node in self.running():
            node.signal(Signals.SIGHUP)

    def form(self, count: int) -> None:
        """Form a cluster of `count` ready nodes. The first node creates the cluster and the others join."""
        self.wait_ready(self.start(self.add("n1")))
        self.grow(count)

    def grow(self, count: int) -> None:
        """Join new nodes to a cluster of one node, until it has `count` ready nodes."""
        first = self.nodes[-1]
        if self.is_secure:
            self.token = self._create_join_token(first)
        for number in range(2, count + 1):
            self.start(self.add(f"n{number}"), first)
        for node in self.nodes:
            self.wait_ready(node)
        self.wait_for("every node sees every node ready", lambda: self.all_ready(count))
        voters_max = int(self.environment.get("CUBE_RAFT_VOTERS", DEFAULT_VOTERS))
        self.voters(min(voters_max, count if count % 2 else count - 1))

    def wait_for[T](self, what: str, condition: Callable[[], T]) -> T:
        """Wait until `condition` returns a true value, and return that value.

        Raise AssertionError with the agents' recent logs on timeout, or as soon as an agent exits
        unexpectedly.
        """

        def checked() -> T:
            self.check_alive()
            return condition()

        try:
            return wait_for(what, checked)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.logs()}") from None

    def wait_ready(self, node: N) -> None:
        self.wait_for(f"{node.name} is ready", node.is_ready)

    def check_alive(self) -> None:
        for node in self.running():
            code = node.process.poll() if node.process else None
            assert code in (None, REMOVED), f"{node.name} ended by itself, with code {code}"

    def voters(self, count: int) -> set[str]:
        """Wait until all running nodes agree on `count` voters, and return the voters' names."""

        def agreed() -> set[str] | None:
            views = [node.try_get("/v1/raft") for node in self.running()]
            names = {
                tuple(sorted(v["name"] for v in response["voters"])) if response else ()
                for response in views
            }
            found = names.pop()
            return set(found) if not names and len(found) == count else None

        found = self.wait_for(f"{count} nodes vote", agreed)
        assert found is not None
        return found

    def all_ready(self, count: int) -> bool:
        """Return True if every running node lists exactly `count` nodes, all of them ready."""
        for node in self.running():
            answer = node.try_get("/v1/nodes")
            if answer is None:
                return False
            items = answer["items"]
            if len(items) != count or not all(map(self._is_listed_as_ready, items)):
                return False
        return True

    def running(self) -> list[N]:
        return [node for node in self.nodes if node.runs]

    def leader(self) -> N:
        """Wait until the running nodes agree that one of them is the leader, and return it."""

        def agreed() -> N | None:
            views = {
                json.dumps((node.try_get("/v1/status") or {}).get("leader"))
                for node in self.running()
            }
            if len(views) != 1:
                return None
            response = json.loads(views.pop())
            by_address = {node.address: node for node in self.running()}
            return by_address.get(response["http"]) if response else None

        found = self.wait_for("the nodes agree on a leader", agreed)
        assert found is not None
        return found

    def follower(self) -> N:
        leader = self.leader()
        return next(node for node in self.running() if node is not leader)

    def stop(self) -> None:
        """Kill all agents."""
        for node in self.nodes:
            node.kill()

    def logs(self) -> str:
        """Return each agent's status and the tail of its log, for use in failure messages."""
        lines = []
        for node in self.nodes:
            status = node.try_get("/v1/status", STATUS_TIMEOUT_S) if node.runs else "does not run"
            lines += [f"--- {node.name}: {status}", *node.log_lines()[-LOG_TAIL_LINES:]]
        return "\n".join(lines)


@dataclass
class TestCluster(AgentCluster[Node]):
    """A cluster on loopback whose agents can run process tasks."""

    __test__ = False

    through: Sequence[str] = ()  # wrapper command that execs the agent, such as prlimit

    def add(self, name: str) -> Node:
        http, raft, gossip = free_ports(3)
        node = Node(name, self.directory / name, http, raft, gossip)
        self.nodes.append(node)
        if self.is_secure:
            node.host = f"127.0.0.{len(self.nodes)}"
            node.trusted = self.nodes[0].directory
        return node

    def _wrap(self, node: Node, command: list[str]) -> list[str]:
        return [*self.through, *command]

    def _default_environment(self, node: Node) -> dict[str, str]:
        environment = {"CUBE_BIND_PORT_RANGE": task_port_range()}
        # These nodes share one host, so killing an agent stands in for the death of its host.
        environment["CUBE_CLUSTER_AGENT_GRACE"] = "0s"
        if self.is_secure:
            environment["CUBE_DRIVERS_PROCESS_ENABLED"] = "on"
        return environment

    def _create_join_token(self, first: Node) -> str:
        return self.new_token("--uses", "any", at=first)

    def _is_listed_as_ready(self, item: Json) -> bool:
        return super()._is_listed_as_ready(item) and item["drivers"]["process"]["healthy"]

    def stop(self) -> None:
        """Kill all agents and stop their tasks."""
        super().stop()
        for node in self.nodes:
            if not node.directory.exists():
                continue
            flags = {"insecure": not self.is_secure, "data_dir": str(node.directory)}
            self.environment.setdefault("CUBE_DRIVERS_PROCESS_ENABLED", "on")
            try:
                end_tasks_now(load(None, self.environment, flags))
            except CubeError as error:
                print(f"{node.name}: {error}")

    # Helpers for common user actions

    def cube(
        self,
        *arguments: str,
        at: Node | None = None,
        code: int | None = 0,
        stdin: bytes = b"",
        timeout_s: float = 120,
        data_dir: Path | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run `cube ARGUMENTS` against a node and assert that it exits with `code`.

        If `code` is None, any exit code is accepted. The CLI reads its token and CA from
        `data_dir`, which defaults to the first node's data directory.
        """
        node = at or self.running()[0]
        done = subprocess.run(
            [sys.executable, "-m", "cube", "--addr", node.address, *arguments],
            cwd=self.directory,
            input=stdin,
            capture_output=True,
            timeout=timeout_s,
            check=False,
            env={
                **os.environ,
                "PYTHONPATH": str(ROOT),
                "NO_COLOR": "1",
                "CUBE_DATA_DIR": str(data_dir or node.trusted or self.directory / "none"),
            },
        )
        result = subprocess.CompletedProcess(
            done.args, done.returncode, done.stdout.decode(), done.stderr.decode()
        )
        assert code is None or result.returncode == code, (
            f"cube {' '.join(arguments)}: exit {result.returncode}, not {code}\n"
            f"{result.stdout}\n{result.stderr}\n{self.logs()}"
        )
        return result

    def run(self, *arguments: str, at: Node | None = None, stdin: bytes = b"") -> str:
        """Submit a new job with `cube run`, wait for its tasks and return the command's stderr.

        The period during which `cube run` normally watches newly started tasks is skipped.
        """
        stderr: str = self.cube("run", "--detach", *arguments, at=at, stdin=stdin).stderr
        found = re.search(r"^(\S+) v1 submitted", stderr, re.MULTILINE)
        assert found, stderr

        def is_up() -> bool:
            groups = (at or self.running()[0]).get(f"/v1/jobs/{found[1]}")["groups"].values()
            return all(group["healthy"] + group["completed"] >= group["count"] for group in groups)

        wait_for(f"{found[1]} serves", is_up)
        return stderr

    def cube_json(self, *arguments: str, at: Node | None = None) -> Any:
        return json.loads(self.cube(*arguments, "-o", "json", at=at).stdout)

    def new_token(self, *arguments: str, at: Node | None = None) -> str:
        """Create a join token and return it."""
        token: str = self.cube_json("cluster", "join-token", *arguments, at=at)["token"]
        return token

    def tasks(self, job: str = "", at: Node | None = None) -> list[Json]:
        """Return the tasks that have not ended."""
        node = at or self.running()[0]
        query = f"?job={job}&limit=1000" if job else "?limit=1000"
        ended = ("completed", "failed", "rejected", "lost")
        items: list[Json] = node.get(f"/v1/tasks{query}")["items"]
        return [task for task in items if task["state"] not in ended]

    def serving(self, job: str, count: int, at: Node | None = None) -> list[Json]:
        """Wait until the job has exactly `count` tasks, all running and healthy, and return them."""

        def all_serve() -> list[Json]:
            try:
                tasks = self.tasks(job, at)
            except OSError:
                return []
            good = [
                t for t in tasks if t["state"] == "running" and t["health"] in (None, "healthy")
            ]
            return good if len(good) == count == len(tasks) else []

        return wait_for(f"{count} tasks of {job} serve", all_serve)


def curl(url: str) -> str:
    with urllib.request.urlopen(url, timeout=10) as answer:
        text: str = answer.read().decode()
        return text


def wait_for_response(url: str) -> str:
    """Wait until the URL responds and return the body.

    A task without health checks counts as running before it listens on its port.
    """

    def try_fetch() -> str:
        try:
            return curl(url)
        except OSError:
            return ""

    return wait_for(f"{url} answers", try_fetch)


def pid_exists(pid: int | str) -> bool:
    return Path(f"/proc/{pid}").exists()


def task_identity(task: Json) -> tuple[str, str, int]:
    """Return the fields that stay the same unless the task is restarted or replaced."""
    return task["id"], task["handle"], task["attempt"]
