"""Tests for a manual failover on real hosts, and for the tools of scripts/campaigns/failovers."""

import contextlib
import time
from pathlib import Path

import docker
import pytest

from tests.application.team import COMMAND_TIMEOUT_S, Team
from tests.e2e.harness import Json, wait_for
from tests.faults.data.failovers import seconds
from tests.faults.data.ledger import Commit, Report, Server, check_loss, check_one_writer
from tests.faults.networked import networked
from tests.faults.planted import BUGS, plant

DIARY = """
name: diary
services:
  pen:
    image: 127.0.0.1:1/diary:1
    command: [sh, -c, "echo started >>/data/log; exec sleep 3600"]
    init: true
    restart: unless-stopped
    volumes: [data:/data]
volumes:
  data: {}
x-cube: {max_loss: 1m, failover: manual}
"""
OLD, NEW = Server("bank", 1, "data", 100), Server("bank", 2, "data.cube-a", 200)


@pytest.mark.e2e
@pytest.mark.root
@pytest.mark.docker
def test_operator_fails_over_a_volume_only_after_its_host_has_died(tmp_path: Path) -> None:
    with networked(3, CUBE_CLUSTER_NODE_GRACE="5s") as cluster:
        team = Team(cluster, tmp_path)

        def volume() -> Json:
            [item] = cluster.agents[team.command_host - 1].get("/v1/volumes")["items"]
            return dict(item)

        def engine(number: int) -> contextlib.closing[docker.APIClient]:
            return contextlib.closing(docker.APIClient(base_url=cluster.network.engine(number)))

        # No registry has this image, so the standby must copy it from the home.
        with engine(2) as client:
            client.tag("busybox", "127.0.0.1:1/diary", "1")
        others = [one.name for one in cluster.agents if one.number != 2]
        for name in others:
            team.cube("node", "cordon", name)
        (tmp_path / "compose.yaml").write_text(DIARY)
        team.cube("run", "--detach", "compose.yaml")
        wait_for("the task runs", lambda: cluster.tasks("pen"))
        team.cube("node", "uncordon", others[0])
        started_at = time.time()
        wait_for(
            "the standby has the task's file",
            lambda: (at := volume()["standby"]["good_until"]) and seconds(at) > started_at,
        )
        [home] = [one for one in cluster.agents if one.name == volume()["node_name"]]
        assert "cube volume move" in team.cube("volume", "failover", "diary_data", "--yes", code=5)
        [target] = [one for one in cluster.agents if one.name == volume()["standby"]["node"]]
        with engine(target.number) as client:
            wait_for("the standby has the image", lambda: client.images("127.0.0.1:1/diary"))
        assert "fails over only with cube volume failover" in team.cube("plan", "lose", code=1)
        assert f"diary is not protected: it stays down without {home.name}" in team.cube("status")

        team.command_host = home.number % len(cluster.agents) + 1
        home.kill()
        with engine(home.number) as client:  # without the agent, no round copies this
            Path(client.inspect_volume("diary_data")["Mountpoint"], "late").write_text("dear diary")
        cluster.network.crash(home.number)
        wait_for("the home is down", lambda: volume()["node_status"] == "down")
        standby = volume()["standby"]
        printed = time.strftime("%F %T UTC", time.gmtime(seconds(standby["good_until"])))
        for output in (team.cube("status"), team.cube("why", "diary")):
            assert printed in output and "cube volume failover diary_data" in output
        assert printed in team.cube("volume", "failover", "diary_data", code=2)
        assert volume()["node_name"] == home.name

        team.cube("volume", "failover", "diary_data", "--yes")
        assert volume()["node_name"] == standby["copy_node"]
        log = ("exec", "diary.pen.0", "--", "cat", "/data/log")
        wait_for("the new task adds to the old data", lambda: team.cube(*log).count("started") == 2)
        assert "Cube offers to salvage" in team.cube("status")
        team.cube("volume", "ack", "diary_data")
        assert printed not in team.cube("status")

        assert f"{home.name} is down" in team.cube("volume", "salvage", "diary", code=5)
        cluster.network.start_engine(home.number)
        cluster.start(home)
        agent = cluster.agents[team.command_host - 1]
        wait_for(
            "the file is counted",
            lambda: agent.get("/v1/volumes/diary/abandoned")["items"][0]["files"] is not None,
            COMMAND_TIMEOUT_S,
        )
        assert "cube volume salvage diary" in team.cube("status")
        team.cube("volume", "export", f"diary_data.cube-original@{home.name}", "old")
        assert (tmp_path / "old/late").read_text() == "dear diary"
        team.cube("volume", "move", "diary_data", home.name)  # both copies are now on one node
        assert "  late\n" in team.cube("volume", "salvage", "diary", "--yes")
        assert "dear diary" in team.cube("exec", "diary.pen.0", "--", "cat", "/data/late")
        team.cube("exec", "diary.pen.0", "--", "rm", "/data/late")
        assert "no files to salvage" in team.cube("volume", "salvage", "diary", "--yes")
        assert "salvage" not in team.cube("status")
        team.cube("volume", "rm", "diary", "--abandoned", "--yes")
        with engine(home.number) as client:
            assert "diary_data" not in [one["Name"] for one in client.volumes()["Volumes"]]
        assert "started" in team.cube(*log)
        cluster.check_logs()


def commit(server: Server, sent_at: int) -> Commit:
    return Commit(sent_at, server, sent_at, sent_at + 0.5)


def test_one_writer_check_fails_only_if_the_old_server_commits_after_the_new_one() -> None:
    commits = [commit(OLD, 1), commit(OLD, 2), commit(NEW, 3), commit(NEW, 5)]
    check_one_writer(commits)
    with pytest.raises(AssertionError, match="two writers"):
        check_one_writer([*commits, commit(OLD, 4)])


@pytest.mark.parametrize(
    ("report", "complaint"),
    [
        (None, "silent loss"),
        (Report(host=2, good_until=15, stopped_by=30), "silent loss"),
        (Report(host=1, good_until=21, stopped_by=30), "is lost despite"),
        (Report(host=1, good_until=15, stopped_by=19), "was made despite"),
        (Report(host=1, good_until=9, stopped_by=30), "beyond the bound"),
    ],
)
def test_loss_check_fails_unless_the_report_covers_the_loss(
    report: Report | None, complaint: str
) -> None:
    commits = [commit(OLD, 5), commit(OLD, 20)]
    assert check_loss(commits, {5}, Report(1, 15, 30), bound_s=10) == commits[1:]
    with pytest.raises(AssertionError, match=complaint):
        check_loss(commits, {5}, report, bound_s=10)


@pytest.mark.parametrize("name", BUGS)
def test_bug_can_still_be_planted(name: str, tmp_path: Path) -> None:
    plant(name, tmp_path)
