"""The target of the security tests: three real agents running as root, with TLS and tokens."""

import contextlib
import http.client
import json
import shutil
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cube.model.security.trust import ApiToken, format_api_token, parse_api_token
from tests.e2e.harness import Node, TestCluster, wait_for

NODES = 3
FILES_MAX = 1_024  # the default open-file limit of a login session or a systemd service
POLL_INTERVAL_S = 0.02
REQUEST_TIMEOUT_S = 30.0
# Use the host's Python rather than the test environment's Python, so that other users can run it.
PYTHON = shutil.which("python3", path="/usr/bin:/usr/local/bin:/bin") or "python3"


@dataclass
class Target:
    """The cluster under attack. `tokens` maps names to API tokens (see `make_target`)."""

    cluster: TestCluster
    tokens: dict[str, str] = field(default_factory=dict)

    @property
    def nodes(self) -> list[Node]:
        return self.cluster.nodes

    @property
    def directory(self) -> Path:
        """Return a directory, accessible to every user account, for the files that attacks use."""
        return self.cluster.directory

    def tls(self, holder: str = "") -> ssl.SSLContext:
        """Return a TLS context that trusts the cluster's CA.

        If `holder` names a node, the context presents that node's certificate.
        """
        context = ssl.create_default_context(cafile=self.nodes[0].directory / "ca.crt")
        context.check_hostname = False
        for node in self.nodes:
            if node.name == holder:
                context.load_cert_chain(node.directory / "node.crt", node.directory / "node.key")
        return context

    def connect(self, node: Node, holder: str = "") -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(
            node.host, node.http, timeout=REQUEST_TIMEOUT_S, context=self.tls(holder)
        )

    def ask(
        self,
        who: str,
        method: str,
        path: str,
        body: object = None,
        node: Node | None = None,
        kind: str = "application/json",
    ) -> tuple[int, bytes]:
        """Send a request and return the response's status and body.

        `who` is the name of the token to use. If it is empty, no token is sent.
        """
        with contextlib.closing(self.connect(node or self.nodes[0])) as connection:
            data = None
            if body is not None:
                data = body if isinstance(body, bytes) else json.dumps(body).encode()
            headers = {"Content-Type": kind} if data is not None else {}
            if who:
                headers["Authorization"] = f"Bearer {self.tokens[who]}"
            connection.request(method, path, data, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def request_json(self, who: str, method: str, path: str, body: object = None) -> Any:
        """Send a request, assert that it succeeds, and return the decoded JSON response."""
        status, content = self.ask(who, method, path, body)
        assert status < 300, f"{method} {path} as {who or 'nobody'}: {status} {content[:500]!r}"
        return json.loads(content) if content else None

    # Process tasks, submitted with the deployer's token

    def run(self, name: str, program: str, *arguments: str, **group: object) -> None:
        """Submit a job with one task that runs the given Python program."""
        spec = {
            "name": name,
            "type": "batch",
            "groups": {
                "a": {
                    "driver": "process",
                    "command": [PYTHON, "-c", program, *arguments],
                    "restart": {"policy": "never"},
                    "placement": {
                        "constraints": [{"attribute": "node.name", "operator": "==", "value": "n1"}]
                    },
                    **group,
                }
            },
        }
        self.request_json("deployer", "POST", "/v1/jobs", spec)

    def task_output(self, name: str) -> str:
        """Return the output that the job's task has produced so far."""
        status, output = self.ask("viewer", "GET", f"/v1/tasks/{name}.a.0/logs")
        return output.decode(errors="replace") if status == 200 else ""

    def outcome(self, name: str) -> tuple[str, str]:
        """Wait for the job's task to exit and return its state and output.

        If there is no output, return the task's reason and message instead.
        """

        def ended() -> Any:
            tasks = self.request_json("viewer", "GET", f"/v1/tasks?job={name}")["items"]
            return [t for t in tasks if t["state"] in ("completed", "failed", "rejected")]

        task = wait_for(f"{name} ends", ended)[0]
        return task["state"], self.task_output(name) or f"{task['reason']}: {task['message']}"

    def remove(self, name: str) -> None:
        """Delete the job and wait until its tasks and their files are gone."""
        self.request_json("deployer", "DELETE", f"/v1/jobs/{name}")
        wait_for(
            f"{name} is gone",
            lambda: not self.request_json("viewer", "GET", f"/v1/tasks?job={name}")["items"],
        )

    # Cluster health during and after an attack

    def bring_back(self) -> None:
        """Restart any agent that an attack killed or froze, so that the next test has a full cluster."""
        for node in self.nodes:
            if node.process is not None and not (node.process.poll() is None and node.is_ready()):
                node.kill()
            if node.process is None:
                self.cluster.start(node)

    def check_healthy(self) -> None:
        """Assert that every agent is alive, answers requests and sees all nodes as ready."""
        for node in self.nodes:
            assert node.process is not None, f"{node.name} was ended"
            assert node.process.poll() is None, f"{node.name} has died\n{self.cluster.logs()}"

        def all_ready() -> bool:
            return all(
                {n["status"] for n in (node.try_get("/v1/nodes") or {"items": []})["items"]}
                == {"ready"}
                for node in self.nodes
            )

        wait_for("all nodes see all nodes ready", all_ready)

    def memory_mib(self, node: Node) -> int:
        """Return the agent's current resident memory in MiB."""
        status = Path(f"/proc/{node.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) // 1024

    @contextlib.contextmanager
    def watched(self, node: Node) -> Iterator[Watched]:
        """Monitor the node during the `with` block.

        Assert that the node keeps responding and is never marked down. The slowest response time is
        recorded in the yielded object.
        """
        observed = Watched()
        stopped = threading.Event()
        thread = threading.Thread(target=self._watch, args=(node, observed, stopped), daemon=True)
        thread.start()
        try:
            yield observed
        finally:
            stopped.set()
            thread.join(REQUEST_TIMEOUT_S)
        assert observed.answers, f"{node.name} answered nobody all the while"
        assert not observed.states - {"ready", "suspect"}, (
            f"{node.name} was {observed.states} meanwhile"
        )

    def _watch(self, node: Node, observed: Watched, stopped: threading.Event) -> None:
        other = next(one for one in self.nodes if one is not node)
        while not (stopped.wait(POLL_INTERVAL_S) and observed.answers + observed.failures):
            started_at = time.monotonic()
            try:
                with contextlib.closing(self.connect(node)) as connection:
                    connection.request("GET", "/v1/livez")
                    observed.answers += connection.getresponse().status == 200
            except OSError, http.client.HTTPException:
                observed.failures += 1
            observed.slowest_ms = max(
                observed.slowest_ms, int(1_000 * (time.monotonic() - started_at))
            )
            for item in (other.try_get("/v1/nodes") or {"items": []})["items"]:
                if item["name"] == node.name:
                    observed.states.add(item["status"])


@dataclass
class Watched:
    """The results of monitoring a node during an attack.

    `slowest_ms` is the longest time from opening a new connection to receiving the response,
    including the TLS handshake.
    """

    answers: int = 0
    failures: int = 0
    slowest_ms: int = 0
    states: set[str] = field(default_factory=set)


def make_target(directory: Path) -> Target:
    """Start a three-node cluster and create its test tokens.

    The agents get the usual open-file limit, while this process may open more files.

    The valid tokens are `viewer`, `deployer` and `operator`. The invalid ones are `expired`,
    `removed`, `wrong secret` and `another's secret` (the operator's token id with the viewer's
    secret).
    """
    directory.chmod(0o755)
    cluster = TestCluster(
        directory,
        {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "CUBE_DRIVERS_PROCESS_USERS": "nobody"},
        is_secure=True,
        through=("prlimit", f"--nofile={FILES_MAX}:{FILES_MAX}"),
    )
    target = Target(cluster)
    cluster.form(NODES)
    operator = (cluster.nodes[0].directory / "operator-token").read_text().strip()
    target.tokens["operator"] = operator
    for name, role in (
        ("viewer", "viewer"),
        ("deployer", "deployer"),
        ("removed", "operator"),
    ):
        created = target.request_json("operator", "POST", "/v1/tokens", {"role": role})
        target.tokens[name] = created["token"]
    expiring = target.request_json(
        "operator", "POST", "/v1/tokens", {"role": "operator", "lifetime": "1s"}
    )
    target.tokens["expired"] = expiring["token"]
    removed = parse_api_token(target.tokens["removed"])
    target.request_json("operator", "DELETE", f"/v1/tokens/{removed.id}")
    id_ = parse_api_token(operator).id
    other = parse_api_token(target.tokens["viewer"]).secret
    target.tokens["wrong secret"] = format_api_token(ApiToken(id_, b"x" * 32))
    target.tokens["another's secret"] = format_api_token(ApiToken(id_, other))
    wait_for("the token has expired", lambda: target.ask("expired", "GET", "/v1/nodes")[0] == 401)
    return target


def open_connection(node: Node) -> socket.socket:
    """Open an idle TCP connection to the node's API."""
    return socket.create_connection((node.host, node.http), timeout=REQUEST_TIMEOUT_S)
