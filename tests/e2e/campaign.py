"""Apply random faults and changes to a real cluster, and check invariants after each round.

The checks read /proc rather than trusting Cube. Every task that should be running must have exactly
one process, and the test's jobs must have no other processes.
"""

import contextlib
import json
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from cube.client.client import Client
from cube.client.errors import ClientError
from tests.e2e.harness import Json, Node, TestCluster, wait_for

NODES = 3
COUNT_MAX = 4
JOBS_MAX = 6
# The timeout allows for the node_grace period, rescheduling and a heavily loaded machine.
CONVERGE_S = 60.0


def job_file(name: str, count: int) -> bytes:
    group = {
        "count": count,
        "driver": "process",
        "command": ["sleep", "100000"],
        "resources": {"cpu": 0.01, "memory": "4MiB"},
    }
    return json.dumps({"name": name, "type": "service", "groups": {"g": group}}).encode()


def processes(jobs: set[str]) -> Counter[str]:
    """Count the running processes of these jobs, by task name."""
    found: Counter[str] = Counter()
    for directory in Path("/proc").iterdir():
        if not directory.name.isdigit():
            continue
        try:
            environment = (directory / "environ").read_bytes().split(b"\0")
        except OSError:
            continue
        values = dict(item.partition(b"=")[::2] for item in environment)
        if values.get(b"CUBE_JOB", b"").decode() in jobs:
            found[values[b"CUBE_TASK_NAME"].decode()] += 1
    return found


