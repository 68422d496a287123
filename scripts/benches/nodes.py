"""Benchmark a large cluster of real agents with TLS, all on this machine.

The agents form a cluster, rest, and run ten process tasks each. Then the leader and a tenth of the
agents are killed at once, and the others replace their tasks. Each agent needs about 120 MB with
its tasks. With few cores, every phase except the idle one overloads the machine, so the times say
little about separate hosts. On two cores, 100 agents need --slow-gossip.
The counts show whether overload makes the cluster unstable.

With --light, lightweight nodes (see _light_nodes.py) join the agents, and no tasks are run. A
lightweight node may replace the killed voter, but could not lead.

Linux shares the cores equally, which would leave the leader a fiftieth of a core. Unless --equal is
given, all agents but the first few, which become the voters, therefore run at a lower priority.
"""

import argparse
import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.harness import Json, Node, TestCluster, wait_for

ROOT = Path(__file__).resolve().parents[2]
TASKS_PER_NODE = 10
JOINING_MAX = 10  # agents that start at the same time
FAVOURED = 7  # five voters and their first replacements
NICENESS = 8
LIGHT_PER_PROCESS = 100
# A fifth of the default rates. While members join or fail, gossip costs each agent about 2 % of a
# core, which is too much for two cores and a hundred agents.
SLOW_GOSSIP = {
    "CUBE_GOSSIP_PROBE": "5s",
    "CUBE_GOSSIP_PROBE_TIMEOUT": "2500ms",
    "CUBE_GOSSIP_GOSSIP": "1s",
}
PHASE_S = 400.0
SETTLE_S = 15.0
JOB = "many"
_STATUS = re.compile(r"node_status node=(\S+) status=(\w+)")
_COUNTED = {
    "elections": "raft_leader ",
    "hand_overs": "voter_step step=TransferLeadership",
    "voters_removed": "voter_step step=RemoveVoter",
    "time_corrections": "time_corrected ",
    "heartbeat_failures": "heartbeat_failed ",
    "log_fetch_failures": "follow_failed ",
}


class Run:
    """A cluster, and the results of the phases that it has been through."""

    def __init__(self, cluster: TestCluster) -> None:
        self.cluster = cluster
        self.results: Json = {}
        self.killed: set[str] = set()
        self.light_count = 0
        self.light_processes: list[subprocess.Popen[bytes]] = []
        self._lines_read: Counter[str] = Counter()

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[Json]:
        """Add the duration and the logged incidents to the results that the block collects."""
        result: Json = {}
        started = time.monotonic()
        try:
            yield result
        finally:
            result["seconds"] = round(time.monotonic() - started, 1)
            self.results[name] = result | self._incidents()
            print(name, self.results[name], file=sys.stderr, flush=True)

    def _incidents(self) -> dict[str, int]:
        """Count the incidents that the agents have logged since the last call."""
        counts = dict.fromkeys(("false_down", "false_suspect", *_COUNTED), 0)
        for node in self.cluster.nodes:
            lines = node.log_lines()[self._lines_read[node.name] :]
            self._lines_read[node.name] += len(lines)
            for line in lines:
                for name, text in _COUNTED.items():
                    counts[name] += text in line
                found = _STATUS.search(line)
                if found and found[1] not in self.killed and found[2] in ("down", "suspect"):
                    counts[f"false_{found[2]}"] += 1
        return counts

    def get(self, path: str) -> Json:
        """Ask the oldest running agent. Return {} if it does not answer."""
        self.cluster.check_alive()
        assert all(process.poll() is None for process in self.light_processes)
        return self.cluster.running()[0].try_get(path) or {}

    def items(self, path: str) -> list[Json]:
        items: list[Json] = self.get(path).get("items", [])
        return items

    def leader(self) -> Node:
        leader: Json = wait_for(
            "a leader", lambda: self.get("/v1/status").get("leader") or {}, PHASE_S
        )
        return next(node for node in self.cluster.nodes if node.address == leader["http"])

    def has_settled(self, tasks: int) -> bool:
        """Return True if exactly the killed nodes are down, and `tasks` tasks run on the others."""
        statuses = {node["name"]: node["status"] for node in self.items("/v1/nodes?limit=1000")}
        expected = {node.name: "ready" if node.runs else "down" for node in self.cluster.nodes}
        if statuses != expected | {f"light{number}": "ready" for number in range(self.light_count)}:
            return False
        groups = self.get(f"/v1/jobs/{JOB}").get("groups", {}) if tasks else {}
        return bool(sum(group["healthy"] for group in groups.values()) == tasks)


def lower_priority(pid: int) -> None:
    os.setpriority(os.PRIO_PROCESS, pid, NICENESS)
    with contextlib.suppress(OSError):  # with autogroups, only the session's niceness counts
        Path(f"/proc/{pid}/autogroup").write_text(str(NICENESS))


def form(run: Run, count: int, *, is_equal: bool) -> None:
    cluster = run.cluster
    first = cluster.start(cluster.add("n1"))
    cluster.wait_ready(first)
    cluster.token = cluster.new_token("--uses", "any", at=first)
    for number in range(2, count + 1):
        node = cluster.start(cluster.add(f"n{number}"), first)
        if number > FAVOURED and not is_equal:
            lower_priority(node.pid)
        if number == FAVOURED or number % JOINING_MAX == 0:
            wait_for("the new nodes are ready", lambda: run.has_settled(0), PHASE_S)
    wait_for("every node is ready", lambda: run.has_settled(0), PHASE_S)


