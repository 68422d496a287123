"""The measurements that make up the rows of the comparison."""

import contextlib
import os
import queue
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benches._versus.lab import (
    CHECK_INTERVAL_S,
    TICKS,
    Failed,
    Figures,
    Node,
    progress,
    run,
    until,
    uptime,
)
from benches._versus.report import cell, spread
from benches._versus.systems import Http, Job, System


@dataclass(frozen=True)
class Sizes:
    tasks: int = 100
    singles: int = 5
    settle_s: float = 5
    rest_s: float = 10  # a multiple of CHECK_INTERVAL_S, so that every check is counted once
    burst_s: float = 2
    commands: int = 7
    updated: int = 10
    node_kills: int = 2
    leader_kills: int = 5
    leader_losses: int = 3


SMALL = Sizes(9, 2, 1, 3, 0.5, 2, 4, 1, 2, 1)


class Bench:
    """The measurements. Each records its figures under their labels in the table."""

    def __init__(self, system: System, sizes: Sizes, busybox: str) -> None:
        self.system, self.sizes, self.busybox = system, sizes, busybox
        self.figures: Figures = {}
        self.job: Job | None = None  # the running job
        self.many = Job("many", sizes.tasks)

    def record(self, label: str, value: Any) -> None:
        self.figures[label] = value
        progress(f"  {label}: {cell(value)}")

    def run_only(self, job: Job | None, interval_s: float = 0.1) -> float:
        """Make `job` the only job, and return the seconds from its submission until it runs."""
        if self.job is not None and self.job != job:
            before, self.job = self.job, None
            took = self.system.clear(before)
            if before is self.many:
                self.record(f"{before.count} tasks: delete to no process, s", took)
        if job is None:
            return 0
        began = time.monotonic()
        if self.job is None:
            self.job = job
            self.system.submit(job)
        until(f"{job.name} runs", lambda: self.system.running(job) == job.count, interval_s)
        return time.monotonic() - began

    def at_rest(self, rest_s: float) -> Figures:
        """Measure each node's CPU and memory use while there are no requests."""
        self.system.wait_until_healthy()
        time.sleep(self.sizes.settle_s)
        found = {node: node.processes() for node in self.system.nodes}
        before = {one.pid: one.cpu_s() for ones in found.values() for one in ones}
        began = time.monotonic()
        time.sleep(rest_s)
        found = {node: node.processes() for node in self.system.nodes}
        used = {
            one.pid: one.cpu_s() - before.get(one.pid, 0) for ones in found.values() for one in ones
        }
        seconds = time.monotonic() - began
        use: Figures = {}
        for node, ones in found.items():
            own: Figures = {"leader": node is self.system.leader}
            use[node.name] = own
            own["tasks"] = sum(one.kind == "task" for one in ones)
            for kind in ("agent", "helper"):
                those = [one for one in ones if one.kind == kind]
                own[f"{kind}_processes"] = len(those)
                own[f"{kind}_cpu"] = 100 * sum(max(0, used[one.pid]) for one in those) / seconds
                own[f"{kind}_mb"] = sum(one.memory_mb() for one in those)
        return use

    def start(self) -> None:
        """Start from empty data directories, with the programs installed and in the page cache."""
        system, job = self.system, Job("first", 1)
        for node in system.nodes:
            system.boot(node)
        os.sync()
        began = time.monotonic()
        for node in system.nodes:
            node.release()

        def accepted() -> bool:
            for node in system.nodes:
                with contextlib.suppress(Failed):
                    if system.leader_name(node) == node.name:
                        system.submit(job, at=node)
                        system.leader = node
                        return True
            return False

        until("a job is accepted", accepted, interval_s=0.05)
        self.job = job
        self.record("cold start to first accepted job, s", time.monotonic() - began)
        until("it runs", lambda: system.running(job) == 1, interval_s=0.05)
        self.record("cold start to that job running, s", time.monotonic() - began)
        system.wait_until_healthy()
        self.record("cold start to three nodes that vote, s", time.monotonic() - began)
        self.run_only(None)

    def idle(self) -> None:
        self.run_only(None)
        self.figures["_idle"] = use = self.at_rest(2 * self.sizes.rest_s)
        for role in ("leader", "follower"):
            nodes = {name: one for name, one in use.items() if one["leader"] == (role == "leader")}
            self.record(f"idle {role}: memory, MB", total(nodes, "mb") / len(nodes))
            self.record(f"idle {role}: CPU, %", total(nodes, "cpu") / len(nodes))

    def one(self) -> None:
        reported, real = [], []
        for number in range(self.sizes.singles):
            self.run_only(None)
            began = uptime()
            reported.append(1000 * self.run_only(Job(f"one{number}", 1), interval_s=0.01))
            real.append(1000 * (self.system.processes("task")[0].began + 0.5 / TICKS - began))
        self.record("1 task: submit to running, ms", spread(reported))
        self.record("1 task: submit to its process, ms", spread(real))

    def hundred(self) -> None:
        self.run_only(None)
        count, cpu_s = self.many.count, self.system.cpu_s()
        self.record(f"{count} tasks: submit to running, s", self.run_only(self.many))
        self.record(
            f"{count} tasks: CPU for a start, ms", 1000 * (self.system.cpu_s() - cpu_s) / count
        )

    def memory(self) -> None:
        self.run_only(self.many)
        self.figures["_memory"] = use = self.at_rest(self.sizes.rest_s)
        count = self.many.count
        helpers = sum(node["helper_mb"] for node in use.values())
        grown = total(use, "mb") - total(self.figures["_idle"], "mb")
        self.record(f"{count} tasks: memory a task, agent and helpers, MB", grown / count)
        self.record(f"{count} tasks: memory a task, helpers alone, MB", helpers / count)
        self.record(f"{count} tasks: CPU a node at rest, %", total(use, "cpu") / len(use))

    def listing(self) -> None:
        self.run_only(self.many)
        count, path = self.many.count, self.system.tasks_path.format(self.many.name)
        for label, node, clients in self.client_setups():
            found = self.burst(node, clients, lambda connection, *_: connection.raw("GET", path))
            self.figures[f"_list, {label}"] = found
            self.record(f"lists of {count} tasks a second, {label}", found["per_s"])
        with contextlib.closing(Http(self.system, self.system.leader)) as connection:
            self.record(f"a list of {count} tasks, kB", len(connection.raw("GET", path)) / 1000)

    def cli(self) -> None:
        self.run_only(self.many)
        lines, environment = self.system.commands(self.many)
        for what, line in lines.items():
            took = []
            for _ in range(1 + self.sizes.commands):
                began = time.monotonic()
                run(*line, env=environment)
                took.append(1000 * (time.monotonic() - began))
            self.record(f"command line: list {what}, ms", spread(took[1:]))

    def checks(self) -> None:
        job = Job("checked", self.sizes.tasks, check_with=self.busybox)
        self.run_only(job)
        until("all are healthy", lambda: self.system.is_deployed(job), interval_s=0.25)
        self.figures["_checks"] = use = self.at_rest(self.sizes.rest_s)
        label = f"{job.count} tasks, HTTP check every {CHECK_INTERVAL_S} s: CPU a node"
        self.record(f"{label}, %", total(use, "cpu") / len(use))
        self.record(
            f"{label}, agent alone, %", statistics.mean(n["agent_cpu"] for n in use.values())
        )

    def writes(self) -> None:
        """Write Cube secrets or Nomad variables. Both are encrypted and take one log entry."""
        self.run_only(None)

        def write(connection: Http, client: int, number: int) -> None:
            self.system.write(connection, f"k{client}-{number % 4}", os.urandom(32).hex())

        for label, node, clients in self.client_setups():
            found = self.burst(node, clients, write)
            self.figures[f"_writes, {label}"] = found
            self.record(f"writes a second, {label}", found["per_s"])
            if (node, clients) == (self.system.leader, 1):
                self.record("a write: median time, ms", found["median_ms"])
                self.record("a write: CPU of all three nodes, ms", found["cpu_ms"])

    def client_setups(self) -> list[tuple[str, Node, int]]:
        leader, follower = self.system.leader, self.system.followers()[0]
        return [
            ("1 client", leader, 1),
            ("8 clients", leader, 8),
            ("1 client at a follower", follower, 1),
        ]

    def burst(
        self, node: Node, clients: int, request: Callable[[Http, int, int], object]
    ) -> Figures:
        """Measure requests in a closed loop: each client sends the next as soon as it can."""
        connections = [Http(self.system, node) for _ in range(clients)]
        for client, connection in enumerate(connections):
            request(connection, client, 0)

        def ask(client: int) -> list[float]:
            took: list[float] = []
            with contextlib.closing(connections[client]) as connection:
                while (asked := time.monotonic()) < began + self.sizes.burst_s:
                    request(connection, client, len(took))
                    took.append(time.monotonic() - asked)
            return took

        cpu_s, began = self.system.cpu_s(), time.monotonic()
        with ThreadPoolExecutor(clients) as pool:
            took = sorted(one for ones in pool.map(ask, range(clients)) for one in ones)
        return {
            "per_s": len(took) / (time.monotonic() - began),
            "median_ms": 1000 * statistics.median(took),
            "p99_ms": 1000 * took[len(took) * 99 // 100],
            "cpu_ms": 1000 * (self.system.cpu_s() - cpu_s) / len(took),
            "n": len(took),
        }

    def update(self) -> None:
        """Roll out a new version. Old tasks stop first, and new ones are healthy after a second."""
        job = Job("rolled", self.sizes.updated)
        self.run_only(job)
        until("the first version is healthy", lambda: self.system.is_deployed(job))
        old = {one.pid for one in self.system.processes("task")}
        new, began = Job(job.name, job.count, revision=2), time.monotonic()
        self.system.submit(new)
        until(
            "the second version is healthy", lambda: self.system.is_deployed(new), interval_s=0.05
        )
        took = time.monotonic() - began
        if old & {one.pid for one in self.system.processes("task")}:
            raise Failed("the update was reported as successful while old tasks were still running")
        self.record(f"update of {job.count} tasks, 2 at a time, 1 s healthy each, s", took)

    def node(self) -> None:
        """Unplug and kill a follower, and time the replacement of its tasks."""
        system, took = self.system, []
        for number in range(self.sizes.node_kills):
            job = Job(f"moved{number}", 6)
            self.run_only(job)
            until("it is healthy", partial(system.is_deployed, job))
            counts = Counter(system.running_on(job))
            victim = max((counts[node.name], node.name, node) for node in system.followers())[2]
            if victim.name not in system.running_on(job):
                raise Failed("no follower has a task")

            def replaced(job: Job = job, victim: Node = victim) -> bool:
                return sum(name != victim.name for name in system.running_on(job)) == job.count

            began = victim.kill(unplugged=True)
            until("its tasks run elsewhere", replaced)
            took.append(time.monotonic() - began)
            self.record("node lost to replacements running, s", spread(took))
            self.run_only(None)
            self.recover()

    def leader(self) -> None:
        """Kill the leader, so that the other nodes see its connections close."""
        self.failover("leader killed", self.sizes.leader_kills, unplugged=False)

    def silent(self) -> None:
        """Unplug the leader, so that only timeouts reveal the failure."""
        self.failover("leader unplugged", self.sizes.leader_losses, unplugged=True)

    def failover(self, label: str, times: int, *, unplugged: bool) -> None:
        self.run_only(None)
        took = []
        for _ in range(times):
            self.recover()
            time.sleep(1)
            self.system.wait_until_healthy()
            began = self.system.leader.kill(unplugged=unplugged)
            took.append(self.next_write(self.system.followers()) - began)
            self.record(f"{label} to next committed write, s", spread(took))

    def next_write(self, nodes: list[Node]) -> float:
        """Start a write every 50 ms, and return the time at which the first succeeds."""
        done: queue.SimpleQueue[float] = queue.SimpleQueue()

        def offer(node: Node) -> None:
            with (
                contextlib.suppress(Failed),
                contextlib.closing(Http(self.system, node)) as connection,
            ):
                self.system.write(connection, "probe", os.urandom(32).hex())
                done.put(time.monotonic())

        for number in range(600):
            with contextlib.suppress(queue.Empty):
                return done.get(timeout=0.05 if number else 0.01)
            threading.Thread(target=offer, args=(nodes[number % 2],), daemon=True).start()
        raise Failed("no write within 30 s")

    def recover(self) -> None:
        """Restart the nodes that were killed."""
        for node in self.system.nodes:
            if not node.processes():
                self.system.boot(node)
                node.release()
        self.system.wait_until_healthy()


ROWS = {
    "start": Bench.start,
    "idle": Bench.idle,
    "one": Bench.one,
    "hundred": Bench.hundred,
    "memory": Bench.memory,
    "list": Bench.listing,
    "cli": Bench.cli,
    "checks": Bench.checks,
    "writes": Bench.writes,
    "update": Bench.update,
    "node": Bench.node,
    "leader": Bench.leader,
    "silent": Bench.silent,
}


def total(use: Figures, what: str) -> float:
    return float(sum(node[f"agent_{what}"] + node[f"helper_{what}"] for node in use.values()))


def other_work_s(system: System) -> float:
    """Return the CPU time that the machine has spent on anything but this benchmark."""
    fields = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
    machine = (sum(fields) - fields[3] - fields[4]) / TICKS
    return machine - sum(os.times()[:4]) - sum(node.cpu_s() for node in system.nodes)


def measure(system: System, rows: list[str], sizes: Sizes, busybox: str) -> Figures:
    """Run the named measurements. A failure is recorded, and the others still run."""
    bench = Bench(system, sizes, busybox)
    result: Figures = {"figures": bench.figures, "rows": {}}
    try:
        result["version"] = system.install()
        for name in rows:
            progress(system.name, name)
            row: Figures = {"error": "not finished"}
            result["rows"][name] = row
            began, before = time.monotonic(), other_work_s(system)
            try:
                if name != "start":
                    bench.recover()  # a busy cluster may also have changed its leader
                row["leader"] = None if name == "start" else system.leader.name
                ROWS[name](bench)
                del row["error"]
            except (Failed, OSError, LookupError) as error:
                row["error"] = str(error) if isinstance(error, Failed) else repr(error)
                progress("  FAILED:", row["error"])
                if name == "start":
                    raise Failed("there is no cluster") from error
            finally:
                row["took_s"] = time.monotonic() - began
                row["other_work_percent_of_a_core"] = (
                    100 * (other_work_s(system) - before) / row["took_s"]
                )
    except (Failed, OSError) as error:
        result["error"] = str(error)
        progress(system.name, "ended early:", result["error"])
        for node in system.nodes:
            with contextlib.suppress(OSError):
                progress(
                    node.name, (node.directory / "agent.log").read_text(errors="replace")[-800:]
                )
    finally:
        system.close()
    return result
