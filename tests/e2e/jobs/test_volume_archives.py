"""Tests for import, export and undo, with TLS, tokens and two agents that each have an engine.

The commands go to n1, and the volumes are on n2.
"""

import contextlib
import io
import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.docker_rig import connect
from tests.contract.private_engine import private_engine
from tests.contract.volumes.backup_rig import describe, plant_odd_files
from tests.e2e.harness import ROOT
from tests.support.projects.names_on_one_engine import form_cluster
from tests.support.projects.volume_standby_use import Hosts

pytestmark = [pytest.mark.needs("rsync"), pytest.mark.e2e, pytest.mark.docker, pytest.mark.root]

HOLE_BYTES = 64 << 20
# At any instant, the number in "first" equals that in "last", or is one higher.
COMPOSE = """
name: ledger
services:
  db:
    image: busybox
    network_mode: none
    command:
      - sh
      - -c
      - |
        trap exit TERM
        while :; do
          n=$$((n + 1))
          [ -e /wal/write ] && for f in first last; do echo $$n >/wal/new; mv /wal/new /wal/$$f; done
          sleep 0.02
        done
    volumes: ["./data:/data", "wal:/wal"]
volumes:
  wal:
    x-cube: {pause_max: 5m}
"""


@pytest.fixture
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Yield a cluster whose job has started with an imported ./data, and a second volume."""
    directory = tmp_path_factory.mktemp("archives")
    data = directory / "data"
    data.mkdir()
    (data / "holes").write_bytes(b"start")
    os.truncate(data / "holes", HOLE_BYTES)
    plant_odd_files(data)
    (data / "device").unlink()
    (directory / "compose.yaml").write_text(COMPOSE)
    with private_engine() as first, private_engine() as second:
        cluster = Hosts(directory, is_secure=True, engines={"n1": first.host, "n2": second.host})
        try:
            form_cluster(cluster, 2)
            refused = cluster.cube("run", "compose.yaml", code=2)
            assert f"cube volume import ledger.data {data}" in refused.stderr
            cluster.cube("volume", "import", "ledger.data", str(data), "--node", "n2")
            cluster.cube("volume", "import", "ledger_wal", "-", stdin=archive("imported"))
            cluster.run("compose.yaml")
            yield cluster
        finally:
            cluster.stop()


def archive(name: str, size_bytes: int = 0) -> bytes:
    buffer, info = io.BytesIO(), tarfile.TarInfo(name)
    info.size = size_bytes
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        tar.addfile(info, io.BytesIO(bytes(size_bytes)))
    return buffer.getvalue()


def copies(hosts: Hosts) -> dict[str, Path]:
    """Return the directories of the job's Docker volumes on n2, by name."""
    with contextlib.closing(connect(hosts.engines["n2"])) as client:
        volumes = client.volumes()["Volumes"]
    return {one["Name"]: Path(one["Mountpoint"]) for one in volumes if "ledger" in one["Name"]}


def test_imported_directory_reaches_the_job_and_is_exported_unchanged(hosts: Hosts) -> None:
    assert hosts.serving("ledger", 1)[0]["node_name"] == "n2"
    assert hosts.shell("stat -c '%u %g %a %h' /data/twin; ls /wal/imported").split("\n") == [
        "70 71 4750 2",
        "/wal/imported",
        "",
    ]
    hosts.cube("volume", "export", "ledger.data", "exported")
    assert describe(hosts.directory / "exported") == describe(hosts.directory / "data")
    assert (hosts.directory / "exported/holes").stat().st_blocks * 512 < HOLE_BYTES / 100


@pytest.mark.variation
def test_export_under_a_writer_is_of_one_instant(hosts: Hosts) -> None:
    hosts.shell("touch /wal/write; until [ -e /wal/last ]; do sleep 0.1; done")
    hosts.cube("volume", "export", "ledger_wal", "wal.tar.gz")
    hosts.shell("rm /wal/write")
    with tarfile.open(hosts.directory / "wal.tar.gz", "r:gz") as tar:
        files = [tar.extractfile(f"./{name}") for name in ("first", "last")]
        first, last = (int(file.read()) for file in files if file)
    assert first - last in (0, 1)


