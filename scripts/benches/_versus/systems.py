"""Drive Cube and Nomad through their HTTP APIs, behind one interface."""

import base64
import contextlib
import http.client
import json
import os
import select
import shutil
import ssl
import time
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benches._versus.lab import (
    CHECK_INTERVAL_S,
    PATH,
    Failed,
    Figures,
    Node,
    Process,
    run,
    until,
)


class Http:
    """A persistent HTTPS connection that reconnects after a failure."""

    def __init__(self, system: System, node: Node, timeout: float = 15) -> None:
        self.headers = {"Content-Type": "application/json", **system.headers()}
        self.connection = http.client.HTTPSConnection(
            node.address, system.port, timeout=timeout, context=system.tls()
        )

    def raw(self, method: str, path: str, body: object = None) -> bytes:
        data = None if body is None else json.dumps(body).encode()
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.close()  # the other side has closed it meanwhile
        try:
            self.connection.request(method, path, data, self.headers)
            answer = self.connection.getresponse()
            text = answer.read()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            raise Failed(f"{method} {path}: {error!r}") from None
        if answer.status >= 300:
            raise Failed(f"{method} {path}: {answer.status} {text[:300].decode(errors='replace')}")
        return text

    def call(self, method: str, path: str, body: object = None) -> Any:
        return json.loads(self.raw(method, path, body) or "null")

    def close(self) -> None:
        self.connection.close()


@dataclass(frozen=True)
class Job:
    name: str
    count: int
    check_with: str = ""  # the path of busybox: the tasks are web servers with an HTTP check
    revision: int = 1
    parallelism: int = 2
    min_healthy_s: int = 1

    def command(self, port_variable: str) -> list[str]:
        if self.check_with:
            return ["/bin/sh", "-c", f"exec {self.check_with} httpd -f -h /etc -p ${port_variable}"]
        return ["/bin/sleep", "100000"]


class System(ABC):
    """An orchestrator on three nodes. Requests go to the leader unless a node is given."""

    name: str
    port: int
    tasks_path: str

    def __init__(self, home: Path, program: Path, nodes: int = 3) -> None:
        self.home, self.program = home, program
        self.nodes = [Node(home, self.name, number + 1) for number in range(nodes)]
        self.leader = self.nodes[0]
        self._connections: dict[Node, Http] = {}
        self._tls: ssl.SSLContext | None = None

    @abstractmethod
    def install(self) -> str:
        """Install the programs, certificates and configuration, and return the version."""

    @abstractmethod
    def agent(self, node: Node) -> list[str]: ...

    @abstractmethod
    def ca_file(self) -> Path: ...

    @abstractmethod
    def headers(self) -> dict[str, str]: ...

    @abstractmethod
    def leader_name(self, node: Node) -> str:
        """Return the name of the leader according to `node`."""

    @abstractmethod
    def is_healthy(self) -> bool: ...

    @abstractmethod
    def submit(self, job: Job, at: Node | None = None) -> None: ...

    @abstractmethod
    def delete(self, job: Job) -> None: ...

    @abstractmethod
    def running(self, job: Job) -> int:
        """Return the number of running tasks, using the cheapest request."""

    @abstractmethod
    def running_on(self, job: Job) -> list[str]:
        """Return the node name of each running task."""

    @abstractmethod
    def is_deployed(self, job: Job) -> bool: ...

    @abstractmethod
    def write(self, connection: Http, key: str, value: str) -> None: ...

    @abstractmethod
    def commands(self, job: Job) -> tuple[dict[str, list[str]], dict[str, str]]:
        """Return the commands that list "nodes" and "tasks", and their environment."""

    def environment(self, node: Node) -> dict[str, str]:
        return {"PATH": PATH, "HOME": str(node.directory), "LANG": "C.UTF-8"}

    def tls(self) -> ssl.SSLContext:
        if self._tls is None:
            try:
                self._tls = ssl.create_default_context(cafile=self.ca_file())
            except OSError:
                raise Failed("there is no CA yet") from None
        return self._tls

    def call(self, method: str, path: str, body: object = None, at: Node | None = None) -> Any:
        node = at or self.leader
        if node not in self._connections:
            self._connections[node] = Http(self, node)
        return self._connections[node].call(method, path, body)

    def boot(self, node: Node) -> None:
        node.halt()
        node.boot(self.agent(node), self.environment(node))

    def wait_until_healthy(self) -> None:
        """Wait until all nodes accept tasks, vote, and agree on the leader."""

        def agreed() -> Node | None:
            named = {self.leader_name(node) for node in self.nodes}
            return next((node for node in self.nodes if {node.name} == named), None)

        def is_healthy() -> bool:
            self.leader = agreed() or self.leader
            return self.is_healthy() and agreed() is self.leader

        until("the cluster is healthy", is_healthy)

    def followers(self) -> list[Node]:
        return [node for node in self.nodes if node is not self.leader]

    def processes(self, kind: str) -> list[Process]:
        return [one for node in self.nodes for one in node.processes() if one.kind == kind]

    def cpu_s(self) -> float:
        """Return the CPU time of the agents and helpers."""
        return sum(one.cpu_s() for kind in ("agent", "helper") for one in self.processes(kind))

    def clear(self, job: Job) -> float:
        """Delete the job, and return the seconds until its tasks have ended."""
        began = time.monotonic()
        self.delete(job)
        until("the tasks have ended", lambda: not self.processes("task"))
        took = time.monotonic() - began
        with contextlib.suppress(Failed):
            until("the helpers have ended", lambda: not self.processes("helper"), timeout_s=5)
        return took

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            node.remove()


