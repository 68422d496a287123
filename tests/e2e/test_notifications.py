"""Tests that real agents report a dead leader and a lost quorum to real servers."""

from __future__ import annotations

import time

import pytest

from tests.e2e.harness import TestCluster
from tests.support.receivers import mail_server, mail_url, webhook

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
