"""Tests that a protected project leaves a host that cannot write, on real engines and disks."""

from __future__ import annotations

import json
import time

import pytest

from tests.e2e.harness import Json, wait_for
from tests.faults.data.test_project_rounds import directories, service, volumes, wait_for_round
from tests.faults.nemeses import fill
from tests.faults.networked import empty_hosts

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(600)]

WAIT_S = 200
DISK_MB = 400
# Overwriting a file needs no room, so this goes on until the task is stopped. The next one only waits.
COUNTER = "[ -e /own/count ] && exec sleep 1d; while sleep 0.1; do date +%s 1<>/own/count; done"


def test_project_switches_over_from_a_full_disk_with_its_last_write() -> None:
    with empty_hosts(3) as cluster:
        disk = cluster.network.add_volumes_disk(1, DISK_MB)
        cluster.form(3)
        first = cluster.agents[0]
        file = cluster.directory / "compose.yaml"
        project = {"name": "game", "services": {"web": service(COUNTER, "ping:/own")}}
        file.write_text(
            json.dumps(project | {"volumes": {"ping": None}, "x-cube": {"max_loss": "1m"}})
        )
        for node in "n2", "n3":
            cluster.cube("node", "cordon", node)
        cluster.cube("run", "--yes", str(file))
        for node in "n2", "n3":
            cluster.cube("node", "uncordon", node)
        standby = wait_for_round(first, 0)["copy_node"]
        old = directories(cluster, first)["game_ping"] / "count"

        fill(disk.path / "ballast")
        filled_at = time.time()

        def moved() -> Json:
            volume = volumes(first).get("game_ping", {})
            return volume if volume.get("node_name") == standby else {}

        name = wait_for("the project has moved", moved, WAIT_S)["engine_name"]
        [target] = (agent for agent in cluster.agents if agent.name == standby)
        assert (directories(cluster, target)[name] / "count").read_text() == old.read_text()
        assert int(old.read_text()) > filled_at
