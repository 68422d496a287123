"""Tests that missing data stops a task, and that the remedies work, on two agents with engines."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.docker_rig import connect
from tests.contract.private_engine import private_engine
from tests.e2e.harness import Json
from tests.e2e.jobs.test_names_on_one_engine import form_cluster
from tests.e2e.jobs.test_volume_standby_use import Hosts
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, s3_server

pytestmark = [pytest.mark.needs("rsync", "restic"), pytest.mark.e2e, pytest.mark.docker]

# Like a database, this initialises an empty volume, and fails when its files vanish.
DATABASE = (
    "[ -e /data/rows ] || echo new >/data/rows; while [ -e /data/rows ]; do sleep .2; done; exit 1"
)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with private_engine() as first, private_engine() as second:
        engines = {"n1": first.host, "n2": second.host}
        cluster = Hosts(tmp_path_factory.mktemp("missing"), is_secure=True, engines=engines)
        try:
            form_cluster(cluster, 2)
            yield cluster
        finally:
            cluster.stop()


def deploy(hosts: Hosts, job: str, script: str, options: Json, **more: object) -> None:
    service = {
        "image": "busybox",
        "command": ["sh", "-c", script],
        "init": True,
        "network_mode": "none",
        "volumes": ["data:/data"],
        "x-cube": {"update": {"min_healthy": "0s"}},
    }
    volumes = {"data": {"x-cube": options}}
    project = {"name": job, "services": {"db": service | more}, "volumes": volumes}
    hosts.run("--format", "compose", "-", stdin=json.dumps(project).encode())


def shell(hosts: Hosts, job: str, script: str) -> str:
    hosts.serving(job, 1)
    return hosts.cube("exec", f"{job}.db.0", "--", "sh", "-ec", script).stdout


def volume(hosts: Hosts, job: str) -> Json:
    items = hosts.nodes[0].get("/v1/volumes")["items"]
    return next((item for item in items if item["job"] == job), {})


def empty_volume(hosts: Hosts, node: str, name: str) -> None:
    """Do what `rm -rf *` does in the Docker volume."""
    with contextlib.closing(connect(hosts.engines[node])) as client:
        for path in Path(client.inspect_volume(name)["Mountpoint"]).glob("[!.]*"):
            (shutil.rmtree if path.is_dir() else Path.unlink)(path)


def remedy(hosts: Hosts, job: str, verb: str) -> list[str]:
    """Wait until the job's data is missing, and return the command that `cube why` suggests."""
    hosts.wait_for("the data is missing", lambda: volume(hosts, job).get("missing"))
    assert f"volume {job}_data has been missing" in hosts.cube("status").stdout
    why = hosts.cube("why", job, code=None).stdout
    found = re.search(rf"cube (volume {verb} .*?)  ", why)
    assert found, why
    return found[1].split()


def test_emptied_home_does_not_restart_and_fails_over_to_its_standby(hosts: Hosts) -> None:
    script = f"touch /data/.hidden; {DATABASE}"
    deploy(hosts, "emptied", script, {"standby": "10s", "backup": "off"}, restart="always")
    shell(hosts, "emptied", "echo precious >>/data/rows; head -c 500000 /dev/urandom >/data/table")
    hosts.wait_for(
        "the standby has the table",
        lambda: ((volume(hosts, "emptied")["standby"] or {}).get("size_bytes") or 0) > 500_000,
    )
    home = volume(hosts, "emptied")["node_name"]
    empty_volume(hosts, home, "emptied_data")
    hosts.wait_for(
        "the restart is refused",
        lambda: [task for task in hosts.tasks("emptied") if task["reason"] == "volume_missing"],
    )

    hosts.cube(*remedy(hosts, "emptied", "failover"), "--yes")
    assert shell(hosts, "emptied", "cat /data/rows") == "new\nprecious\n"
    assert volume(hosts, "emptied")["node_name"] != home
    assert "missing" not in hosts.cube("status").stdout
    hosts.cube("rm", "emptied", "--purge", "--yes")


