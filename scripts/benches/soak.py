"""What stays in an agent that is used for a while: log followers that break off, exec, API calls and
changes of a job, on one real agent with the process driver. Objects and memory by the minute; at the end
the garbage among what the agent has frozen (cube.agent.runtime.gc_tuning), which grows until it
is collected.
"""

from __future__ import annotations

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
# As sitecustomize.py of the agent: SIGUSR1 makes it count, and SIGUSR2 collect all garbage before.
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
        "--by-the-clock", action="store_true",
        help="measure collections by the clock, as was done once: on a busy host much more is frozen",
    )  # fmt: skip
    wanted = parser.parse_args(args)
    with tempfile.TemporaryDirectory(prefix="cube-soak-") as directory:
        counts = Path(directory, "counts.json")
        site = Path(directory, "site")
        site.mkdir()
        header = f"PATH = {str(counts)!r}\nBY_THE_CLOCK = {wanted.by_the_clock}\n"
        (site / "sitecustomize.py").write_text(header + COUNTER)
        cluster = TestCluster(
            Path(directory), {"CUBE_DRIVERS_DOCKER_ENABLED": "off", "PYTHONPATH": str(site)}
        )
        try:
            node = cluster.start(cluster.add("n1"))
            wait_for("it is ready", node.is_ready)
            cluster.run("-", stdin=JOB.encode())
            return soak(cluster, node, counts, wanted.minutes * 60)
        finally:
            cluster.stop()


def soak(cluster: TestCluster, node: Node, counts: Path, seconds: float) -> dict[str, Any]:
    from_loading = ask(node, counts, signal.SIGUSR2)
    used = {"followers": 0, "execs": 0, "reads": 0, "scalings": 0}
    over = threading.Event()

    def again_and_again(name: str, pause_s: float, act: Callable[[], object]) -> threading.Thread:
        def run() -> None:
            while not over.wait(pause_s):
                with contextlib.suppress(OSError):
                    act()
                    used[name] += 1

        thread = threading.Thread(target=run)
        thread.start()
        return thread

    users = [
        *[again_and_again("followers", 1.0, lambda: follow(node)) for _ in range(4)],
        again_and_again("execs", 5.0, lambda: cluster.cube("exec", "talker.g.0", "--", "true")),
        again_and_again("reads", 0.5, lambda: [node.get(f"/v1/{x}") for x in ("status", "tasks")]),
        again_and_again("scalings", 10.0, lambda: scale(node, 2 + used["scalings"] % 2)),
    ]
    samples = []
    try:
        began = time.monotonic()
        while time.monotonic() - began < seconds:
            time.sleep(min(SAMPLE_S, seconds))
            samples.append(ask(node, counts, signal.SIGUSR1))
    finally:
        over.set()
        for user in users:
            user.join()
    time.sleep(5)  # until the last connections are closed
    last = ask(node, counts, signal.SIGUSR2)
    return {"used": used, "at_first": from_loading, "by_the_minute": samples, "at_last": last}


def follow(node: Node) -> None:
    """For a moment, and gone without a word."""
    url = f"http://{node.address}/v1/tasks/talker.g.0/logs?follow=1"
    with urllib.request.urlopen(url, timeout=10) as answer:
        answer.read(100)


def scale(node: Node, count: int) -> None:
    node.call("POST", "/v1/jobs/talker/scale", {"group": "g", "count": count})


def ask(node: Node, counts: Path, number: signal.Signals) -> dict[str, float]:
    counts.unlink(missing_ok=True)
    os.kill(node.pid, number)
    wait_for("it has counted", counts.exists)
    told: dict[str, float] = json.loads(counts.read_text())
    rss = psutil.Process(node.pid).memory_info().rss
    return told | {"rss_mb": round(rss / 1e6, 1)}


if __name__ == "__main__":
    raise SystemExit("scripts/bench soak")
