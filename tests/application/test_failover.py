"""Tests that the Django application survives the death of its database's host.

To see how long the site was down, add `-n0 -s` and look for "accepted writes again".
"""

import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.newest_postgres import IMAGES, NEWEST, VOLUME_PATH
from tests.application.team import COMMAND_TIMEOUT_S, PRODUCTION_PORT, Team, new_team
from tests.e2e.harness import wait_for
from tests.faults.cluster import Agent
from tests.faults.data.failovers import seconds
from tests.faults.data.postgres import finished_second
from tests.faults.networks import CLIENTS
from tests.support.protection import are_standbys_automatic
from tests.support.servers.receivers import webhook

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]

VOLUME = "notes_pgdata"
UNSTREAMED = "services: {db: {command: postgres -c wal_level=minimal -c max_wal_senders=0}}"
RESCUE = f"""
name: rescue
services:
  old:
    image: {POSTGRES}
    volumes: [notes_before:/var/lib/postgresql/data]
    healthcheck: {{test: [CMD, pg_isready], start_period: 60s}}
volumes:
  notes_before: {{external: true}}
"""


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    with new_team(tmp_path, CUBE_CLUSTER_NODE_GRACE="10s") as made:  # the default
        yield made


def test_site_accepts_writes_again_by_itself_after_the_databases_host_dies(team: Team) -> None:
    with (team.checkout / "compose.failover.yaml").open("a") as file:
        file.write(UNSTREAMED)
    output = team.cube("run", "--build", "-f", "compose.yaml", "-f", "compose.failover.yaml")
    assert "PostgreSQL may lose commits" in output
    [home] = [one for one in team.cluster.agents if one.name == volume(team)["node_name"]]
    team.command_host = team.request_host = home.number % len(team.cluster.agents) + 1
    with contextlib.ExitStack() as stack:
        with team.cluster.network.outside():
            hook = stack.enter_context(webhook(CLIENTS))
        team.cube("notify", "add", "phone", f"json://{CLIENTS}:{hook.port}/hook")
        with team.load():
            wait_for("the standbys have notes", lambda: are_copied(team), COMMAND_TIMEOUT_S)
            kill_and_wait_for_writes(team, home)
        failover = volume(team)["failover"]
        printed = time.strftime("%F %T UTC", time.gmtime(seconds(failover["good_until"])))
        assert printed in team.cube("status")
        wait_for(
            "the notification arrives",
            lambda: any(
                VOLUME in title + text and printed in text and "salvage" in text
                for title, text in hook.messages
            ),
            COMMAND_TIMEOUT_S,
        )
    assert (failover["source"], failover["automatic"]) == (home.name, True)

    acknowledged = team.acknowledged()
    lost = acknowledged.keys() - set(team.get_json(PRODUCTION_PORT, "/notes"))
    assert lost, "the test needs notes that the standby did not have"
    assert min(acknowledged[key] for key in lost) >= seconds(failover["good_until"])
    check = ("pg_amcheck", "-U", "notes", "--install-missing", "--heapallindexed", "notes")
    team.cube("exec", "notes.db.0", "--", *check)

    team.cluster.network.set_plugged(home.number, True)
    team.cluster.network.start_engine(home.number)
    team.cluster.wait_ready(team.cluster.start(home))
    assert lost <= read_the_old_hosts_notes(team, home)
    assert team.request(PRODUCTION_PORT, "POST", "/notes/afterwards")[0] == 200
    assert volume(team)["node_name"] == failover["target"]
    team.cluster.check_logs()


