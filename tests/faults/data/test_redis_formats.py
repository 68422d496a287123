"""Tests that Cube makes a real Redis save in time, and converts its data between deploys."""

import json

import pytest

from tests.application.base_images import REDIS
from tests.application.products.clients import load_images
from tests.e2e.harness import wait_for
from tests.faults.data.databases import connect
from tests.faults.networked import Networked, networked

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(600)]

WAIT_S = 120
OWN_IMAGE = "shop-queue"  # nothing in a compose file shows that it runs Redis
SNAPSHOTS = "redis-server --requirepass sesame"
LOG = f"{SNAPSHOTS} --appendonly yes"


def deploy(cluster: Networked, command: str | None) -> None:
    queue = {"image": OWN_IMAGE, "command": command, "volumes": ["data:/data"]}
    project = {
        "name": "shop",
        "x-cube": {"max_loss": "1m"},
        "services": {"queue": queue},
        "volumes": {"data": None},
    }
    file = cluster.directory / "compose.yaml"
    file.write_text(json.dumps(project))
    cluster.cube("run", str(file))


def ask(cluster: Networked, command: str) -> str:
    script = f"REDISCLI_AUTH=sesame redis-cli {command} 2>/dev/null || true"
    return cluster.cube("exec", "shop/queue", "--", "sh", "-c", script).strip()


def saves_in_time(cluster: Networked) -> bool:
    has_log = ask(cluster, "config get appendonly").endswith("yes")
    return has_log or ask(cluster, "config get save").endswith(" 20 1")


def test_queue_is_saved_in_time_and_survives_each_change_of_format() -> None:
    with networked(3) as cluster:
        load_images(cluster, [REDIS])
        for agent in cluster.agents:
            with connect(cluster.network.engine(agent.number)) as client:
                client.tag(REDIS, OWN_IMAGE)
        for number, command in enumerate((None, LOG, SNAPSHOTS, LOG, None, LOG), 1):
            deploy(cluster, command)
            wait_for("the server saves in time", lambda: saves_in_time(cluster), WAIT_S)
            assert ask(cluster, "rpush jobs job") == str(number)
