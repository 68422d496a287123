"""Measure how much time Cube adds to starting a container.

The same container is started alternately by a plain Docker client and by a cluster on the same
engine. Each node runs up to 8 starts at once. For a fair comparison, the plain client runs as many
concurrent starts as all nodes combined.

`started` is the time until the last container starts, according to the engine's own timestamp.
`reported` is the time until the API reports the tasks as running. The benchmark uses the engine at
DOCKER_HOST if that is set. Otherwise it starts a temporary engine with scripts/test-engine, which
needs root.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import docker
from benches.cluster import spread

from cube.drivers.docker.engine import transport
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.labels import NodeLabels, time_ns
from cube.drivers.docker.request import container_config
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch
from tests.e2e.harness import TestCluster, wait_for

ROOT = Path(__file__).resolve().parents[2]
IMAGE = "busybox:latest"
COMMAND = ["sleep", "100000"]
# the engine's start rate does not improve beyond 4 concurrent starts
IN_FLIGHT = DockerSettings().pool_size
LABEL = "cube-bench"
MEMORY_BYTES = 8 << 20


class Bare:
    """A plain Docker client that starts containers without Cube, as a baseline."""

    def __init__(self, host: str, in_flight: int) -> None:
        self._in_flight = in_flight
        self.client: Any = transport.connect(host.removeprefix("unix://"), 60)
        self._created_count = 0

    def run(self, count: int) -> float:
        """Start `count` containers, and return the seconds until the last one has started."""
        submitted_at = time.time()
        with ThreadPoolExecutor(self._in_flight) as pool:
            ids = list(pool.map(lambda _: self._start_container(), range(count)))
        took = self.last_start(ids) - submitted_at
        with ThreadPoolExecutor(self._in_flight) as pool:
            list(pool.map(self._remove, ids))
        return took

    def _start_container(self) -> str:
        self._created_count += 1
        launch = Launch(
            cluster_id=ClusterId(LABEL),
            node_id=NodeId("bare"),
            task_id=TaskId(f"{time.time_ns():x}{self._created_count:x}"),
            task_name="bare.g.0",
            job="bare",
            group="g",
            attempt=1,
            image=IMAGE,
            command=tuple(COMMAND),
            cpu_milli=10,
            memory_bytes=MEMORY_BYTES,
            memory_limit_bytes=MEMORY_BYTES,
            pids_limit=1024,
        )
        marks = NodeLabels(launch.cluster_id, launch.node_id)
        config = container_config(launch, marks, DockerSettings(), "json-file")
        container = self.client.create_container_from_config(config)
        self.client.start(container["Id"])
        return str(container["Id"])

    def _remove(self, container_id: str) -> None:
        self.client.remove_container(container_id, force=True)

    def last_start(self, ids: list[str]) -> float:
        return max(
            time_ns(self.client.inspect_container(one)["State"]["StartedAt"]) / 1e9 for one in ids
        )


def cube_run(cluster: TestCluster, bare: Bare, name: str, count: int) -> tuple[float, float]:
    """Run a job, and measure how long its last task takes to start.

    Return the seconds until the task has started, and the seconds until the API reports it as
    running.
    """
    group = {
        "count": count,
        "image": IMAGE,
        "command": COMMAND,
        "resources": {"cpu": 0.01, "memory": MEMORY_BYTES},
    }
    job = {"name": name, "type": "service", "groups": {"g": group}}
    node = cluster.leader()
    submitted_at = time.time()
    node.call("POST", "/v1/jobs", job)
    index = 0
    while True:
        path = f"/v1/tasks?job={name}&limit=1000"
        items = node.get(f"{path}&index={index}&wait=10s" if index else path)
        index = items["index"]
        tasks = [task for task in items["items"] if task["state"] == "running"]
        if len(tasks) == count:
            break
    reported = time.time() - submitted_at
    started = bare.last_start([task["handle"] for task in tasks]) - submitted_at
    node.call("DELETE", f"/v1/jobs/{name}")
    labels = {"label": [f"cube.job={name}"]}
    wait_for(
        "its containers are gone", lambda: not bare.client.containers(all=True, filters=labels)
    )
    return started, reported


def measure(host: str, args: argparse.Namespace) -> dict[str, Any]:
    bare = Bare(host, args.in_flight)
    with tempfile.TemporaryDirectory(prefix="cube-bench-") as directory:
        cluster = TestCluster(Path(directory), {"CUBE_DRIVERS_DOCKER_HOST": host})
        try:
            cluster.form(args.nodes)
            wait_for("all are ready", lambda: cluster.all_ready(args.nodes))
            wait_for(
                "every node's engine answers",
                lambda: all(
                    one["drivers"]["docker"]["healthy"]
                    for one in cluster.leader().get("/v1/nodes")["items"]
                ),
            )
            cube_run(cluster, bare, "warm", 3)
            bare.run(1)
            single_starts: dict[str, list[float]] = {"bare": [], "cube": [], "told": []}
            for number in range(args.singles):
                single_starts["bare"].append(bare.run(1) * 1000)
                started, reported = cube_run(cluster, bare, f"one-{number}", 1)
                single_starts["cube"].append(started * 1000)
                single_starts["told"].append(reported * 1000)
            many: dict[str, list[float]] = {"bare": [], "cube": [], "told": []}
            for number in range(args.rounds):
                many["bare"].append(args.tasks / bare.run(args.tasks))
                started, reported = cube_run(cluster, bare, f"many-{number}", args.tasks)
                many["cube"].append(args.tasks / started)
                many["told"].append(args.tasks / reported)
        finally:
            cluster.stop()
            bare.client.close()
    one = {name: spread(values) for name, values in single_starts.items()}
    result: dict[str, Any] = {
        "one_task_ms": one,
        # Compare each start with the preceding baseline start, which ran under the same machine
        # load.
        "one_task_overhead_ms": {
            name: spread(
                [
                    cube_ms - bare
                    for cube_ms, bare in zip(
                        single_starts[name], single_starts["bare"], strict=True
                    )
                ]
            )
            for name in ("cube", "told")
        },
    }
    if args.rounds:
        per_s = {name: spread(values) for name, values in many.items()}
        result |= {
            "tasks": args.tasks,
            "bare_in_flight": args.in_flight,
            "starts_per_s": per_s,
            "share_of_bare": {
                name: round(per_s[name]["median"] / per_s["bare"]["median"], 3)
                for name in ("cube", "told")
            },
        }
    return result


def main(arguments: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench docker_start", description=__doc__)
    parser.add_argument(
        "--singles", type=int, default=5, help="single-task starts, with and without Cube"
    )
    parser.add_argument(
        "--tasks", type=int, default=20, help="tasks in the large job (the target assumes 100)"
    )
    parser.add_argument(
        "--rounds", type=int, default=1, help="runs of the large job, with and without Cube"
    )
    parser.add_argument(
        "--nodes", type=int, default=3, help="nodes in the cluster, which share one engine"
    )
    parser.add_argument(
        "--in-flight", type=int, help="concurrent starts without Cube (default: 8 per node)"
    )
    args = parser.parse_args(arguments)
    args.in_flight = args.in_flight or IN_FLIGHT * args.nodes
    host = os.environ.get("DOCKER_HOST")
    home = None if host else tempfile.mkdtemp(prefix="cubeb", dir="/tmp")
    engine = [sys.executable, str(ROOT / "scripts" / "test-engine")]
    try:
        if home is not None:
            subprocess.run([*engine, "start", home], check=True, capture_output=True)
            host = f"unix://{home}/docker.sock"
        assert host is not None
        image = [sys.executable, str(ROOT / "scripts" / "tools" / "busybox-image"), "--host", host]
        subprocess.run(image, check=True, capture_output=True)
        with docker.APIClient(base_url=host) as client:
            version = client.version(api_version=False)["Version"]
        return {"engine": version, "nodes": args.nodes, **measure(host, args)}
    finally:
        if home is not None:
            subprocess.run([*engine, "stop", home], check=False, capture_output=True)
