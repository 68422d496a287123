"""A harness that runs real agent processes and drives them with the CLI, HTTP and signals."""

from __future__ import annotations

import io
import json
import os
import re
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from cube.agent.offline.cleanup import end_tasks_now
from cube.config import load
from cube.model.errors import CubeError
from tests.support.ports import free_ports, task_port_range

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "cube" / "examples"
WAIT_S = 60.0  # generous, because a loaded machine is slow

T = TypeVar("T")
Json = dict[str, Any]


def wait_for(what: str, condition: Callable[[], T], timeout_s: float = WAIT_S) -> T:
    """Poll `condition` until it returns a true value, and return that value.

    On timeout, raise AssertionError with `what` as the description of the condition.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        started_at = time.monotonic()
        value = condition()
        if value:
            return value
        now = time.monotonic()
        if now > deadline:
            raise AssertionError(f"not within {timeout_s:g} s: {what}; last seen: {value!r}")
        time.sleep(max(0.05, now - started_at))  # keeps polling below 50% of one CPU


@dataclass(eq=False)
class Node:
    """An agent with its ports, its data directory and, while it runs, its process."""

    name: str
    directory: Path
    http: int
    raft: int
    gossip: int
    process: subprocess.Popen[bytes] | None = None
    host: str = "127.0.0.1"
    trusted: Path | None = None  # directory with the CA and operator token; None if --insecure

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

    def get(self, path: str) -> Json:
        """Send a GET request to the API. Raise OSError (URLError) if the agent is unreachable."""
        return self.call("GET", path)

    def call(self, method: str, path: str, *body: object) -> Json:
        """Send a request with read() and return the parsed JSON response."""
        response: Json = json.loads(self.read(path, method, *body))
        return response

    def read(self, path: str, method: str = "GET", *body: object) -> bytes:
        """Send an API request with an optional JSON body and return the response body.

        Raise OSError (HTTPError) if the request is rejected.
        """
        scheme, context, headers = "http", None, {}
        if self.trusted is not None:
            scheme, context = "https", ssl.create_default_context(cafile=self.trusted / "ca.crt")
            token = (self.trusted / "operator-token").read_text().strip()
            headers = {"Authorization": f"Bearer {token}"}
        data = json.dumps(body[0]).encode() if body else None
        if data is not None:
            headers["Content-Type"] = "application/json"
        url = f"{scheme}://{self.address}{path}"
        request = urllib.request.Request(url, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=15, context=context) as answer:
                response: bytes = answer.read()
                return response
        except urllib.error.HTTPError as error:
            text = error.read()
            refused = urllib.error.HTTPError(
                url, error.code, error.msg, error.headers, io.BytesIO(text)
            )
            refused.add_note(text.decode(errors="replace"))  # shows the body in test failures
            raise refused from None

    def try_get(self, path: str) -> Json | None:
        try:
            return self.get(path)
        except (OSError, ValueError):
            return None

    def is_ready(self) -> bool:
        return self.try_get("/v1/readyz") is not None

    def kill(self) -> None:
        """Kill the agent with SIGKILL, so that it cannot send or save anything more."""
        assert self.process is not None
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        self.process = None

    def terminate(self, timeout_s: float = 20.0) -> int:
        assert self.process is not None
        self.process.terminate()
        code = self.process.wait(timeout_s)
        self.process = None
        return code


@dataclass
class TestCluster:
    """A cluster of agent processes. `environment` is added to each agent's environment."""

    __test__ = False

    directory: Path
    environment: dict[str, str] = field(default_factory=dict)
    nodes: list[Node] = field(default_factory=list)
    is_secure: bool = False  # use certificates, tokens and one loopback address per node
    token: str = ""  # join token, set only in a secure cluster
    through: Sequence[
        str
    ] = ()  # wrapper command that execs the agent, such as prlimit and its options
    program: Path = ROOT  # directory from which new agents import the `cube` package

    def add(self, name: str) -> Node:
        http, raft, gossip = free_ports(3)
        node = Node(name, self.directory / name, http, raft, gossip)
        self.nodes.append(node)
        if self.is_secure:
            node.host = f"127.0.0.{len(self.nodes)}"
            node.trusted = self.nodes[0].directory
        return node

    def start(self, node: Node, *join: Node, arguments: Sequence[str] = ()) -> Node:
        """Start the node's agent process without waiting for it to become ready."""
        assert node.process is None
        command = [
            *self.through, sys.executable, "-m", "cube", "agent", "--data-dir", str(node.directory),
            "--name", node.name, "--http", str(node.http), "--raft", str(node.raft),
            "--gossip", str(node.gossip), *arguments,
        ]  # fmt: skip
        command += ["--bind", node.host] if self.is_secure else ["--insecure"]
        environment = {"CUBE_BIND_PORT_RANGE": task_port_range()}
        if self.is_secure:
            environment["CUBE_DRIVERS_PROCESS_ENABLED"] = "on"
        if self.token and join:
            environment["CUBE_JOIN_TOKEN"] = self.token
        for other in join:
            command += ["--join", other.address]
        with node.log.open("ab") as log:
            node.process = subprocess.Popen(
                command, cwd=self.program, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True, env={**os.environ, **environment, **self.environment},
            )  # fmt: skip
        return node

    def form(self, count: int) -> None:
        """Form a cluster of `count` ready nodes. The first node creates it and the others join."""
        first = self.start(self.add("n1"))
        wait_for("the first node is ready", first.is_ready)
        if self.is_secure:
            self.token = self.new_token("--uses", "any", at=first)
        for number in range(2, count + 1):
            self.start(self.add(f"n{number}"), first)
        for node in self.nodes:
            wait_for(f"{node.name} is ready", node.is_ready)
        wait_for("every node sees every node ready", lambda: self.all_ready(count))
        self.voters(min(5, count if count % 2 else count - 1))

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

        found = wait_for(f"{count} nodes vote", agreed)
        assert found is not None
        return found

    def all_ready(self, count: int) -> bool:
        for node in self.running():
            answer = node.try_get("/v1/nodes")
            if answer is None:
                return False
            items = answer["items"]
            ready = [
                n for n in items if n["status"] == "ready" and n["drivers"]["process"]["healthy"]
            ]
            if len(items) != count or len(ready) != count:
                return False
        return True

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.process is not None]

    def leader(self) -> Node:
        """Wait until the running nodes agree that one of them is the leader, and return it."""

        def agreed() -> Node | None:
            views = {
                json.dumps((node.try_get("/v1/status") or {}).get("leader"))
                for node in self.running()
            }
            if len(views) != 1:
                return None
            response = json.loads(views.pop())
            by_address = {node.address: node for node in self.running()}
            return by_address.get(response["http"]) if response else None

        found = wait_for("the nodes agree on a leader", agreed)
        assert found is not None
        return found

    def follower(self) -> Node:
        leader = self.leader()
        return next(node for node in self.running() if node is not leader)

    def stop(self) -> None:
        """Kill all agents and stop their tasks."""
        for node in self.running():
            node.kill()
        for node in self.nodes:
            if not node.directory.exists():
                continue
            flags = {"insecure": not self.is_secure, "data_dir": str(node.directory)}
            self.environment.setdefault("CUBE_DRIVERS_PROCESS_ENABLED", "on")
            try:
                end_tasks_now(load(None, self.environment, flags))
            except CubeError as error:
                print(f"{node.name}: {error}")

    def logs(self) -> str:
        """Return the tail of each agent's log, for use in failure messages."""
        parts = []
        for node in self.nodes:
            lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
            parts.append(f"--- {node.name}\n" + "\n".join(lines[-40:]))
        return "\n".join(parts)

    # User actions

    def cube(
        self, *arguments: str, at: Node | None = None, code: int | None = 0, stdin: bytes = b"",
        timeout_s: float = 120, data_dir: Path | None = None,
    ) -> subprocess.CompletedProcess[str]:  # fmt: skip
        """Run `cube ARGUMENTS` against a node and assert that it exits with `code`.

        If `code` is None, any exit code is accepted. The CLI reads its token and CA from
        `data_dir`, which defaults to the first node's data directory.
        """
        node = at or self.running()[0]
        done = subprocess.run(
            [sys.executable, "-m", "cube", "--addr", node.address, *arguments],
            cwd=self.directory, input=stdin, capture_output=True, timeout=timeout_s, check=False,
            env={
                **os.environ, "PYTHONPATH": str(ROOT), "NO_COLOR": "1",
                "CUBE_DATA_DIR": str(data_dir or node.trusted or self.directory / "none"),
            },
        )  # fmt: skip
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

        This skips the period during which `cube run` normally watches newly started tasks.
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