def test_pruned_volume_stops_the_start_and_a_new_database_is_not_restored_by_default(
    hosts: Hosts, tmp_path: Path
) -> None:
    deploy(hosts, "pruned", DATABASE, {})
    shell(hosts, "pruned", "echo precious >>/data/rows")
    with s3_server(tmp_path) as s3:
        s3.restic("init")
        for name, value in (("password", PASSWORD), ("credentials", CREDENTIALS)):
            (tmp_path / name).write_text(value)
            hosts.cube("secret", "set", f"backup/{name}", str(tmp_path / name))
        hosts.cube("cluster", "settings", f"volume_repository={s3.address()}")
        hosts.cube("volume", "backup", "pruned_data")
        hosts.cube("stop", "pruned")
        hosts.wait_for("the task has stopped", lambda: not hosts.tasks("pruned"))
        home = volume(hosts, "pruned")["node_name"]
        with contextlib.closing(connect(hosts.engines[home])) as client:
            for container in client.containers(all=True, filters={"volume": "pruned_data"}):
                client.remove_container(container["Id"])
            client.remove_volume("pruned_data")

        assert "the data of volume pruned_data" in hosts.cube("start", "pruned", code=1).stderr
        hosts.cube("volume", "backup", "pruned_data", code=5)
        hosts.cube(*remedy(hosts, "pruned", "restore"), "--yes")
        assert shell(hosts, "pruned", "cat /data/rows") == "new\nprecious\n"

        # This task has no restart policy, so it ends for good.
        empty_volume(hosts, home, volume(hosts, "pruned")["engine_name"])
        hosts.cube(*remedy(hosts, "pruned", "recover"), "--yes")
        assert shell(hosts, "pruned", "cat /data/rows") == "new\n"
        hosts.cube("volume", "backup", "pruned_data")
        refusal = hosts.cube("volume", "restore", "pruned_data", "--yes", code=5).stderr
        earlier = re.search(r"cube (volume restore .*?) +\(its earlier data", refusal)
        assert earlier, refusal
        hosts.cube(*earlier[1].split(), "--yes")
        assert shell(hosts, "pruned", "cat /data/rows") == "new\nprecious\n"
        hosts.cube("cluster", "settings", "volume_repository=off")


def test_restart_is_refused_unless_the_task_empties_its_volume_as_it_stops(hosts: Hosts) -> None:
    deploy(hosts, "tidy", "trap 'rm /data/*; exit 0' TERM; sleep 3000 & wait", {})
    shell(hosts, "tidy", "touch /data/scratch")
    hosts.cube("restart", "tidy")
    assert shell(hosts, "tidy", "ls /data") == ""
    assert "tidy_data" not in hosts.cube("status").stdout

    deploy(hosts, "wiped", "sleep 3000", {})
    shell(hosts, "wiped", "touch /data/rows")
    hosts.cube("restart", "wiped")  # which records that the volume has files
    empty_volume(hosts, volume(hosts, "wiped")["node_name"], "wiped_data")
    assert "the data of volume wiped_data" in hosts.cube("restart", "wiped", code=1).stderr
    hosts.cube(*remedy(hosts, "wiped", "recover"), "--yes")
    hosts.serving("wiped", 1)


def test_group_on_every_node_notices_a_volume_emptied_while_its_agent_was_down(
    hosts: Hosts,
) -> None:
    deploy(hosts, "each", DATABASE, {}, restart="always", deploy={"mode": "global"})
    hosts.serving("each", 2)
    hosts.cube("restart", "each")
    first, second = hosts.nodes
    second.terminate()
    empty_volume(hosts, "n2", "each_data")
    hosts.wait_ready(hosts.start(second, first))
    hosts.cube(*remedy(hosts, "each", "recover"), "--yes")
    hosts.serving("each", 2)
    assert "each_data" not in hosts.cube("status").stdout