@pytest.mark.variation
def test_streaming_standby_keeps_every_note_through_an_upgrade_a_lost_host_and_a_dropped_table(
    team: Team,
) -> None:
    def sql(statement: str) -> str:
        return team.cube(
            "exec", "notes.db.0", "--", "psql", "-U", "notes", "-Atc", statement
        ).strip()

    (repository := team.checkout.parent / "backups").mkdir()
    team.cube("cluster", "settings", f"volume_repository={repository}")
    team.cube("run", "--build", "-f", "compose.yaml", "-f", "compose.failover.yaml")
    upgraded = upgrade_under_load(team)
    assert sql("show server_version").startswith("18.")
    wait_for(
        "every volume can fail over",
        lambda: are_standbys_automatic(volumes(team), "notes"),
        COMMAND_TIMEOUT_S,
    )
    wait_for(
        "there is a backup",
        lambda: (volume(team)["backup"] or {}).get("snapshot"),
        COMMAND_TIMEOUT_S,
    )
    [home] = [one for one in team.cluster.agents if one.name == volume(team)["node_name"]]
    team.command_host = team.request_host = home.number % len(team.cluster.agents) + 1
    with team.load():
        wait_for("there are notes", lambda: len(team.acknowledged()) >= 10, COMMAND_TIMEOUT_S)
        kill_and_wait_for_writes(team, home)
    assert upgraded | team.acknowledged().keys() <= set(team.get_json(PRODUCTION_PORT, "/notes"))
    check = ("pg_amcheck", "-U", "notes", "--install-missing", "--heapallindexed", "notes")
    team.cube("exec", "notes.db.0", "--", *check)

    notes = set(team.get_json(PRODUCTION_PORT, "/notes"))
    before_drop = finished_second(sql)
    sql("drop table notes_note")
    assert not team.responds()
    team.cube("volume", "restore", VOLUME, "--at", before_drop, "--yes")
    wait_for("the site is back", team.responds, COMMAND_TIMEOUT_S)
    assert set(team.get_json(PRODUCTION_PORT, "/notes")) == notes
    assert team.request(PRODUCTION_PORT, "POST", "/notes/afterwards")[0] == 200
    team.cluster.check_logs()


def upgrade_under_load(team: Team) -> set[str]:
    """Change the compose file to the newest PostgreSQL, deploy it, and return the notes written."""
    for agent in team.cluster.agents:
        import_image(team.cluster.network.engine(agent.number), NEWEST, IMAGES)
    file = team.checkout / "compose.yaml"
    text = file.read_text().replace(POSTGRES, NEWEST)
    file.write_text(text.replace(f"{VOLUME_PATH}/data", VOLUME_PATH))
    with team.load():
        wait_for("there are notes", lambda: len(team.acknowledged()) >= 10, COMMAND_TIMEOUT_S)
        team.cube("run", "--yes", "-f", "compose.yaml", "-f", "compose.failover.yaml")
    return set(team.acknowledged())


def volumes(team: Team) -> list[dict[str, Any]]:
    found = team.cluster.agents[team.command_host - 1].try_get("/v1/volumes", 30)
    return found["items"] if found else []


def volume(team: Team) -> dict[str, Any]:
    return next(item for item in volumes(team) if item["name"] == VOLUME)


def are_copied(team: Team) -> bool:
    """Return True if all volumes were copied during the load, and newer notes exist."""
    times = team.acknowledged().values()
    standbys = [item["standby"] for item in volumes(team)]
    return bool(times and standbys) and all(
        standby["automatic"] and min(times) < seconds(standby["good_until"]) < max(times) - 2
        for standby in standbys
    )


def kill_and_wait_for_writes(team: Team, home: Agent) -> None:
    cluster = team.cluster
    role = "the leader" if cluster.leader() is home else "a follower"
    killed_at = time.time()
    cluster.network.set_plugged(home.number, False)
    home.kill()
    cluster.network.crash(home.number)
    dead_at = time.time()
    times = wait_for(
        "the site accepts writes",
        lambda: [at for at in team.acknowledged().values() if at > dead_at + 1],
        COMMAND_TIMEOUT_S,
    )
    team.cube("events", "--since", "2m")
    print(f"the site accepted writes again {min(times) - killed_at:.1f} s after {role} was killed")


def read_the_old_hosts_notes(team: Team, home: Agent) -> set[str]:
    wait_for("the nodes are ready", lambda: team.cluster.all_ready(len(team.cluster.agents)))
    [aside] = json.loads(team.cube("volume", "history", VOLUME, "-o", "json"))["set_aside"]
    assert (aside["node_name"], aside["expires_at"]) == (home.name, None)
    team.cube("volume", "restore", aside["reference"], "--as", "notes_before")
    (team.checkout / "rescue.yaml").write_text(RESCUE)
    team.cube("run", "rescue.yaml")
    query = ("psql", "-U", "notes", "-Atc", "SELECT key FROM notes_note")
    return set(team.cube("exec", "rescue.old.0", "--", *query).split())
