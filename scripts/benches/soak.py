"""Look for memory leaks in a real agent under sustained use.

The agent uses the process driver and handles log followers that disconnect, execs, API calls and
job changes. Object counts and memory are sampled every minute. At the end, the benchmark counts the
garbage among the agent's frozen objects (see cube.agent.runtime.gc_tuning), which accumulates until
it is collected.
"""

import argparse
import contextlib
import json
import os
import signal
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.harness import Node, TestCluster, wait_for

SAMPLE_S = 60.0
JOB = """
name = "talker"
type = "service"
[groups.g]
driver = "process"
count = 2
command = ["sh", "-c", "while sleep 0.2; do date; done"]
"""
# Installed as the agent's sitecustomize.py. SIGUSR1 counts objects. SIGUSR2 runs a full garbage
# collection and then counts them.
COUNTER = """
import gc, json, os, signal, time

def count(number, frame):
    garbage = 0
    if number == signal.SIGUSR2:
        gc.unfreeze()
        garbage = gc.collect()
        gc.freeze()
    told = {"objects": len(gc.get_objects()) + gc.get_freeze_count(), "garbage": garbage}
    with open(PATH + ".new", "w") as file:
        json.dump(told, file)
    os.replace(PATH + ".new", PATH)

signal.signal(signal.SIGUSR1, count)
signal.signal(signal.SIGUSR2, count)
if BY_THE_CLOCK:
    time.thread_time = time.monotonic
"""


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument(
        "--by-the-clock",
        action="store_true",
        help="time garbage collections by wall clock, which freezes far more objects on a busy host",
    )
    options = parser.parse_args(args)
    with tempfile.TemporaryDirectory(prefix="cube-soak-") as directory:
        counts = Path(directory, "counts.json")
        site = Path(directory, "site")
        site.mkdir()
        header = f"PATH = {str(counts)!r}\nBY_THE_CLOCK = {options.by_the_clock}\n"
        (site / "sitecustomize.py").write_text(header + COUNTER)
        cluster = TestCluster(
            Path(directory), {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "PYTHONPATH": str(site)}
        )
        try:
            node = cluster.start(cluster.add("n1"))
            wait_for("it is ready", node.is_ready)
            cluster.run("-", stdin=JOB.encode())
            return soak(cluster, node, counts, options.minutes * 60)
        finally:
            cluster.stop()


def soak(cluster: TestCluster, node: Node, counts: Path, seconds: float) -> dict[str, Any]:
    from_loading = take_sample(node, counts, signal.SIGUSR2)
    used = {"followers": 0, "execs": 0, "reads": 0, "scalings": 0}
    stop = threading.Event()

    def repeat_in_thread(name: str, pause_s: float, act: Callable[[], object]) -> threading.Thread:
        def run() -> None:
            while not stop.wait(pause_s):
                with contextlib.suppress(OSError):
                    act()
                    used[name] += 1

        thread = threading.Thread(target=run)
        thread.start()
        return thread

    users = [
        *[repeat_in_thread("followers", 1.0, lambda: follow(node)) for _ in range(4)],
        repeat_in_thread("execs", 5.0, lambda: cluster.cube("exec", "talker.g.0", "--", "true")),
        repeat_in_thread("reads", 0.5, lambda: [node.get(f"/v1/{x}") for x in ("status", "tasks")]),
        repeat_in_thread("scalings", 10.0, lambda: scale(node, 2 + used["scalings"] % 2)),
    ]
    samples = []
    try:
        started = time.monotonic()
        while time.monotonic() - started < seconds:
            time.sleep(min(SAMPLE_S, seconds))
            samples.append(take_sample(node, counts, signal.SIGUSR1))
    finally:
        stop.set()
        for user in users:
            user.join()
    time.sleep(5)  # wait for the last connections to close
    last = take_sample(node, counts, signal.SIGUSR2)
    return {"used": used, "at_first": from_loading, "by_the_minute": samples, "at_last": last}


def follow(node: Node) -> None:
    """Follow a task's log briefly, then disconnect abruptly."""
    url = f"http://{node.address}/v1/tasks/talker.g.0/logs?follow=1"
    with urllib.request.urlopen(url, timeout=10) as answer:
        answer.read(100)


def scale(node: Node, count: int) -> None:
    node.call("POST", "/v1/jobs/talker/scale", {"group": "g", "count": count})


def take_sample(node: Node, counts: Path, number: signal.Signals) -> dict[str, float]:
    counts.unlink(missing_ok=True)
    os.kill(node.pid, number)
    wait_for("it has counted", counts.exists)
    sample: dict[str, float] = json.loads(counts.read_text())
    rss = psutil.Process(node.pid).memory_info().rss
    return sample | {"rss_mb": round(rss / 1e6, 1)}


if __name__ == "__main__":
    raise SystemExit("run it as: scripts/bench soak")
