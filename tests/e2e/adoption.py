"""Helpers that repeatedly kill and restart agents and check that their tasks are unaffected.

Decoys are processes and containers that only resemble an agent's tasks. The agents must leave them
alone.
"""

import asyncio
import secrets
import statistics
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import docker
import docker.errors

from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.host import is_dead, read_text, start_time, stat_of
from cube.host.system_clock import SystemClock
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch, RunState
from tests.contract.process_rig import pids_of
from tests.e2e.harness import Json, Node, TestCluster, wait_for

# Maps each driver to the name of the job that uses it.
JOBS = {"process": "sleepers", "docker": "boxes"}
DIRECTORY = "tasks"  # the process driver's directory within an agent's data directory
# The timeout is generous to allow for a busy machine. Speed is judged by the measured time, not by
# this timeout.
ADOPTION_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.005


def job(driver: str, count: int) -> Json:
    group: Json = {
        "count": count,
        "driver": driver,
        "command": ["sleep", "1000000"],
        "stop_signal": "SIGKILL",
        "resources": {"cpu": 0.01, "memory": "8MiB"},
    }
    if driver == "docker":
        group["image"] = "busybox"
    return {"name": JOBS[driver], "type": "service", "groups": {"g": group}}


@dataclass(frozen=True)
class RestartTimings:
    """The timings of one agent restart, in milliseconds since the kill.

    `adopted_ms` is when the log reports that each driver has recovered its tasks. `ready_ms` is
    when the agent responds. `import_ms` is when the first log line appears, so it measures how long
    Python takes to load the agent.
    """

    node: str
    adopted_ms: dict[str, int]
    ready_ms: int
    import_ms: int


