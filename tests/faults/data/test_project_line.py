"""Tests of `max_loss` for a whole project, with real servers."""

import re
import time
from pathlib import Path

import pytest

from cube.model.storage.standbys import standby_copy_id
from tests.application.base_images import POSTGRES
from tests.e2e.harness import Json
from tests.faults.data.postgres import new_bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

LINE = "x-cube: {max_loss: 10m}"
# Only the image says where db keeps its data, and only the server of `old` knows that it is unsuitable.
COMPOSE = f"""
name: bank
x-service: &service
  image: {POSTGRES}
  environment: {{POSTGRES_USER: bank, POSTGRES_PASSWORD: secret}}
  x-cube: {{update: {{min_healthy: 1s}}}}
x-idle: &idle {{<<: *service, entrypoint: [sleep, 1d], init: true}}
services:
  db: {{<<: *service, ports: ["5432:5432"]}}
  old:
    <<: *service
    command: postgres -c max_wal_senders=1
    volumes: ["old:/var/lib/postgresql/data"]
  web: {{<<: *idle, volumes: ["./uploads:/files"]}}
  queue: {{<<: *idle, volumes: [/files]}}
volumes: {{old: null}}
"""
SEVERAL_VOLUMES = f"""
name: bank
x-cube: {{max_loss: 2m}}
services:
  db:
    image: {POSTGRES}
    command: postgres -c config_file=/etc/pg.conf
    environment: {{POSTGRES_USER: bank, POSTGRES_PASSWORD: secret}}
    ports: ["5432:5432"]
    volumes: ["db:/var/lib/postgresql/data", "./pg.conf:/etc/pg.conf", "files:/import"]
  web:
    image: busybox
    command: [sh, -c, "echo started >>/files/starts; while sleep 0.2; do date >/files/now; done"]
    init: true
    volumes: ["files:/files"]
volumes: {{db: null, files: null}}
"""
LEASE_S = 35  # with its stop timeout, and a margin
JOINED = "bank.uploads", "bank_queue-files", "bank_old"


@pytest.mark.variation
def test_running_project_gains_and_loses_the_line_without_losing_data(tmp_path: Path) -> None:
    with new_bank(tmp_path) as bank:
        team = bank.team
        bank.volume_name = "bank_db-var-lib-postgresql-data"

        def deploy(line: str, *options: str, code: int = 0) -> str:
            (team.checkout / "compose.yaml").write_text(COMPOSE + line)
            return team.cube("run", *options, "compose.yaml", code=code)

        def volumes() -> dict[str, Json]:
            agent = team.cluster.agents[team.command_host - 1]
            return {one["name"]: one for one in agent.get("/v1/volumes")["items"]}

        def is_one_copy() -> bool:
            found = volumes()
            times = {(found[name]["standby"] or {}).get("good_until") for name in JOINED}
            return len(times) == 1 and None not in times

        deploy("")
        for name in "web", "queue":
            team.cube("exec", f"bank/{name}", "--", "sh", "-c", f"echo {name} >/files/own")
        bank.wait("all volumes are known", lambda: len(volumes()) == 4)
        # The data is gathered beside db, so `old` needs a move of its own only if it is elsewhere.
        db_node = volumes()[bank.volume_name]["node_name"]
        agents = sorted(team.cluster.agents, key=lambda agent: agent.name != db_node)
        for name, agent in zip(JOINED, agents, strict=True):
            if volumes()[name]["node_name"] != agent.name:
                team.cube("volume", "move", name, agent.name)

        with bank.writing():
            assert "will move from" in deploy(LINE, code=2)
            assert len({volumes()[name]["node_name"] for name in JOINED}) == 3
            output = deploy(LINE, "--yes")
            assert "max_wal_senders=1" in output
            [command] = set(re.findall(r"run: cube (volume move \S+ \S+)", deploy(LINE)))
            team.cube(*command.split())
            bank.wait("the other data is copied at one instant", is_one_copy)
            home, _, _ = bank.wait_until_in_sync()
            bank.wait_until_protected()
            bank.pull_plug(home)
            bank.wait_for_commit()
            bank.wait(
                "all data has left the dead host",
                lambda: all(one["node_name"] != home.name for one in volumes().values()),
            )
            assert "would no longer fail over" in deploy("", code=2)
            deploy("", "--yes")
            bank.wait(
                "no standby is left", lambda: not any(one["standby"] for one in volumes().values())
            )
            bank.wait_for_commit()
        bank.check_ledger()
        for name in "web", "queue":
            assert team.cube("exec", f"bank/{name}", "--", "cat", "/files/own").strip() == name


def test_database_with_further_volumes_outlives_its_agent_and_loses_no_commit(
    tmp_path: Path,
) -> None:
    with new_bank(
        tmp_path, CUBE_CLUSTER_RESTART_GRACE="5s", CUBE_CLUSTER_AGENT_GRACE="15s"
    ) as bank:
        team = bank.team
        cluster = team.cluster
        (tmp_path / "compose.yaml").write_text(SEVERAL_VOLUMES)
        (tmp_path / "pg.conf").write_text("listen_addresses = '*'\nwork_mem = 7MB\n")
        team.cube("run", "compose.yaml")

        with bank.writing():
            primary, target, third = bank.wait_until_in_sync()
            bank.wait_until_protected()
            assert "no commit in db" in team.cube("plan", "lose")
            started = bank.sql("select pg_postmaster_start_time()")
            primary.terminate()
            expires_at = time.monotonic() + LEASE_S
            bank.wait("a lease would have expired", lambda: time.monotonic() > expires_at)
            assert third.get(f"/v1/nodes/{primary.name}")["status"] != "down"
            assert "its agent was stopped" in team.cube("status")
            bank.wait_for_commit()
            cluster.wait_ready(cluster.start(primary))
            bank.wait_until_protected()
            assert bank.sql("select pg_postmaster_start_time()") == started
            bank.pull_plug(primary)
            bank.wait_for_commit()
        assert bank.volume()["node_name"] == target.name
        bank.check_ledger()
        assert bank.sql("show work_mem") == "7MB"
        starts = "exec", "bank/db", "--", "cat", "/import/starts"
        bank.wait("web adds to its old file", lambda: team.cube(*starts).count("started") == 2)
        assert "no commit in bank_db was lost" in " ".join(team.cube("status").split())


@pytest.mark.variation
def test_database_with_further_volumes_moves_with_all_its_data(tmp_path: Path) -> None:
    with new_bank(tmp_path) as bank:
        team = bank.team
        (tmp_path / "compose.yaml").write_text(SEVERAL_VOLUMES)
        (tmp_path / "pg.conf").write_text("listen_addresses = '*'\n")
        team.cube("run", "compose.yaml")

        def switches_over() -> bool:
            _, target, _ = bank.wait_until_in_sync()
            move = "volume", "move", "bank_db", target.name
            bank.wait("the files are copied", lambda: "takes over" in team.cube(*move, "--dry-run"))
            team.cube(*move)
            bank.wait_for_commit()
            return str(bank.volume()["engine_name"]).endswith(standby_copy_id(""))

        with bank.writing():
            assert switches_over()
            bank.sql("create unlogged table drafts as select 7")
            assert not switches_over()
        bank.check_ledger()
        assert bank.sql("table drafts") == "7"
        starts = "exec", "bank/db", "--", "cat", "/import/starts"
        bank.wait("web adds to its old file", lambda: team.cube(*starts).count("started") == 3)
