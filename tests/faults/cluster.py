"""Starts agents as real processes for fault tests and provides connections to them.

Each agent runs on its own simulated host if the test's network has hosts.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from tests.e2e.harness import ROOT, wait_for
from tests.faults.clocks import Clock
from tests.faults.networks import Network
from tests.raft.disks import Disk

Json = dict[str, Any]
REQUEST_TIMEOUT_S = 1.0  # request timeout, because a paused agent never responds
READY_S = 60.0
LOG_TAIL_LINES = 15  # lines of each agent's log to show on failure
REMOVED = 78  # exit code of an agent that was removed from its cluster
# These files are in the first node's data directory.
CA_FILE, OPERATOR_TOKEN_FILE = "ca.crt", "operator-token"
# Matches the log lines that an agent writes only because of a bug.
_BUG = re.compile(r"^Traceback|\bCRITICAL\b|\bERROR asyncio\b")
_ENVIRONMENT = {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "PYTHONUNBUFFERED": "1"}


@dataclass
class Trust:
    """A user's credentials for a secure cluster, obtained from its first node."""

    founder: Agent

    @cached_property
    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=str(self.founder.directory / CA_FILE))

    @cached_property
    def headers(self) -> dict[str, str]:
        token = (self.founder.directory / OPERATOR_TOKEN_FILE).read_text().strip()
        return {"Authorization": f"Bearer {token}"}

    @cached_property
    def join_token(self) -> str:
        """Return a join token, creating it on first use.

        The token never expires, so it works even if the clocks are skewed.
        """
        body = b'{"lifetime": null, "uses": null}'
        json_body = {"Content-Type": "application/json"}
        with contextlib.closing(self.founder.connection()) as connection:
            status, created, _ = connection.ask("POST", "/v1/cluster/join-tokens", body, json_body)
        assert status == 201, created
        token: str = created["token"]
        return token


