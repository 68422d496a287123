"""Measure the write outage while three nodes are upgraded, one by one, to this version.

The nodes begin with the newest supported release, or with this version if there is none. A client
writes a config every 50 ms to whichever node responds first. `pause_ms` is the longest time without
an acknowledged write during each restart.
"""

import argparse
import statistics
import tempfile
from pathlib import Path
from typing import Any

from tests.e2e.harness import EXAMPLES, ROOT, TestCluster, task_identity, wait_for
from tests.e2e.upgrades import released
from tests.e2e.writer import Writer
from tests.releases.supported import RELEASES, name_of


def _round(old: Path, directory: Path) -> dict[str, list[int]]:
    cluster = TestCluster(directory, {"CUBE_DRIVERS_DOCKER_ENABLED": "off"}, is_secure=True)
    cluster.program = old
    try:
        cluster.form(3)
        cluster.run(str(EXAMPLES / "hello.toml"))
        before = {task_identity(task) for task in cluster.serving("hello", 3)}
        cluster.program = ROOT
        found: dict[str, list[int]] = {"leader": [], "other": []}
        with Writer(cluster) as writer:
            for node in cluster.nodes:
                kind = "leader" if cluster.leader() is node else "other"
                writer.pause_ms = 0
                node.terminate()
                cluster.start(node)
                wait_for(f"{node.name} is back", lambda: cluster.all_ready(3))
                found[kind].append(writer.pause_ms)
        assert {task_identity(task) for task in cluster.serving("hello", 3)} == before
        writer.check()
        return found
    finally:
        cluster.stop()


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench upgrade", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    releases = {name_of(release): release for release in (None, *RELEASES)}
    parser.add_argument("--release", choices=releases, default=list(releases)[-1])
    options = parser.parse_args(args)
    rounds, release = options.rounds, releases[options.release]
    pauses: dict[str, list[int]] = {"leader": [], "other": []}
    with tempfile.TemporaryDirectory(prefix="cube-upgrade-") as name:
        old = released(release, Path(name) / "old")
        for number in range(rounds):
            directory = Path(name) / str(number)
            directory.mkdir()
            for kind, found in _round(old, directory).items():
                pauses[kind] += found
    return {
        "from": options.release,
        "restarts": sum(map(len, pauses.values())),
        "pause_ms": {
            kind: {"median": statistics.median(found), "all": sorted(found)}
            for kind, found in pauses.items()
            if found
        },
    }