@pytest.mark.variation
def test_import_sets_the_data_aside_and_each_undo_swaps_it_back(hosts: Hosts) -> None:
    hosts.cube("volume", "import", "ledger_wal", "-", "--yes", stdin=archive("newer"))
    assert hosts.shell("ls /wal") == "newer\n"
    hosts.cube("volume", "undo", "ledger_wal", "--yes")
    assert "imported" in hosts.shell("ls /wal")
    hosts.cube("volume", "undo", "ledger_wal", "--yes")
    assert hosts.shell("ls /wal") == "newer\n"


@pytest.mark.variation
def test_volume_with_a_mistyped_name_can_be_piped_into_the_right_one(hosts: Hosts) -> None:
    hosts.cube("volume", "import", "notse", "-", "--node", "n2", stdin=archive("large", 32 << 20))
    pipe = '"$0" -m cube volume export notse - | "$0" -m cube volume import notes -'
    first = hosts.nodes[0]
    subprocess.run(
        ["bash", "-o", "pipefail", "-c", pipe, sys.executable],
        cwd=ROOT,
        env=os.environ | {"CUBE_ADDR": first.address, "CUBE_DATA_DIR": str(first.directory)},
        check=True,
        timeout=120,
    )
    hosts.cube("volume", "export", "notes", "notes")
    assert (hosts.directory / "notes/large").stat().st_size == 32 << 20


@pytest.mark.variation
def test_rejected_archive_gives_its_reason_and_leaves_no_copy(hosts: Hosts) -> None:
    """The target rejects the first member, while the client still has much to send."""
    before, bad = copies(hosts), archive("../out", 32 << 20)
    done = hosts.cube("volume", "import", "ledger_wal", "-", "--yes", stdin=bad, code=1)
    assert "a path points outside the volume" in done.stderr
    assert copies(hosts) == before


@pytest.mark.variation
@pytest.mark.parametrize(
    ("victim", "code"), [("client", "upload_broken"), ("agent", "interrupted")]
)
def test_import_that_is_killed_leaves_the_old_data_and_no_copy(
    hosts: Hosts, victim: str, code: str
) -> None:
    (first, second), before = hosts.nodes, copies(hosts)
    command = ["--addr", first.address, "volume", "import", "ledger_wal", "-", "--yes"]
    with subprocess.Popen(
        [sys.executable, "-m", "cube", *command],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": str(ROOT), "CUBE_DATA_DIR": str(first.directory)},
    ) as client:
        assert client.stdin is not None
        # These members are complete, so only the missing end shows that more should follow.
        client.stdin.write(archive("half", (1 << 20) - 512)[: 1 << 20])
        client.stdin.flush()
        hosts.wait_for(
            "the file arrives",
            lambda: any((one / "half").exists() for one in copies(hosts).values()),
        )
        if victim == "client":
            client.kill()
        else:
            second.kill()
            hosts.wait_ready(hosts.start(second, first))
        client.communicate()
    assert client.returncode != 0
    hosts.wait_for("the import has failed", lambda: hosts.last_operation()["failure"])
    assert hosts.last_operation()["failure"]["code"] in (code, "node_down")
    hosts.wait_for("the half copy is gone", lambda: copies(hosts) == before)
    assert "half" not in hosts.shell("ls /wal")


@pytest.mark.variation
def test_undo_of_a_failover_brings_back_the_abandoned_writes_once_their_node_returns(
    hosts: Hosts,
) -> None:
    first, second = hosts.nodes
    (hosts.directory / "compose.yaml").write_text(COMPOSE + "x-cube: {max_loss: 6h}")
    hosts.cube("run", "compose.yaml")
    hosts.wait_for("the standby has a copy", lambda: hosts.storage_event("volume_standby_ready"))
    hosts.shell("touch /data/late /wal/late")
    second.kill()
    hosts.wait_for("n2 is down", lambda: first.get("/v1/nodes/n2")["status"] == "down")
    hosts.cube("volume", "failover", "ledger_wal", "--yes")
    assert hosts.shell("find /data /wal -name late") == ""

    hosts.wait_ready(hosts.start(second, first))
    with contextlib.closing(connect(hosts.engines["n2"])) as client:
        hosts.wait_for(
            "n2 has stopped the old task",
            lambda: hosts.all_ready(2) and not client.containers(filters={"label": "cube.task"}),
        )
    hosts.cube("volume", "undo", "ledger_wal", "--yes")
    assert hosts.shell("find /data /wal -name late") == "/data/late\n/wal/late\n"
