"""A target: three real agents as root, with TLS and tokens, and what an attacker of each kind has."""

from __future__ import annotations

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
FILES_MAX = 1_024  # what a login or systemd gives a process unless somebody says otherwise
LOOK_S = 0.02
ASK_S = 30.0
# Of the host, not of these tests' environment: tasks of other accounts must be able to run it.
PYTHON = shutil.which("python3", path="/usr/bin:/usr/local/bin:/bin") or "python3"


@dataclass
class Target:
    """What the attacks are tried on. `tokens`: by who holds it; see `make_target`."""

    cluster: TestCluster
    tokens: dict[str, str] = field(default_factory=dict)

    @property
    def nodes(self) -> list[Node]:
        return self.cluster.nodes

    @property
    def directory(self) -> Path:
        """For files of an attack, which every account may enter."""
        return self.cluster.directory

    def tls(self, holder: str = "") -> ssl.SSLContext:
        """Believes the cluster's CA, and shows the certificate of the node `holder`, if any."""
        context = ssl.create_default_context(cafile=self.nodes[0].directory / "ca.crt")
        context.check_hostname = False
        for node in self.nodes:
            if node.name == holder:
                context.load_cert_chain(node.directory / "node.crt", node.directory / "node.key")
        return context

    def connect(self, node: Node, holder: str = "") -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(
            node.host, node.http, timeout=ASK_S, context=self.tls(holder)
        )

    def ask(
        self, who: str, method: str, path: str, body: object = None, node: Node | None = None,
        kind: str = "application/json",
    ) -> tuple[int, bytes]:  # fmt: skip
        """Status and body of one request with the token of `who`; "" has none."""
        with contextlib.closing(self.connect(node or self.nodes[0])) as connection:
            data = None
            if body is not None:
                data = body if isinstance(body, bytes) else json.dumps(body).encode()
            headers = {"Content-Type": kind} if data is not None else {}
            if who:
                headers["Authorization"] = f"Bearer {self.tokens[who]}"
            connection.request(method, path, data, headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def tell(self, who: str, method: str, path: str, body: object = None) -> Any:
        """The JSON of an answer that must be good."""
        status, said = self.ask(who, method, path, body)
        assert status < 300, f"{method} {path} as {who or 'nobody'}: {status} {said[:500]!r}"
        return json.loads(said) if said else None

    # Process tasks, as a deployer makes them

    def run(self, name: str, program: str, *arguments: str, **group: object) -> None:
        """A job of one task that runs this Python program."""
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
        self.tell("deployer", "POST", "/v1/jobs", spec)

    def said(self, name: str) -> str:
        """What the task of that job has printed so far."""
        status, output = self.ask("viewer", "GET", f"/v1/tasks/{name}.a.0/logs")
        return output.decode(errors="replace") if status == 200 else ""

    def outcome(self, name: str) -> tuple[str, str]:
        """State of the job's task once it has ended, and what it has printed; the reason where it has
        printed nothing."""

        def ended() -> Any:
            tasks = self.tell("viewer", "GET", f"/v1/tasks?job={name}")["items"]
            return [t for t in tasks if t["state"] in ("completed", "failed", "rejected")]

        task = wait_for(f"{name} ends", ended)[0]
        return task["state"], self.said(name) or f"{task['reason']}: {task['message']}"

    def remove(self, name: str) -> None:
        """Nothing of the job is left, on the disk neither."""
        self.tell("deployer", "DELETE", f"/v1/jobs/{name}")
        wait_for(
            f"{name} is gone",
            lambda: not self.tell("viewer", "GET", f"/v1/tasks?job={name}")["items"],
        )

    # How it bears it

    def bring_back(self) -> None:
        """Agents that an attack has ended or hung run again: the next one finds a whole cluster."""
        for node in self.nodes:
            if node.process is not None and not (node.process.poll() is None and node.is_ready()):
                node.kill()
            if node.process is None:
                self.cluster.start(node)

    def check_well(self) -> None:
        """Every agent lives, knows a leader, sees all nodes ready, and answers a user."""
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
        """Resident, now."""
        status = Path(f"/proc/{node.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) // 1024

    @contextlib.contextmanager
    def watched(self, node: Node) -> Iterator[Watched]:
        """Meanwhile others see this node `ready`, and it answers; how long it took at worst is noted."""
        seen = Watched()
        over = threading.Event()
        thread = threading.Thread(target=self._watch, args=(node, seen, over), daemon=True)
        thread.start()
        try:
            yield seen
        finally:
            over.set()
            thread.join(ASK_S)
        assert seen.answers, f"{node.name} answered nobody all the while"
        assert not seen.states - {"ready", "suspect"}, f"{node.name} was {seen.states} meanwhile"

    def _watch(self, node: Node, seen: Watched, over: threading.Event) -> None:
        other = next(one for one in self.nodes if one is not node)
        while not (over.wait(LOOK_S) and seen.answers + seen.failures):
            began = time.monotonic()
            try:
                with contextlib.closing(self.connect(node)) as connection:
                    connection.request("GET", "/v1/livez")
                    seen.answers += connection.getresponse().status == 200
            except (OSError, http.client.HTTPException):
                seen.failures += 1
            seen.slowest_ms = max(seen.slowest_ms, int(1_000 * (time.monotonic() - began)))
            for item in (other.try_get("/v1/nodes") or {"items": []})["items"]:
                if item["name"] == node.name:
                    seen.states.add(item["status"])


@dataclass
class Watched:
    """`slowest_ms`: from the first packet of a new connection to the answer, TLS included."""

    answers: int = 0
    failures: int = 0
    slowest_ms: int = 0
    states: set[str] = field(default_factory=set)


def make_target(directory: Path) -> Target:
    """A cluster of three. Its agents may open as many files as usual; this process may open more.
    Tokens: viewer, deployer, operator; expired, removed; `wrong secret`, and `another's secret`: the
    id of the operator's with the secret of the viewer's."""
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
        ("viewer", "viewer"), ("deployer", "deployer"), ("removed", "operator"),
    ):  # fmt: skip
        made = target.tell("operator", "POST", "/v1/tokens", {"role": role})
        target.tokens[name] = made["token"]
    expiring = target.tell("operator", "POST", "/v1/tokens", {"role": "operator", "lifetime": "1s"})
    target.tokens["expired"] = expiring["token"]
    removed = parse_api_token(target.tokens["removed"])
    target.tell("operator", "DELETE", f"/v1/tokens/{removed.id}")
    id_ = parse_api_token(operator).id
    other = parse_api_token(target.tokens["viewer"]).secret
    target.tokens["wrong secret"] = format_api_token(ApiToken(id_, b"x" * 32))
    target.tokens["another's secret"] = format_api_token(ApiToken(id_, other))
    wait_for(
        "the token has expired", lambda: target.ask("expired", "GET", "/v1/nodes")[0] == 401
    )  # fmt: skip
    return target


def opened(node: Node) -> socket.socket:
    """A connection to the node's API that says nothing."""
    return socket.create_connection((node.host, node.http), timeout=ASK_S)
