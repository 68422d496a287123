"""Tests that missing data stops a task, and that the remedies work, on two agents with engines."""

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
from tests.support.projects.names_on_one_engine import form_cluster
from tests.support.projects.volume_standby_use import Hosts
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


def stop(hosts: Hosts, job: str) -> None:
    hosts.cube("stop", job)
    hosts.wait_for("the tasks have stopped", lambda: not hosts.tasks(job))


def remedy(hosts: Hosts, job: str, verb: str) -> list[str]:
    """Wait until the job's data is missing, and return the command that `cube why` suggests."""
    hosts.wait_for("the data is missing", lambda: volume(hosts, job).get("missing"))
    assert f"volume {job}_data has been missing" in hosts.cube("status").stdout
    why = hosts.cube("why", job, code=None).stdout
    found = re.search(rf"cube (volume {verb} .*?)  ", why)
    assert found, why
    return found[1].split()


@pytest.mark.variation
def test_emptied_home_restarts_and_its_last_standby_can_be_brought_back(hosts: Hosts) -> None:
    script = f"touch /data/.hidden; {DATABASE}"
    deploy(hosts, "emptied", script, {"max_loss": "1m", "backup": "off"}, restart="always")
    shell(hosts, "emptied", "echo precious >>/data/rows; head -c 500000 /dev/urandom >/data/table")
    hosts.wait_for(
        "the standby has the table",
        lambda: ((volume(hosts, "emptied")["standby"] or {}).get("size_bytes") or 0) > 500_000,
    )
    home = volume(hosts, "emptied")["node_name"]
    empty_volume(hosts, home, "emptied_data")
    undo = hosts.wait_for(
        "the emptied volume is reported",
        lambda: re.findall(r"cube (volume undo \S+)", hosts.cube("status").stdout),
    )
    hosts.wait_for(
        "the task has started again",
        lambda: any(task["attempt"] > 1 for task in hosts.tasks("emptied")),
    )
    assert shell(hosts, "emptied", "cat /data/rows") == "new\n"

    hosts.cube(*undo[0].split(), "--yes")
    assert shell(hosts, "emptied", "cat /data/rows") == "new\nprecious\n"
    assert volume(hosts, "emptied")["node_name"] != home
    assert "was emptied" not in hosts.cube("status").stdout
    hosts.cube("rm", "emptied", "--purge", "--yes")


@pytest.mark.variation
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
        stop(hosts, "pruned")
        home = volume(hosts, "pruned")["node_name"]
        with contextlib.closing(connect(hosts.engines[home])) as client:
            for container in client.containers(all=True, filters={"volume": "pruned_data"}):
                client.remove_container(container["Id"])
            client.remove_volume("pruned_data")

        assert "the data of volume pruned_data" in hosts.cube("start", "pruned", code=1).stderr
        hosts.cube("volume", "backup", "pruned_data", code=5)
        hosts.cube(*remedy(hosts, "pruned", "restore"), "--yes")
        assert shell(hosts, "pruned", "cat /data/rows") == "new\nprecious\n"

        stop(hosts, "pruned")
        empty_volume(hosts, home, volume(hosts, "pruned")["engine_name"])
        hosts.cube("start", "pruned", code=1)
        hosts.cube(*remedy(hosts, "pruned", "recover"), "--yes")
        assert shell(hosts, "pruned", "cat /data/rows") == "new\n"
        hosts.cube("volume", "backup", "pruned_data")
        refusal = hosts.cube("volume", "restore", "pruned_data", "--yes", code=5).stderr
        earlier = re.search(r"cube (volume restore .*?) +\(its earlier data", refusal)
        assert earlier, refusal
        hosts.cube(*earlier[1].split(), "--yes")
        assert shell(hosts, "pruned", "cat /data/rows") == "new\nprecious\n"
        hosts.cube("cluster", "settings", "volume_repository=off")


def test_spool_restarts_when_it_is_empty_but_not_after_it_was_replaced(hosts: Hosts) -> None:
    deploy(hosts, "spool", "sleep 3000", {})
    for script in ("touch /data/mail", "rm /data/mail", "touch /data/mail"):
        shell(hosts, "spool", script)
        hosts.cube("restart", "spool")  # which records what the volume holds
    assert "volume spool_data on" in hosts.cube("status").stdout

    stop(hosts, "spool")
    with contextlib.closing(connect(hosts.engines[volume(hosts, "spool")["node_name"]])) as client:
        labels = client.inspect_volume("spool_data")["Labels"]
        for container in client.containers(all=True, filters={"volume": "spool_data"}):
            client.remove_container(container["Id"])
        client.remove_volume("spool_data")
        client.create_volume("spool_data", labels=labels)
    assert "the data of volume spool_data" in hosts.cube("start", "spool", code=1).stderr
    hosts.cube(*remedy(hosts, "spool", "recover"), "--yes")
    hosts.serving("spool", 1)


@pytest.mark.variation
def test_group_on_every_node_notices_a_volume_emptied_while_it_was_stopped(
    hosts: Hosts,
) -> None:
    deploy(hosts, "each", DATABASE, {}, restart="always", deploy={"mode": "global"})
    hosts.serving("each", 2)
    stop(hosts, "each")
    first, second = hosts.nodes
    second.terminate()
    empty_volume(hosts, "n2", "each_data")
    hosts.wait_ready(hosts.start(second, first))
    hosts.cube("start", "each", code=1)
    hosts.cube(*remedy(hosts, "each", "recover"), "--yes")
    hosts.serving("each", 2)
    assert "each_data" not in hosts.cube("status").stdout