class Cube(System):
    name, port, tasks_path = "cube", 7700, "/v1/tasks?limit=1000&job={}"

    def install(self) -> str:
        secret = self.home / "cube-secret"
        version = ""
        for node in self.nodes:  # the single-file build unpacks itself once for each node
            version = run(self.program, "version", env=self.environment(node))
            (node.directory / "cube.toml").write_text(self.configuration(node, secret))
        secret.touch(0o600)
        secret.write_text(
            run(self.program, "cluster", "new-secret", env=self.environment(self.leader))
        )
        return version.splitlines()[0]

    def configuration(self, node: Node, secret: Path) -> str:
        founders = self.nodes[:3]
        return f"""
            node.name = "{node.name}"
            node.data_dir = "{node.directory}/data"
            bind.advertise = "{node.address}"
            cluster.bootstrap_expect = {len(founders)}
            cluster.join = {json.dumps([other.address for other in founders])}
            cluster.secret_file = "{secret}"
            drivers.process.enabled = "on"
            drivers.docker.enabled = "off"
        """

    def environment(self, node: Node) -> dict[str, str]:
        return super().environment(node) | {"CUBE_PROGRAMS": str(node.directory / "programs")}

    def agent(self, node: Node) -> list[str]:
        return [str(self.program), "agent", "--config", str(node.directory / "cube.toml")]

    def _founder_file(self, name: str) -> Path:
        """Return the path of a file on the node that created the cluster."""
        for node in self.nodes:
            if (node.directory / "data" / "operator-token").exists():
                return node.directory / "data" / name
        raise Failed("there is no cluster yet")

    def ca_file(self) -> Path:
        return self._founder_file("ca.crt")

    def headers(self) -> dict[str, str]:
        return {
            "Authorization": f"Bearer {self._founder_file('operator-token').read_text().strip()}"
        }

    def leader_name(self, node: Node) -> str:
        return str((self.call("GET", "/v1/status", at=node)["leader"] or {}).get("name", ""))

    def is_healthy(self) -> bool:
        nodes = self.call("GET", "/v1/nodes")["items"]
        ready = [one for one in nodes if one["status"] == "ready" and "process" in one["drivers"]]
        voters = [one for one in self.call("GET", "/v1/raft")["voters"] if one["caught_up"]]
        return len(ready) == len(self.nodes) and len(voters) >= 3

    def submit(self, job: Job, at: Node | None = None) -> None:
        group: Figures = {
            "driver": "process",
            "count": job.count,
            "command": job.command("CUBE_PORT_HTTP"),
            "env": {"REVISION": str(job.revision)},
            "resources": {"cpu": 0.01, "memory": "64MiB"},
            "shutdown_delay": "0s",
            "update": {"parallelism": job.parallelism, "min_healthy": f"{job.min_healthy_s}s"},
        }
        if job.check_with:
            group["ports"] = {"http": {}}
            group["checks"] = [{"type": "http", "path": "/group", "interval": CHECK_INTERVAL_S}]
        self.call(
            "POST", "/v1/jobs", {"name": job.name, "type": "service", "groups": {"g": group}}, at
        )

    def delete(self, job: Job) -> None:
        self.call("DELETE", f"/v1/jobs/{job.name}")

    def running(self, job: Job) -> int:
        return int(self.call("GET", f"/v1/jobs/{job.name}")["groups"]["g"]["running"])

    def running_on(self, job: Job) -> list[str]:
        tasks = self.call("GET", self.tasks_path.format(job.name))["items"]
        return [task["node_name"] for task in tasks if task["state"] == "running"]

    def is_deployed(self, job: Job) -> bool:
        found = self.call("GET", f"/v1/deployments/{job.name}.v{job.revision}")
        return bool(found["status"] == "successful")

    def write(self, connection: Http, key: str, value: str) -> None:
        connection.raw("PUT", f"/v1/secrets/{key}", {"value": value})

    def commands(self, job: Job) -> tuple[dict[str, list[str]], dict[str, str]]:
        environment = self.environment(self.leader) | {
            "CUBE_ADDR": f"https://{self.leader.address}:{self.port}",
            "CUBE_CACERT": str(self.ca_file()),
            "CUBE_TOKEN": self.headers()["Authorization"].split()[1],
        }
        program = str(self.program)
        return {"nodes": [program, "node", "ls"], "tasks": [program, "ps", job.name]}, environment