@dataclass
class Campaign:
    """A reproducible sequence of random faults and changes, applied to a cluster.

    `wanted` maps each job to its last acknowledged task count. `doubtful` holds the jobs whose
    latest change has an unknown outcome. For those jobs, the count is read from the cluster
    instead.
    """

    cluster: TestCluster
    seed: int
    wanted: dict[str, int] = field(default_factory=dict)
    doubtful: set[str] = field(default_factory=set)
    ever: set[str] = field(default_factory=set)
    story: list[str] = field(default_factory=list)
    recovery_s: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self._number = 0

    def run(self, rounds: int) -> None:
        for number in range(rounds):
            self.story.append(f"round {number}")
            fault = self.rng.choice(self.faults())
            with fault():
                for _ in range(self.rng.randrange(1, 4)):
                    self.change()
            started = time.monotonic()
            self.converge()
            self.recovery_s.append(time.monotonic() - started)

    # Faults. Each fault lasts until the end of its `with` block.

    def faults(self) -> list[Callable[[], contextlib.AbstractContextManager[None]]]:
        return [self.kill_leader, self.kill_one, self.kill_two, self.kill_all, self.pause_leader,
                self.pause_one, self.stop_leader]  # fmt: skip

    def kill_leader(self) -> contextlib.AbstractContextManager[None]:
        return self._down([self.cluster.leader()], "kill")

    def kill_one(self) -> contextlib.AbstractContextManager[None]:
        return self._down([self.rng.choice(self.cluster.nodes)], "kill")

    def kill_two(self) -> contextlib.AbstractContextManager[None]:
        return self._down(self.rng.sample(self.cluster.nodes, 2), "kill")

    def kill_all(self) -> contextlib.AbstractContextManager[None]:
        return self._down(list(self.cluster.nodes), "kill")

    def stop_leader(self) -> contextlib.AbstractContextManager[None]:
        return self._down([self.cluster.leader()], "terminate")

    def pause_leader(self) -> contextlib.AbstractContextManager[None]:
        return self._paused(self.cluster.leader())

    def pause_one(self) -> contextlib.AbstractContextManager[None]:
        return self._paused(self.rng.choice(self.cluster.nodes))

    @contextlib.contextmanager
    def _down(self, nodes: list[Node], how: str) -> Iterator[None]:
        downtime_s = self.rng.choice([0.0, 1.0, 8.0])
        self.story.append(f"{how} {' '.join(node.name for node in nodes)} for {downtime_s} s")
        for node in nodes:
            if how == "kill":
                node.kill()
            else:
                assert node.terminate() == 0
        try:
            yield
            time.sleep(downtime_s)
        finally:
            for node in nodes:
                self.cluster.start(node)

    @contextlib.contextmanager
    def _paused(self, node: Node) -> Iterator[None]:
        downtime_s = self.rng.choice([1.0, 8.0])
        self.story.append(f"pause {node.name} for {downtime_s} s")
        os.kill(node.pid, signal.SIGSTOP)
        try:
            yield
            time.sleep(downtime_s)
        finally:
            os.kill(node.pid, signal.SIGCONT)

    # Random changes to jobs

    def change(self) -> None:
        """Make one random write through a random running node.

        If the write fails, its outcome is unknown, so the job's state is read from the cluster
        later.
        """
        nodes = self.cluster.running()
        if not nodes:
            return
        node = self.rng.choice(nodes)
        kind = self.rng.choice(["new", "scale", "scale", "stop", "start", "rm"])
        name = self.rng.choice(sorted(self.wanted)) if self.wanted else ""
        if kind == "new" or not name:
            if len(self.wanted) >= JOBS_MAX:
                return
            kind, self._number = "new", self._number + 1
            name = f"c{self.seed}-{self._number}"
            self.ever.add(name)
        count = self.rng.randrange(COUNT_MAX + 1)
        client = Client([node.address], timeout_s=12)
        try:
            match kind:
                case "new":
                    client.submit(job_file(name, count), "application/json")
                case "scale":
                    client.scale(name, "g", count)
                case "stop":
                    client.stop_job(name)
                case "start":
                    client.start_job(name)
                case _:
                    client.delete_job(name)
        except ClientError as error:
            self.story.append(
                f"  {kind} {name} {count} at {node.name}: {type(error).__name__} {error}"
            )
            self.doubtful.add(name)
        else:
            self.story.append(f"  {kind} {name} {count} at {node.name}: done")
            self._record_change(kind, name, count)
        finally:
            client.close()

    def _record_change(self, kind: str, name: str, count: int) -> None:
        if kind in ("new", "scale"):
            self.wanted[name] = count
        elif kind == "rm":
            self.wanted.pop(name, None)
            self.doubtful.discard(name)
        else:
            # A restarted job takes its task count from its spec, so read the count from the cluster
            # later.
            self.doubtful.add(name)
            if kind == "stop":
                self.wanted[name] = 0

    # Invariant checks

    def converge(self) -> None:
        for node in self.cluster.nodes:
            wait_for(f"{node.name} is ready\n{self._failure_report()}", node.is_ready, CONVERGE_S)
        wait_for(
            f"all nodes ready\n{self._failure_report()}",
            lambda: self.cluster.all_ready(NODES),
            CONVERGE_S,
        )
        self._resolve_doubtful_jobs()
        wait_for(
            f"exactly what is wanted runs\n{self._failure_report()}",
            self._matches_wanted,
            CONVERGE_S,
        )
        for node in self.cluster.nodes:
            known = {job["name"] for job in node.get("/v1/jobs?consistent=1&limit=1000")["items"]}
            missing = set(self.wanted) - known
            assert not missing, f"{node.name} lost {missing}\n{self._failure_report()}"

    def _resolve_doubtful_jobs(self) -> None:
        node = self.cluster.nodes[0]
        jobs: list[Json] = node.get("/v1/jobs?consistent=1&limit=1000")["items"]
        known = {job["name"]: job for job in jobs}
        for name in sorted(self.doubtful):
            job = known.get(name)
            if job is None:
                self.wanted.pop(name, None)
            elif job["status"] in ("stopped", "stopping"):
                self.wanted[name] = 0
            else:
                self.wanted[name] = job["spec"]["groups"]["g"]["count"]
        self.doubtful.clear()

    def _matches_wanted(self) -> bool:
        expected = Counter(
            {f"{name}.g.{slot}": 1 for name, count in self.wanted.items() for slot in range(count)}
        )
        if processes(self.ever) != expected:
            return False
        for node in self.cluster.nodes:
            tasks = [t for t in self.cluster.tasks(at=node) if t["job"] in self.ever]
            running = Counter(t["name"] for t in tasks if t["state"] == "running")
            if running != expected or len(tasks) != len(expected):
                return False
        return True

    def _failure_report(self) -> str:
        return f"seed {self.seed}\n" + "\n".join(self.story[-40:])
