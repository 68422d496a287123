"""Tests of the rounds of a project with several services, on real engines."""

import json
import time

import pytest

from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.networked import Networked, networked
from tests.support.volumes.project_rounds import (
    WAIT_S,
    directories,
    service,
    volumes,
    wait_for_round,
)

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

HOSTS = (1, 2, 3)
# The engine's first check would be due long after this test.
HEALTHCHECK = {"Test": ["CMD-SHELL", "test -e /own/log"], "Interval": 3600 * 10**9}
# Two services take turns, so at any instant their logs differ by at most one byte.
PLAY = (
    "touch /own/log; while sleep 0.05; do"
    " [ `wc -c </own/log` {} `wc -c </other/log` ] && echo >>/own/log; done"
)
CACHE = "head -c 9000000 /dev/urandom >/own/`cat /settings`; exec sleep 1d"


def deploy(cluster: Networked, services: Json, *volumes: str) -> None:
    file = cluster.directory / "compose.yaml"
    project = {"name": "game", "services": services, "volumes": dict.fromkeys(volumes)}
    # With such a max_loss, only a new volume brings about another round.
    file.write_text(json.dumps(project | {"x-cube": {"max_loss": "1d"}}))
    cluster.cube("run", "--detach", "--yes", str(file))


def tasks(agent: Agent, group: str) -> list[Json]:
    found = agent.try_get("/v1/tasks") or {"items": []}
    return [task for task in found["items"] if task["group"] == group]


def test_project_stays_protected_while_services_crash_cannot_start_or_add_volumes() -> None:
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
        agents = {agent.name: agent for agent in cluster.agents}
        first = cluster.agents[0]
        deploy(cluster, services, *services)
        wait_for(
            "the image's check has passed",
            lambda: any(task["health"] == "healthy" for task in tasks(first, "ping")),
            WAIT_S,
        )
        target = agents[wait_for_round(first, 0)["copy_node"]]
        home = agents[volumes(first)["game_ping"]["node_name"]]
        log = directories(cluster, home)["game_pong"] / "log"
        wait_for("both play", lambda: log.exists() and log.stat().st_size, WAIT_S)
        before = directories(cluster, target)

        since = time.time()
        services["late"] = service("true", "late:/own", image="absent:1") | {"pull_policy": "never"}
        names = list(services)
        deploy(cluster, services, *names)
        wait_for_round(first, since)
        after = directories(cluster, target)
        assert before.keys() < after.keys()  # the standby was not begun again
        (copy,) = (name for name in after if name.startswith("game_late") and name.endswith("-a"))
        wait_for(
            "it is applied",
            lambda: (
                not any(
                    file
                    for name in after
                    if name.endswith("-log")
                    for file in after[name].glob("[0-9]*")
                )
            ),
            WAIT_S,
        )
        logs = (after[copy.replace("late", name, 1)] / "log" for name in ("ping", "pong"))
        ping, pong = (log.stat().st_size for log in logs)
        assert 0 < pong <= ping <= pong + 1

        # At this speed, no round can add the anonymous volume.
        cluster.cube("cluster", "settings", "volume_bandwidth=1KiB")
        (cluster.directory / "settings").write_text("ready")
        services["cache"] = service(CACHE, "./settings:/settings", "/own")
        deploy(cluster, services, *names)
        wait_for("the set has grown", lambda: "game_cache-own" in volumes(target), WAIT_S)
        cluster.network.set_plugged(home.number, False)
        home.kill()
        cluster.network.crash(home.number)

        def has_started_anew() -> bool:
            name = volumes(target).get("game_cache-own", {}).get("engine_name", "")
            directory = directories(cluster, target).get(name)
            return directory is not None and (directory / "ready").exists()

        wait_for("the new service runs on the standby's node", has_started_anew, WAIT_S)
