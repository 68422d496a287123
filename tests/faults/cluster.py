"""Extends the end-to-end harness with hosts, disks and clocks that can fail."""

import contextlib
import re
import shutil
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from tests.e2e.harness import AgentCluster, Credentials, Node
from tests.faults.clocks import Clock
from tests.faults.networks import Network
from tests.raft.disks import Disk

# Matches the log lines that an agent writes only because of a bug.
_BUG = re.compile(r"^Traceback|\bCRITICAL\b|\bERROR asyncio\b")
_ENVIRONMENT = {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "PYTHONUNBUFFERED": "1"}


@dataclass(eq=False, kw_only=True)
class Agent(Node):
    """A node on host `number` of a network. Hosts are numbered from 1."""

    # The request timeout is short because a paused agent never responds.
    timeout_s: ClassVar[float] = 1.0

    number: int
    network: Network
    disk: Disk | None
    clock: Clock | None
    # This is None in a loopback cluster, where agents run with --insecure.
    cluster_credentials: Credentials | None

    @property
    def log(self) -> Path:
        """Return the path of the log file. It is stored outside the disk used for fault injection."""
        return self.directory.parent.with_suffix(".log")

    def credentials(self) -> Credentials | None:
        """Return cached credentials, which remain usable while the first node's disk is unavailable."""
        return self.cluster_credentials

    def dial(self, timeout_s: float) -> socket.socket:
        return self.network.dial(self.host, self.http, timeout_s)


class FaultCluster(AgentCluster[Agent]):
    """The agents of one cluster, connected by `network`.

    If `disks` is set, each agent has a disk that can fill up or lose power. `clocks` is the
    directory of the compiled clock library. If it is set, each agent has a wall clock that can be
    skewed.
    """

    def __init__(
        self,
        directory: Path,
        network: Network,
        environment: dict[str, str] | None = None,
        *,
        disks: bool = False,
        clocks: Path | None = None,
    ) -> None:
        super().__init__(directory, environment or {}, is_secure=not network.is_loopback)
        self.network = network
        self.disks = disks
        self.clocks = clocks
        self._credentials: Credentials | None = None

    @property
    def agents(self) -> list[Agent]:
        return self.nodes

    def add(self, name: str = "") -> Agent:
        """Add a node on the next host. By default, the node is named after the host's number."""
        number = len(self.nodes) + 1
        name = name or f"n{number}"
        data_dir = self.directory / name / "data"
        if self.is_secure and number == 1:
            self._credentials = Credentials(data_dir)
        agent = Agent(
            name,
            data_dir,
            *self.network.ports(),
            host=self.network.address(number),
            number=number,
            network=self.network,
            disk=Disk(data_dir.parent, 96) if self.disks else None,
            clock=Clock(self.clocks, name) if self.clocks else None,
            cluster_credentials=self._credentials,
        )
        self.nodes.append(agent)
        return agent

    def _wrap(self, node: Agent, command: list[str]) -> list[str]:
        return self.network.wrap(node.number, command)

    def _default_environment(self, node: Agent) -> dict[str, str]:
        return _ENVIRONMENT | (node.clock.environment if node.clock else {})

    def _create_join_token(self, first: Agent) -> str:
        """Create a token that never expires, so that it works even if the clocks are skewed."""
        body = b'{"lifetime": null, "uses": null}'
        headers = {"Content-Type": "application/json"}
        with contextlib.closing(first.connection(Node.timeout_s)) as connection:
            status, created, _ = connection.ask("POST", "/v1/cluster/join-tokens", body, headers)
        assert status == 201, created
        token: str = created["token"]
        return token

    def check_logs(self) -> None:
        """Assert that no agent has logged a traceback or another sign of a bug."""
        for agent in self.nodes:
            found = [line for line in agent.log_lines() if _BUG.search(line)]
            assert not found, f"{agent.name} logged: {found[:5]}"

    def close(self) -> None:
        """Kill all agents and remove their disks and hosts."""
        self.stop()
        for agent in self.nodes:
            if agent.disk is not None:
                agent.disk.remove()
        self.network.close()
        shutil.rmtree(self.directory, ignore_errors=True)