def add_light_nodes(run: Run, count: int, directory: str) -> None:
    cluster = run.cluster
    environment = os.environ | cluster.environment | {"CUBE_JOIN_TOKEN": cluster.token}
    command = [sys.executable, "-m", "scripts.benches._light_nodes"]
    command += [directory, cluster.nodes[0].address]
    for first in range(0, count, LIGHT_PER_PROCESS):
        run.light_count = min(count, first + LIGHT_PER_PROCESS)
        numbers = [str(first), str(run.light_count - first)]
        with (cluster.directory / "light.log").open("ab") as log:
            process = subprocess.Popen(
                [*command, *numbers], cwd=ROOT, env=environment, stderr=log, start_new_session=True
            )
        run.light_processes.append(process)
        lower_priority(process.pid)
        wait_for("the light nodes are ready", lambda: run.has_settled(0), PHASE_S)


def cpu_and_memory(run: Run, seconds: float) -> Json:
    """Measure the agents' CPU use, in per cent of one core, and their memory, by role."""
    leader = run.leader()
    voters = {voter["name"] for voter in run.get("/v1/raft")["voters"]}
    processes = {node: psutil.Process(node.pid) for node in run.cluster.running()}
    before = {node: sum(process.cpu_times()[:2]) for node, process in processes.items()}
    time.sleep(seconds)
    by_role: dict[str, list[tuple[float, int]]] = {}
    for node, process in processes.items():
        role = "leader" if node is leader else "voter" if node.name in voters else "learner"
        percent = 100 * (sum(process.cpu_times()[:2]) - before[node]) / seconds
        by_role.setdefault(role, []).append((percent, process.memory_info().rss))
    return {
        role: {
            "n": len(values),
            "mean_cpu_percent": round(statistics.mean(cpu for cpu, _ in values), 2),
            "mean_rss_mb": round(statistics.mean(rss for _, rss in values) / 1e6),
        }
        for role, values in sorted(by_role.items())
    }


def start_tasks(run: Run, count: int) -> None:
    group = {
        "count": count,
        "driver": "process",
        "command": ["sleep", "100000"],
        "resources": {"cpu": 0.01, "memory": "16MiB"},
    }
    run.leader().call("POST", "/v1/jobs", {"name": JOB, "type": "service", "groups": {"g": group}})
    wait_for("every task runs", lambda: run.has_settled(count), PHASE_S)


def kill_a_tenth(run: Run, tasks: int) -> None:
    """Kill the leader and a tenth of the agents, and wait until their tasks run elsewhere."""
    nodes = run.cluster.nodes
    voters = {voter["name"] for voter in run.get("/v1/raft")["voters"]}
    learners = [node for node in reversed(nodes) if node.name not in voters]
    for node in [run.leader(), *learners][: 1 + len(nodes) // 10]:
        run.killed.add(node.name)
        node.kill()
    wait_for("every task runs again", lambda: run.has_settled(tasks), PHASE_S)


def run_phases(run: Run, options: argparse.Namespace, light_directory: str) -> None:
    count, seconds = options.nodes, options.seconds
    tasks = 0 if options.light else TASKS_PER_NODE * count
    with run.phase("form"):
        form(run, count, is_equal=options.equal)
        add_light_nodes(run, options.light, light_directory)
    with run.phase("idle") as result:
        time.sleep(SETTLE_S)
        result |= cpu_and_memory(run, seconds)
    if options.idle_only:
        return
    if tasks:
        with run.phase("start_tasks") as result:
            result["tasks"] = tasks
            start_tasks(run, tasks)
    with run.phase("kill") as result:
        kill_a_tenth(run, tasks)
        result["killed"] = len(run.killed)
    with run.phase("settled") as result:
        time.sleep(SETTLE_S)
        result |= cpu_and_memory(run, seconds)
        result["is_settled"] = run.has_settled(tasks)


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench nodes", description=__doc__)
    parser.add_argument("--nodes", type=int, default=100, help="5 to 254; --idle-only allows fewer")
    parser.add_argument("--light", type=int, default=0, help="lightweight nodes to add")
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="duration of each CPU measurement"
    )
    parser.add_argument("--idle-only", action="store_true", help="run no tasks and kill no nodes")
    parser.add_argument("--equal", action="store_true", help="give all agents the same priority")
    parser.add_argument("--slow-gossip", action="store_true", help="gossip at a fifth of the rate")
    parser.add_argument("--logs", type=Path, help="a directory in which to keep the agents' logs")
    options = parser.parse_args(args)
    with (
        tempfile.TemporaryDirectory(prefix="cube-bench-") as directory,
        # On the voters' disk, the writes of hundreds of nodes would delay the voters' syncs.
        tempfile.TemporaryDirectory(prefix="cube-bench-", dir="/dev/shm") as light_directory,
    ):
        Path(directory).chmod(0o711)  # tasks run as another user
        environment = {"CUBE_DRIVERS_DOCKER_ENABLED": "off"}
        environment |= SLOW_GOSSIP if options.slow_gossip else {}
        run = Run(TestCluster(Path(directory), environment, is_secure=True))
        try:
            run_phases(run, options, light_directory)
        finally:
            for process in run.light_processes:
                process.kill()
                process.wait()
            run.cluster.stop()
            for log in Path(directory).glob("*.log") if options.logs else ():
                options.logs.mkdir(parents=True, exist_ok=True)
                (options.logs / log.name).write_bytes(log.read_bytes())
    return {"nodes": options.nodes, "light_nodes": options.light, **run.results}
