"""Helpers for faults/data/test_project_rounds.py, which other tests use too."""

from pathlib import Path

from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.data.failovers import seconds
from tests.faults.networked import Networked
from tests.support.protection import REQUEST_TIMEOUT_S

WAIT_S = 240


def service(script: str, *volumes: str, image: str = "busybox") -> Json:
    return {
        "image": image,
        "command": ["sh", "-c", script],
        "volumes": volumes,
        "restart": "always",
    }


def volumes(agent: Agent) -> dict[str, Json]:
    found = agent.try_get("/v1/volumes", REQUEST_TIMEOUT_S) or {"items": []}
    return {volume["name"]: volume for volume in found["items"]}


def wait_for_round(agent: Agent, since: float) -> Json:
    """Wait until the standby has a copy from after that time, and return the standby."""

    def refreshed() -> Json:
        standby = volumes(agent).get("game_ping", {}).get("standby") or {}
        return (
            standby if standby.get("good_until") and seconds(standby["good_until"]) > since else {}
        )

    return wait_for("a round ends", refreshed, WAIT_S)


def directories(cluster: Networked, agent: Agent) -> dict[str, Path]:
    with connect(cluster.network.engine(agent.number)) as client:
        return {item["Name"]: Path(item["Mountpoint"]) for item in client.volumes()["Volumes"]}
