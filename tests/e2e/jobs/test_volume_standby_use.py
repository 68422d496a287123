"""Tests that backups and moves use a standby, with two real agents that each have an engine."""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.docker_rig import connect
from tests.contract.private_engine import private_engine
from tests.support.projects.names_on_one_engine import form_cluster
from tests.support.projects.volume_standby_use import Hosts
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, s3_server

pytestmark = [pytest.mark.needs("rsync", "restic"), pytest.mark.e2e, pytest.mark.docker]

# After the first round, only a backup starts another one within the test.
JOB = """
name = "ledger"
type = "service"
volumes.ledger.max_loss = "6h"
[groups.db]
image = "busybox"
command = ["sh", "-c", "trap exit TERM; sleep 3000 & wait"]
mounts = [{ type = "volume", source = "ledger", target = "/data" }]
docker.network_mode = "none"
update.min_healthy = 0
placement.affinities = [{ attribute = "node.name", value = "n1", weight = 100 }]
"""
# At this rate, sending the 32 MiB file would take 17 minutes, which no command waits for.
SLOW_LINK = "volume_bandwidth=32K"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with private_engine() as first, private_engine() as second:
        cluster = Hosts(tmp_path, is_secure=True, engines={"n1": first.host, "n2": second.host})
        try:
            yield cluster
        finally:
            cluster.stop()


def spoil_copies(host: str) -> int:
    """Change the file "big" in each volume but keep its size and times. Return their number."""
    with contextlib.closing(connect(host)) as client:
        volumes = client.volumes()["Volumes"]
    files = [path for one in volumes if (path := Path(one["Mountpoint"], "big")).exists()]
    for path in files:
        times = path.stat()
        with path.open("r+b") as file:
            file.write(b"spoiled")
        os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))
    return len(files)


@pytest.mark.variation
def test_backup_and_move_use_the_standby_and_backup_manages_without_it(
    hosts: Hosts, tmp_path: Path
) -> None:
    form_cluster(hosts, 2)
    first, second = hosts.nodes
    hosts.run("-", stdin=JOB.encode())
    [task] = hosts.serving("ledger", 1)
    assert task["node_name"] == "n1"
    hosts.wait_for("the standby has a copy", lambda: hosts.storage_event("volume_standby_ready"))
    hosts.shell("head -c 33554432 /dev/urandom >/data/big; echo one >/data/rows")

    with s3_server(tmp_path) as s3:
        s3.restic("init")
        for name, value in (("password", PASSWORD), ("credentials", CREDENTIALS)):
            (tmp_path / name).write_text(value)
            hosts.cube("secret", "set", f"backup/{name}", str(tmp_path / name))
        hosts.cube("cluster", "settings", f"volume_repository={s3.address()}")
        hosts.cube("volume", "backup", "ledger")
        assert hosts.last_operation()["target"] == "n2"
        # The latest snapshot of all may be the cluster's own backup, which runs in the background.
        series = f"--tag=volume:ledger@{task['node_id']}"
        assert s3.restic("dump", "--no-lock", series, "latest", "/volumes/ledger/rows") == "one\n"

        hosts.shell("echo two >>/data/rows")
        second.kill()
        hosts.cube("volume", "backup", "ledger")
        assert hosts.last_operation()["target"] == "n1"
        assert (
            s3.restic("dump", "--no-lock", series, "latest", "/volumes/ledger/rows") == "one\ntwo\n"
        )
        assert len(json.loads(s3.restic("snapshots", "--no-lock", "--json", series))) == 2

    hosts.cube("cluster", "settings", "--yes", "volume_repository=off", SLOW_LINK)
    assert spoil_copies(hosts.engines["n2"]) >= 1
    hosts.wait_ready(hosts.start(second, first))
    hosts.wait_for("n2 can run tasks", lambda: hosts.all_ready(2))
    before = hosts.shell("echo three >>/data/rows; md5sum /data/*")
    hosts.cube("volume", "move", "ledger")
    assert hosts.serving("ledger", 1)[0]["node_name"] == "n2"
    assert hosts.shell("md5sum /data/*") == before
