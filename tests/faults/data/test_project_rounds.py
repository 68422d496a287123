"""Tests of the rounds of a project with several services, on real engines."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.harness import Json, wait_for
from tests.faults.data.databases import connect
from tests.faults.networked import Networked, networked

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

HOSTS = (1, 2, 3)
WAIT_S = 240
# The engine's first check would be due long after this test.
HEALTHCHECK = {"Test": ["CMD-SHELL", "test -e /own/log"], "Interval": 3600 * 10**9}
# Two services take turns, so at any instant their logs differ by at most one byte.
PLAY = (
    "touch /own/log; while sleep 0.05; do"
    " [ `wc -c </own/log` {} `wc -c </other/log` ] && echo >>/own/log; done"
)


def service(script: str, *volumes: str, image: str = "busybox") -> Json:
    return {
        "image": image,
        "command": ["sh", "-c", script],
        "volumes": volumes,
        "restart": "always",
    }


def deploy(cluster: Networked, services: Json, *volumes: str) -> None:
    file = cluster.directory / "compose.yaml"
    project = {"name": "game", "services": services, "volumes": dict.fromkeys(volumes)}
    file.write_text(json.dumps(project | {"x-cube": {"max_loss": "1m"}}))
    cluster.cube("run", "--detach", "--yes", str(file))


def wait_for_copy(cluster: Networked, name: str) -> dict[str, Path]:
    """Wait until the standby has the volume, and return the directories of its node's volumes."""

    def node() -> str:
        volumes = cluster.agents[0].get("/v1/volumes")["items"]
        standbys = (volume["standby"] for volume in volumes if volume["name"] == name)
        return next((str(standby["copy_node"]) for standby in standbys if standby), "")

    host = int(wait_for(f"{name} has a copy", node, WAIT_S).removeprefix("n"))
    with connect(cluster.network.engine(host)) as client:
        return {
            volume["Name"]: Path(volume["Mountpoint"]) for volume in client.volumes()["Volumes"]
        }


def test_rounds_copy_one_instant_while_other_services_crash_or_cannot_start() -> None:
    services = {
        "ping": service(PLAY.format("-le"), "ping:/own", "pong:/other:ro", image="checked:1"),
        "pong": service(PLAY.format("-lt"), "pong:/own", "ping:/other:ro"),
        "crash": service("echo >>/own/log; exit 1", "crash:/own"),
    }
    with networked(len(HOSTS)) as cluster:
        for host in HOSTS:
            with connect(cluster.network.engine(host)) as client:
                container = client.create_container("busybox", ["true"])["Id"]
                client.commit(container, "checked", "1", conf={"Healthcheck": HEALTHCHECK})
        deploy(cluster, services, *services)

        def is_healthy() -> bool:
            tasks = cluster.agents[0].get("/v1/tasks")["items"]
            return any(task["health"] == "healthy" for task in tasks if task["group"] == "ping")

        wait_for("the image's check has passed", is_healthy, WAIT_S)
        before = wait_for_copy(cluster, "game_ping")

        services["late"] = service("true", "late:/own", image="absent:1") | {"pull_policy": "never"}
        deploy(cluster, services, *services)
        after = wait_for_copy(cluster, "game_late")
        suffixes = [
            name.removeprefix("game_late") for name in after if name.startswith("game_late")
        ]
        assert f"game_ping{suffixes[0][:-1]}a" in before  # the standby was not begun again

        # The next round may already be writing to the other copy.
        logs = [
            [after[f"game_{name}{end}"] / "log" for name in ("ping", "pong")] for end in suffixes
        ]
        sizes = [
            [log.stat().st_size for log in pair] for pair in logs if all(map(Path.exists, pair))
        ]
        assert any(ping - pong in (0, 1) for ping, pong in sizes), sizes
