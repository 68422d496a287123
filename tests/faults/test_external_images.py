"""Tests that a database keeps its image on hosts that have engines of their own."""

import contextlib
from pathlib import Path

import pytest

from tests.application.team import Team
from tests.e2e.registry import registry
from tests.faults.networked import networked
from tests.faults.networks import inside

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.needs("rsync")]

COMPOSE = """
name: shop
services:
  db:
    image: IMAGE
    command: [sleep, "3600"]
    init: true
    environment: {TZ: ZONE}
    volumes: [data:/data]
volumes:
  data: {}
"""


def test_database_keeps_its_image_through_moves_and_edits_until_a_deploy_pulls(
    tmp_path: Path,
) -> None:
    with networked(2) as cluster, contextlib.ExitStack() as stack:
        team, store = Team(cluster, tmp_path), None
        for agent in cluster.agents:
            with inside(cluster.network._namespace(agent.number)):
                store = stack.enter_context(registry(store))
        assert store is not None
        image = f"{store.address}/db:17"

        def write(zone: str, image: str = image) -> None:
            text = COMPOSE.replace("IMAGE", image).replace("ZONE", zone)
            (tmp_path / "compose.yaml").write_text(text)

        def version() -> str:
            cluster.wait_for("the database runs", lambda: cluster.tasks("db"))
            return team.cube("exec", "-n", "shop/db", "--", "cat", "/version").strip()

        def home() -> int:
            [task] = cluster.tasks("db")
            return next(one.number for one in cluster.agents if one.name == task["node_name"])

        old = store.push("db", "17", "old")
        write("UTC")
        team.cube("run", "compose.yaml")
        new = store.push("db", "17", "new")
        store.forget("db", old)
        team.cube("volume", "move", "--yes", "shop_data")
        assert version() == "old"

        write("CET")
        assert "sha256" not in team.cube("plan", "compose.yaml", code=1)
        team.cube("run", "compose.yaml")
        assert version() == "old"
        team.cube("rm", "--yes", "shop")
        team.cube("run", "compose.yaml")
        assert version() == "old"

        old, new = (digest.removeprefix("sha256:")[:12] for digest in (old, new))
        plan = team.cube("plan", "--pull", "compose.yaml", code=1)
        assert old in plan and new in plan and "cube run --pull --check-version" in plan
        assert f"image {image}: {old} → {new}" in team.cube("run", "--pull", "compose.yaml")
        assert version() == "new"
        assert "unchanged" in team.cube("run", "compose.yaml")
        assert f"{new} → {old}" in team.cube("rollback", "--yes", "shop")
        assert version() == "old"

        # An image that was made on the host has no digest, and the registry's is another.
        local = f"{store.address}/local:1"
        store.push("local", "1", "the registry's")
        cluster.run(home(), "docker", "commit", cluster.tasks("db")[0]["handle"], local)
        write("CET", local)
        team.cube("run", "compose.yaml")
        team.cube("volume", "move", "--yes", "shop_data")
        assert version() == "old"