class Nomad(System):
    # `stale`: a follower answers from its own copy, as Cube's do.
    name, port, tasks_path = "nomad", 4646, "/v1/job/{}/allocations?stale"

    def install(self) -> str:
        addresses = [f"-additional-ipaddress={node.address}" for node in self.nodes]
        run(self.program, "tls", "ca", "create", cwd=self.home)
        run(self.program, "tls", "cert", "create", "-server", *addresses, cwd=self.home)
        key = base64.b64encode(os.urandom(32)).decode()
        for node in self.nodes:
            shutil.copy(self.program, node.directory / "nomad")
            (node.directory / "nomad.hcl").write_text(self.configuration(node, key))
        return run(self.leader.directory / "nomad", "version").splitlines()[0]

    def configuration(self, node: Node, key: str) -> str:
        return f"""
            name      = "{node.name}"
            data_dir  = "{node.directory}/data"
            bind_addr = "{node.address}"
            server {{
              enabled          = true
              bootstrap_expect = 3
              raft_multiplier  = 1
              encrypt          = "{key}"
              server_join {{
                retry_join     = {json.dumps([n.address for n in self.nodes if n is not node])}
                retry_interval = "250ms" # the default, 30 s, would decide the cold start
              }}
            }}
            client {{
              enabled           = true
              network_interface = "eth0"
            }}
            plugin "raw_exec" {{
              config {{ enabled = true }}
            }}
            tls {{
              http                   = true
              rpc                    = true
              verify_server_hostname = true
              ca_file                = "{self.ca_file()}"
              cert_file              = "{self.home}/global-server-nomad.pem"
              key_file               = "{self.home}/global-server-nomad-key.pem"
            }}
        """

    def agent(self, node: Node) -> list[str]:
        return [str(node.directory / "nomad"), "agent", f"-config={node.directory}/nomad.hcl"]

    def ca_file(self) -> Path:
        return self.home / "nomad-agent-ca.pem"

    def headers(self) -> dict[str, str]:
        return {}

    def leader_name(self, node: Node) -> str:
        address = self.call("GET", "/v1/status/leader?stale", at=node).partition(":")[0]
        return next((one.name for one in self.nodes if one.address == address), "")

    def is_healthy(self) -> bool:
        ready = [one for one in self.call("GET", "/v1/nodes") if one["Status"] == "ready"]
        servers = self.call("GET", "/v1/operator/raft/configuration")["Servers"]
        applied = self.call("GET", "/v1/agent/self")["stats"]["raft"]["commit_index"]
        return len(ready) == sum(one["Voter"] for one in servers) == len(self.nodes) and all(
            int(self.call("GET", "/v1/agent/self", at=node)["stats"]["raft"]["commit_index"])
            >= int(applied)
            for node in self.followers()
        )

    def submit(self, job: Job, at: Node | None = None) -> None:
        program, *arguments = job.command("NOMAD_PORT_http")
        task = {
            "Name": "t",
            "Driver": "raw_exec",
            "Config": {"command": program, "args": arguments},
            "Env": {"REVISION": str(job.revision)},
            "Resources": {"CPU": 26, "MemoryMB": 64},
        }
        update = {"MaxParallel": job.parallelism, "MinHealthyTime": job.min_healthy_s * 10**9}
        group: Figures = {"Name": "g", "Count": job.count, "Tasks": [task], "Update": update}
        if job.check_with:
            check = {"Type": "http", "Path": "/group", "Interval": CHECK_INTERVAL_S * 10**9}
            group["Networks"] = [{"DynamicPorts": [{"Label": "http"}]}]
            group["Services"] = [
                {
                    "Name": job.name,
                    "Provider": "nomad",
                    "PortLabel": "http",
                    "Checks": [check | {"Timeout": 2 * 10**9}],
                },
            ]
        body = {"ID": job.name, "Type": "service", "TaskGroups": [group]}
        self.call("POST", "/v1/jobs", {"Job": body}, at)

    def delete(self, job: Job) -> None:
        self.call("DELETE", f"/v1/job/{job.name}?purge=true")

    def running(self, job: Job) -> int:
        return int(self.call("GET", f"/v1/job/{job.name}/summary")["Summary"]["g"]["Running"])

    def running_on(self, job: Job) -> list[str]:
        tasks = self.call("GET", self.tasks_path.format(job.name))
        return [task["NodeName"] for task in tasks if task["ClientStatus"] == "running"]

    def is_deployed(self, job: Job) -> bool:
        found = self.call("GET", f"/v1/job/{job.name}/deployment") or {}
        return (found.get("JobVersion"), found.get("Status")) == (job.revision - 1, "successful")

    def write(self, connection: Http, key: str, value: str) -> None:
        connection.raw("PUT", f"/v1/var/{key}", {"Items": {"value": value}})

    def commands(self, job: Job) -> tuple[dict[str, list[str]], dict[str, str]]:
        environment = self.environment(self.leader) | {
            "NOMAD_ADDR": f"https://{self.leader.address}:{self.port}",
            "NOMAD_CACERT": str(self.ca_file()),
        }
        program = str(self.leader.directory / "nomad")
        lines = {
            "nodes": [program, "node", "status"],
            "tasks": [program, "job", "allocs", job.name],
        }
        return lines, environment
