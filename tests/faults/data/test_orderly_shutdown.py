"""Tests that a host's orderly shutdown loses no writes, under real systemd and Docker units."""

import contextlib
import itertools
import json
import threading
from collections.abc import Iterator

import pytest

from tests.e2e.harness import Json, wait_for
from tests.faults.engines import PROGRAMS
from tests.support.hosts.systemd_host import CUBE, SystemdHost, systemd_hosts

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.needs("systemctl", *PROGRAMS)]

PORT = 7000
WAIT_S = 120.0
# The server stores each number before it echoes it, and writes once more as it stops. No ordinary
# round follows the first one within the test.
LEDGER = f"""
name: ledger
services:
  db:
    image: busybox
    command:
      - sh
      - -c
      - |
        trap 'echo stopped >>/data/stops; exit' TERM
        nc -ll -p {PORT} -e sh -c 'read n && echo $$n >>/data/rows && echo $$n' & wait
    ports: ["{PORT}:{PORT}"]
    restart: unless-stopped
    stop_grace_period: 2s
    volumes: [data:/data]
    x-cube:
      lost_after: 10s
      shutdown_delay: 0s
      update: {{min_healthy: 0s}}
      placement: {{affinities: [{{attribute: node.name, value: h1, weight: 100}}]}}
volumes:
  data:
    x-cube: {{max_loss: 6h}}
"""


def form_cluster(hosts: list[SystemdHost]) -> None:
    first, *others = hosts
    for host in hosts:
        host.start_engine()
    first.cube("agent", "install", "--advertise", "10.99.0.1")
    operator_token = first.run("cat", "/var/lib/cube/operator-token").stdout
    for host in others:
        token = json.loads(first.cube("cluster", "join-token", "-o", "json"))["token"]
        host.cube("agent", "install", "--join", "10.99.0.1", CUBE_JOIN_TOKEN=token)
        host.run("tee", "/var/lib/cube/operator-token", text=operator_token)


def volume(host: SystemdHost) -> Json:
    return dict(json.loads(host.run(CUBE, "volume", "ls", "-o", "json").stdout)["items"][0])


@contextlib.contextmanager
def writing(client: SystemdHost) -> Iterator[list[str]]:
    """Keep sending numbers through the first two hosts, and yield those that were acknowledged."""
    acknowledged: list[str] = []
    is_over = threading.Event()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not is_over.wait(0.05), itertools.count()):
            address = f"10.99.0.{number % 2 + 1}"
            with contextlib.suppress(OSError), client.dial(address, PORT, 1) as sock:
                sock.sendall(b"%d\n" % number)
                acknowledged.extend(sock.recv(64).decode().split())

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield acknowledged
    finally:
        is_over.set()
        thread.join()


def wait_for_writes(acknowledged: list[str]) -> None:
    count = len(acknowledged)
    wait_for("the server takes writes", lambda: len(acknowledged) > count + 5, WAIT_S)


def shut_down(*hosts: SystemdHost) -> None:
    for host in hosts:
        host.begin_shutdown()
    for host in hosts:
        host.wait_until_off()


@pytest.mark.variation
def test_shutdown_of_the_home_or_of_all_hosts_loses_no_acknowledged_write() -> None:
    with systemd_hosts(3) as hosts:
        home, second, third = hosts
        form_cluster(hosts)
        home.run("tee", "/etc/cube/compose.yaml", text=LEDGER)
        home.cube("run", "/etc/cube/compose.yaml")
        wait_for("there is a copy", lambda: (volume(home)["standby"] or {}).get("good_until"))
        assert volume(home)["node_name"] == "h1"

        with writing(third) as acknowledged:
            wait_for_writes(acknowledged)
            shut_down(home)  # it is also the leader
            wait_for_writes(acknowledged)
            assert volume(second)["node_name"] != "h1"
            assert "nothing was lost" in second.cube("status")
            assert second.cube("exec", "ledger.db.0", "--", "cat", "/data/stops") == "stopped\n"

            home.boot()
            wait_for("there is a copy", lambda: (volume(second)["standby"] or {}).get("good_until"))
            shut_down(*hosts)
            for host in hosts:
                host.boot()
            wait_for_writes(acknowledged)

        rows = second.cube("exec", "ledger.db.0", "--", "cat", "/data/rows").split()
        assert set(acknowledged) <= set(rows)
        for host in hosts:
            assert "cause=timeout" not in host.run("journalctl", "--unit=cube").stdout
