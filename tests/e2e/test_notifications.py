"""Tests that real agents report a dead leader and a lost quorum to real servers."""

import time

import pytest

from tests.e2e.harness import TestCluster
from tests.support.servers.receivers import mail_server, mail_url, webhook

pytestmark = pytest.mark.e2e

TOKEN = "canary5f1c2e9d"
JOB = b"""
name = "notified"
type = "service"
[groups.web]
driver = "process"
command = ["sleep", "1000"]
count = 3
placement.max_per_node = 1
"""
LEASED = b"""
name = "leased"
type = "service"
[groups.db]
driver = "process"
command = ["sleep", "1000"]
count = 2
placement.max_per_node = 1
on_partition = "stop"
lost_after = "10s"
update.min_healthy = "0s"
"""


def test_dead_leader_and_lost_quorum_are_each_reported_once(cluster: TestCluster) -> None:
    cluster.environment["CUBE_LOGS_LEVEL"] = "debug"
    cluster.form(3)
    cluster.voters(3)
    with webhook() as hook, mail_server() as mail:

        def told(title: str) -> None:
            began = time.monotonic()
            cluster.wait_for(title, lambda: all(title in "\n".join(i.titles) for i in (hook, mail)))
            print(f"{title}: after {time.monotonic() - began:.1f} s")

        at, address = cluster.follower(), f"127.0.0.1:{hook.port}/{TOKEN}"
        cluster.cube("notify", "add", "hook", stdin=f"json://{address}\n".encode(), at=at)
        cluster.cube("notify", "add", "mail", mail_url(mail), at=at)
        cluster.cube("notify", "add", "alive", f"http://{address}", "--heartbeat", at=at)
        cluster.wait_for("a heartbeat", lambda: hook.pings)
        cluster.run("-", stdin=JOB)

        first = cluster.leader()
        first.kill()
        told(f"{first.name} is down")
        assert f"try: cube node show {first.name}" in mail.messages[0][1]
        cluster.wait_for(
            "the deliveries are recorded",
            lambda: all(one["sent_at"] for one in at.get("/v1/notifications")["items"]),
        )

        second = cluster.leader()
        second.kill()
        [survivor] = cluster.running()
        lost = f"no quorum, as seen from {survivor.name}"
        told(lost)
        cluster.start(second)
        told(f"resolved: {lost}")

        expected = [f"{first.name} is down", lost, f"resolved: {lost}"]
        assert hook.titles == mail.titles == expected
    for path in cluster.directory.rglob("*"):
        assert not path.is_file() or TOKEN.encode() not in path.read_bytes(), path


@pytest.mark.variation
def test_survivor_of_two_reports_the_loss_and_shows_that_its_lease_has_ended(
    cluster: TestCluster,
) -> None:
    cluster.form(2)
    voter, survivor = cluster.leader(), cluster.follower()
    with webhook() as hook:
        cluster.cube("notify", "add", "hook", f"json://127.0.0.1:{hook.port}/hook")
        cluster.run("-", stdin=LEASED, at=survivor)
        assert "\n! " not in cluster.cube("status", at=survivor).stdout

        voter.kill()
        lost = f"no quorum, as seen from {survivor.name}"
        cluster.wait_for(lost, lambda: lost in hook.titles)
        assert f"not responding: {voter.name};" in hook.messages[0][1]
        assert "tasks of leased will stop" in hook.messages[0][1]
        wanted = {voter.name: "lost", survivor.name: "failed"}
        cluster.wait_for(
            "the survivor shows both tasks as ended",
            lambda: (
                wanted.items()
                <= {(one["node_name"], one["state"]) for one in survivor.get("/v1/tasks")["items"]}
            ),
        )
        status = cluster.cube("status", at=survivor).stdout
        assert "1 of 2 hosts up" in status
        assert "leased is down" in status
        assert f"failed on {survivor.name}: its node had no contact with a leader" in status

        cluster.start(voter)
        cluster.wait_for("the all-clear", lambda: f"resolved: {lost}" in "\n".join(hook.titles))