class Connection(http.client.HTTPConnection):
    """A persistent connection to one agent. Requests may raise OSError or HTTPException."""

    def __init__(self, agent: Agent, timeout_s: float) -> None:
        super().__init__(agent.address, agent.http, timeout=timeout_s)
        self._agent = agent
        self._timeout_s = timeout_s

    def connect(self) -> None:
        agent = self._agent
        sock = agent.network.dial(agent.address, agent.http, self._timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock
        if agent.trust is not None:
            try:
                self.sock = agent.trust.tls.wrap_socket(sock, server_hostname=agent.address)
            except BaseException:
                self.close()
                raise

    def ask(
        self, method: str, path: str, body: bytes | None = None, headers: Json | None = None
    ) -> tuple[int, Json, http.client.HTTPMessage]:
        """Send a request and return the response's status, JSON body and headers."""
        trust = self._agent.trust
        self.request(method, path, body, {**(headers or {}), **(trust.headers if trust else {})})
        answer = self.getresponse()
        found = json.loads(answer.read() or b"{}")
        return answer.status, found, answer.msg


@dataclass(eq=False)
class Agent:
    """An agent with its addresses and, while it runs, its process. `number` starts at 1."""

    number: int
    network: Network
    directory: Path  # data directory
    log: Path
    http: int
    raft: int
    gossip: int
    disk: Disk | None = None
    clock: Clock | None = None
    trust: Trust | None = None  # None on loopback, where agents run with --insecure
    process: subprocess.Popen[bytes] | None = None

    @property
    def name(self) -> str:
        return f"n{self.number}"

    @property
    def address(self) -> str:
        return self.network.address(self.number)

    @property
    def where(self) -> str:
        return f"{self.address}:{self.http}"

    @property
    def runs(self) -> bool:
        return self.process is not None

    def connection(self, timeout_s: float = REQUEST_TIMEOUT_S) -> Connection:
        return Connection(self, timeout_s)

    def try_get(self, path: str, timeout_s: float = REQUEST_TIMEOUT_S) -> Json | None:
        """Return the JSON body of a GET request, or None if the request fails."""
        try:
            with contextlib.closing(self.connection(timeout_s)) as connection:
                status, body, _ = connection.ask("GET", path)
        except (OSError, http.client.HTTPException, ValueError):
            return None
        return body if status == 200 else None

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Kill the agent with SIGKILL if it is running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


@dataclass
class FaultCluster:
    """The agents of one cluster, connected by `network`.

    With `disks`, each agent has a disk that can fill up or lose power. With `clocks`, the directory
    of the compiled clock library, each agent has a wall clock that can be skewed.
    """

    directory: Path
    network: Network
    environment: dict[str, str] = field(default_factory=dict)
    disks: bool = False
    clocks: Path | None = None
    agents: list[Agent] = field(default_factory=list)

    def add(self) -> Agent:
        number = len(self.agents) + 1
        name = f"n{number}"
        disk = Disk(self.directory / name, 96) if self.disks else None
        agent = Agent(
            number,
            self.network,
            self.directory / name / "data",
            self.directory / f"{name}.log",
            *self.network.ports(),
            disk=disk,
            clock=Clock(self.clocks, name) if self.clocks else None,
        )
        self.agents.append(agent)
        if not self.network.is_loopback:
            agent.trust = self.agents[0].trust or Trust(agent)
        return agent

    def start(self, agent: Agent, *join: Agent) -> None:
        """Start the agent's process. If `join` is given, the agent joins those agents' cluster."""
        assert agent.process is None
        environment = os.environ | _ENVIRONMENT | self.environment
        if agent.clock is not None:
            environment |= agent.clock.environment
        if join and agent.trust is not None:
            environment["CUBE_JOIN_TOKEN"] = agent.trust.join_token
        with agent.log.open("ab") as log:
            agent.process = subprocess.Popen(
                self.network.wrap(agent.number, self._command(agent, join)),
                cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True, env=environment,
            )  # fmt: skip

    def _command(self, agent: Agent, join: tuple[Agent, ...]) -> list[str]:
        command = [
            sys.executable, "-m", "cube", "agent",
            "--data-dir", str(agent.directory), "--name", agent.name,
            "--http", str(agent.http), "--raft", str(agent.raft), "--gossip", str(agent.gossip),
        ]  # fmt: skip
        if agent.trust is None:
            command += ["--insecure"]
        else:
            command += ["--bind", agent.address, "--advertise", agent.address]
        for other in join:
            command += ["--join", other.where]
        return command

    def form(self, count: int) -> None:
        """Form a cluster of `count` ready nodes with the expected number of voters."""
        first = self.add()
        self.start(first)
        self.wait_ready(first)
        for _ in range(count - 1):
            self.start(self.add(), first)
        for agent in self.agents:
            self.wait_ready(agent)
        voters = count if count % 2 else count - 1
        self.wait_for(f"{voters} vote", lambda: self._is_formed(count, voters))

    def _is_formed(self, nodes: int, voters: int) -> bool:
        for agent in self.running():
            raft = agent.try_get("/v1/raft")
            if raft is None or len(raft["voters"]) != voters:
                return False
            listed = agent.try_get("/v1/nodes")
            if listed is None or [n["status"] for n in listed["items"]] != ["ready"] * nodes:
                return False
        return True

    def running(self) -> list[Agent]:
        return [agent for agent in self.agents if agent.runs]

    def wait_ready(self, agent: Agent) -> None:
        self.wait_for(f"{agent.name} is ready", lambda: agent.try_get("/v1/readyz") is not None)

    def wait_for(self, what: str, condition: Callable[[], object]) -> None:
        """Wait until the condition is true.

        Raise AssertionError with the agents' recent logs on timeout, or as soon as an agent exits
        unexpectedly.
        """

        def checked() -> object:
            self.check_alive()
            return condition()

        try:
            wait_for(what, checked, READY_S)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.told()}") from None

    def check_alive(self) -> None:
        for agent in self.running():
            code = agent.process.poll() if agent.process else None
            assert code in (None, REMOVED), f"{agent.name} ended by itself, with code {code}"

    def check_logs(self) -> None:
        """Assert that no agent has logged a traceback or another sign of a bug."""
        for agent in self.agents:
            text = agent.log.read_text(errors="replace") if agent.log.exists() else ""
            found = [line for line in text.splitlines() if _BUG.search(line)]
            assert not found, f"{agent.name} logged: {found[:5]}"

    def leader(self) -> Agent:
        """Wait until the running nodes agree on a leader, and return it."""
        found: list[Agent] = []

        def agreed() -> bool:
            statuses = [agent.try_get("/v1/status") for agent in self.running()]
            if not all(status and status["leader"] for status in statuses):
                return False
            leaders = {status["leader"]["http"] for status in statuses if status}
            found[:] = [agent for agent in self.running() if leaders == {agent.where}]
            return bool(found)

        self.wait_for("the nodes agree on a leader", agreed)
        return found[0]

    def told(self) -> str:
        """Return each agent's status and the tail of its log."""
        parts = []
        for agent in self.agents:
            lines = agent.log.read_text(errors="replace").splitlines() if agent.log.exists() else []
            status = agent.try_get("/v1/status") if agent.runs else "does not run"
            parts.append("\n".join([f"--- {agent.name}: {status}", *lines[-LOG_TAIL_LINES:]]))
        return "\n".join(parts)

    def close(self) -> None:
        """Kill all agents and remove their disks and hosts."""
        for agent in self.agents:
            agent.kill()
        for agent in self.agents:
            if agent.disk is not None:
                agent.disk.remove()
        self.network.close()
        shutil.rmtree(self.directory, ignore_errors=True)