@dataclass
class Adoption:
    """A running cluster whose tasks must survive agent restarts.

    It also runs decoys, which are lookalike workloads that the agents must not touch. `engine` is
    the Docker engine that all agents share, or None to run no containers.
    """

    cluster: TestCluster
    counts: dict[str, int]  # Maps each driver to its number of tasks.
    engine: docker.APIClient | None = None
    wanted: set[tuple[object, ...]] = field(default_factory=set)
    _decoys: list[ProcessDriver] = field(default_factory=list)
    # start time of each decoy process, by pid
    _processes: dict[int, int] = field(default_factory=dict)
    _containers: list[str] = field(default_factory=list)  # ids of decoy containers
    _alone: subprocess.Popen[bytes] | None = None

    def begin(self) -> None:
        """Start all tasks and decoys."""
        for driver, count in self.counts.items():
            self.cluster.running()[0].call("POST", "/v1/jobs", job(driver, count))
        for driver, count in self.counts.items():
            self.cluster.serving(JOBS[driver], count)
        asyncio.run(self._plant_processes())
        self._plant_containers()
        self.wanted = self.seen()

    def seen(self) -> set[tuple[object, ...]]:
        """Return the properties of each task that must not change, such as its handle and start time."""
        found: set[tuple[object, ...]] = set()
        for driver in self.counts:
            for task in self.cluster.tasks(JOBS[driver]):
                started = self._start_time_of(driver, task["handle"])
                history = len(task["history"])
                found.add(
                    (task["id"], task["handle"], task["attempt"], task["state"], history, started)
                )
        return found

    def _start_time_of(self, driver: str, handle: str) -> object:
        if driver == "process":
            stat = stat_of(int(handle))
            return None if stat is None or is_dead(stat[0]) else stat[3]
        assert self.engine is not None
        state = self.engine.inspect_container(handle)["State"]
        return state["StartedAt"] if state["Running"] else None

    # Methods that kill agents

    def kill(self, node: Node, *, with_strays: bool = False) -> RestartTimings:
        """Kill and restart the agent, check the outcome, and return the timings.

        Tasks and decoys must be unchanged. With `with_strays`, unknown tasks with the agent's
        labels are started while the agent is down. The agent must remove them when it restarts.
        """
        where = self._identity(node)
        log_bytes = node.log.stat().st_size
        started = time.monotonic()
        node.kill()
        strays = self._plant_strays(node, *where) if with_strays else []
        self.cluster.start(node)
        adopted, import_ms = self._adopted_ms(node, log_bytes, started)
        wait_for(f"{node.name} answers", node.is_ready)
        ready_ms = _since_ms(started)
        for stray in strays:
            wait_for("what is not wanted is gone", lambda s=stray: self._is_gone(s))  # type: ignore[misc]
        seen = self.seen()
        assert seen == self.wanted, f"not as before: {sorted(map(str, seen ^ self.wanted))}"
        self.check_decoys()
        return RestartTimings(node.name, adopted, ready_ms, import_ms)

    def _identity(self, node: Node) -> tuple[ClusterId, NodeId]:
        output = node.get("/v1/status")
        return ClusterId(output["cluster_id"]), NodeId(output["node"]["id"])

    def _adopted_ms(self, node: Node, log_bytes: int, started: float) -> tuple[dict[str, int], int]:
        adopted: dict[str, int] = {}
        import_ms = 0
        while len(adopted) < len(self.counts):
            assert time.monotonic() < started + ADOPTION_TIMEOUT_S, (
                f"not adopted:\n{self.cluster.logs()}"
            )
            time.sleep(POLL_INTERVAL_S)
            with node.log.open(errors="replace") as log:
                log.seek(log_bytes)
                output = log.read()
            import_ms = import_ms or (_since_ms(started) if output else 0)
            for driver in self.counts:
                if driver not in adopted and f"recovered driver={driver} " in output:
                    adopted[driver] = _since_ms(started)
        return adopted, import_ms

    # Stray tasks, which have an agent's labels but are unknown to the cluster

    def _plant_strays(self, node: Node, cluster_id: ClusterId, node_id: NodeId) -> list[TaskId]:
        """Start tasks that look like the agent's own but are unknown to the cluster state."""
        strays = []
        if "process" in self.counts:
            launch = _launch(cluster_id, node_id)
            asyncio.run(_start_one(node.directory / DIRECTORY, launch))
            strays.append(launch.task_id)
        if self.engine is not None:
            task_id = TaskId(secrets.token_hex(8))
            labels = _labels(cluster_id, node_id, task_id)
            self._run_container(f"cube-{task_id}-1", labels)
            strays.append(task_id)
        return strays

    def _is_gone(self, task_id: TaskId) -> bool:
        if pids_of(task_id):
            return False
        try:
            return self.engine is None or not self.engine.inspect_container(f"cube-{task_id}-1")
        except docker.errors.NotFound:
            return True

    # Decoys, which resemble tasks but must be left alone

    async def _plant_processes(self) -> None:
        """Start decoy processes: two tasks of other nodes on this host, and one unmanaged process."""
        if "process" not in self.counts:
            return
        cluster_id, _ = self._identity(self.cluster.running()[0])
        identities = [
            (ClusterId("another-cluster"), _unique_node_id()),
            (cluster_id, _unique_node_id()),
        ]
        for number, (cluster, node) in enumerate(identities):
            directory = self.cluster.directory / f"decoy-{number}"
            launch = _launch(cluster, node)
            self._decoys.append(_driver(directory, launch))
            pid = int(await _start_one(directory, launch))
            self._processes[pid] = start_time(pid)
        self._unmanaged = subprocess.Popen(
            ["/bin/sleep", "1000000"],
            env={"CUBE_TASK_ID": secrets.token_hex(8)},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._processes[self._unmanaged.pid] = start_time(self._unmanaged.pid)

    def _plant_containers(self) -> None:
        if self.engine is None:
            return
        cluster_id, node_id = self._identity(self.cluster.running()[0])
        task_id = TaskId(secrets.token_hex(8))
        all_labels = _labels(cluster_id, node_id, task_id)
        without_task = {key: value for key, value in all_labels.items() if key != "cube.task"}
        for name, labels in (
            (f"cube-{secrets.token_hex(8)}-1", {}),
            (f"cube-{secrets.token_hex(8)}-1", without_task),
            (f"cube-{task_id}-1", _labels(ClusterId("another"), node_id, task_id)),
            (f"cube-{secrets.token_hex(8)}-1", _labels(cluster_id, NodeId("other"), task_id)),
            # This container simulates a user's copy of a task's container, with all of its labels.
            (f"mine-{secrets.token_hex(8)}", all_labels),
        ):
            self._containers.append(self._run_container(name, labels))

    def _run_container(self, name: str, labels: dict[str, str]) -> str:
        assert self.engine is not None
        container: dict[str, Any] = self.engine.create_container(
            "busybox:latest", ["sleep", "1000000"], name=name, labels=labels
        )
        self.engine.start(container["Id"])
        return str(container["Id"])

    def check_decoys(self) -> None:
        """Assert that all decoy processes and containers are still running."""
        for pid, started in self._processes.items():
            stat = stat_of(pid)
            assert stat is not None, f"decoy {pid} is gone"
            assert stat[3] == started, f"decoy {pid} is another process"
            assert not is_dead(stat[0]), f"decoy {pid} was killed"
        for container in self._containers:
            assert self.engine is not None
            assert self.engine.inspect_container(container)["State"]["Running"], container

    def clean_up(self) -> None:
        """Remove all decoy processes and containers."""
        if self.engine is not None:
            for container in self._containers:
                self.engine.remove_container(container, force=True)
        asyncio.run(self._stop_decoys())

    async def _stop_decoys(self) -> None:
        for driver in self._decoys:
            await driver.open(lambda _: None)
            for seen in await driver.recover():
                if seen.state is RunState.RUNNING:
                    await driver.stop(seen.task_id, seen.attempt, "SIGKILL", 0)
                await driver.remove(seen.task_id, keep_logs=False)
            await driver.close()
        if self._unmanaged is not None:
            self._unmanaged.kill()
            self._unmanaged.wait()

    # Supervisor memory use

    def supervisor_kib(self) -> dict[str, float]:
        """Return the median memory use of the process driver's supervisors in KiB, by metric."""
        found: dict[str, list[int]] = {"Rss": [], "Pss": [], "Private_Dirty": []}
        for task in self.cluster.tasks(JOBS["process"]):
            stat = stat_of(int(task["handle"]))
            assert stat is not None
            for line in read_text(f"/proc/{stat[1]}/smaps_rollup").splitlines():
                name, _, rest = line.partition(":")
                if name in found:
                    found[name].append(int(rest.split()[0]))
        return {name.lower(): statistics.median(values) for name, values in found.items()}


def _unique_node_id() -> NodeId:
    """Return a node id that is unique on this host.

    Sharing an id is unsafe, because a node kills any unknown process that it finds in its cgroups.
    """
    return NodeId(f"another-node-{secrets.token_hex(8)}")


def _driver(directory: Path, launch: Launch) -> ProcessDriver:
    return ProcessDriver(launch.cluster_id, launch.node_id, directory, SystemClock())


async def _start_one(directory: Path, launch: Launch) -> str:
    """Start the task and return its handle, after closing its driver to simulate an agent crash."""
    driver = _driver(directory, launch)
    await driver.open(lambda _: None)
    await driver.prepare(launch)
    seen = await driver.start(launch)
    await driver.close()
    return seen.handle


def _launch(cluster_id: ClusterId, node_id: NodeId) -> Launch:
    task_id = TaskId(secrets.token_hex(8))
    return Launch(
        cluster_id=cluster_id,
        node_id=node_id,
        task_id=task_id,
        task_name="decoy.g.0",
        job="decoy",
        group="g",
        attempt=1,
        command=("sleep", "1000000"),
        env={"CUBE_TASK_ID": task_id},
    )


def _labels(cluster_id: str, node_id: str, task_id: str) -> dict[str, str]:
    return {
        "cube.cluster": cluster_id,
        "cube.node": node_id,
        "cube.task": task_id,
        "cube.attempt": "1",
    }


def _since_ms(started: float) -> int:
    return round((time.monotonic() - started) * 1000)
