"""Tests of `cube volume verify`, with a real server, a real repository and planted faults."""

import contextlib
import json
import os
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import docker
import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import Team
from tests.faults.data.postgres import Bank, finished_second
from tests.faults.engines import resolving_with
from tests.faults.networked import SERVER, Clients, add_server, empty_hosts
from tests.faults.networks import CLIENTS
from tests.support.servers.receivers import webhook
from tests.support.volumes.postgres_restore import PASSWORD, newest_snapshot

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]

Tree = dict[str, Any]
QUICK = {"stop_grace_period": "0s", "x-cube": {"update": {"min_healthy": "1s"}}}
DATABASE = {
    "image": POSTGRES,
    "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "secret"},
    "ports": ["5432:5432"],
    "volumes": ["db:/var/lib/postgresql/data"],
    "x-cube": QUICK["x-cube"],
}
WEB = {
    **QUICK,
    "image": SERVER,
    "command": [SERVER, "8080", "shop"],
    "ports": ["8080:8080"],
    "volumes": ["files:/files"],
}
# Each call names its sender. The service is healthy while its calls get through.
MAILER = """
while sleep 0.2; do
    timeout 1 nslookup $$CUBE_JOB.example.com
    if timeout 1 wget -qO- http://{server}/$$CUBE_JOB; then touch /tmp/sent; else rm -f /tmp/sent; fi
done
"""


def deploy(bank: Bank, name: str = "bank", **services: Tree) -> None:
    volumes = {"db": None, "files": None}
    project = {"name": name, "services": services, "volumes": volumes}
    line = {"x-cube": {"max_loss": "1m"}} if name == "bank" else {}
    (bank.team.checkout / "compose.yaml").write_text(json.dumps(project | line))
    bank.team.cube("run", "--yes", "compose.yaml")


def back_up(bank: Bank) -> None:
    repository = bank.team.checkout / "backups"
    bank.wait("the WAL is archived", lambda: newest_snapshot(repository, "wal-piece:")[0])
    bank.wait("it is backed up", lambda: bank.team.cluster.try_cube("volume", "backup", "bank"))


def restic(bank: Bank, *arguments: str) -> str:
    argv = "restic", "-r", str(bank.team.checkout / "backups"), "--no-cache", *arguments
    return subprocess.check_output(argv, env=os.environ | {"RESTIC_PASSWORD": PASSWORD}, text=True)


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    """Yield one host with a repository, whose name server is outside the cluster."""
    (tmp_path / "backups").mkdir()
    with resolving_with(tmp_path, CLIENTS), empty_hosts(1) as cluster:
        cluster.form(1)
        import_image(cluster.network.engine(1), POSTGRES)
        add_server(cluster.network.engine(1))
        team = Team(cluster, tmp_path)
        team.cube("secret", "set", "backup/password", stdin=PASSWORD)
        team.cube("cluster", "settings", f"volume_repository={tmp_path / 'backups'}")
        yield Bank(team)
        cluster.check_logs()


def engine_of(bank: Bank) -> contextlib.closing[docker.APIClient]:
    return contextlib.closing(docker.APIClient(base_url=bank.team.cluster.network.engine(1)))


def remains_of_copies(bank: Bank) -> list[str]:
    with engine_of(bank) as engine:
        names = [one["Names"][0] for one in engine.containers(all=True)]
        names += [one["Name"] for one in engine.volumes()["Volumes"]]
    return [name for name in names if "cube-verify" in name]


def received(name_server: socket.socket) -> bytes:
    packets = []
    with contextlib.suppress(BlockingIOError):
        while True:
            packets.append(name_server.recv(512, socket.MSG_DONTWAIT))
    return b"".join(packets)


def test_copy_passes_without_reaching_anybody_and_is_deleted(bank: Bank) -> None:
    cluster, cube = bank.team.cluster, bank.team.cube
    with contextlib.ExitStack() as stack:
        with cluster.network.outside():
            inbox = stack.enter_context(webhook(CLIENTS))
            name_server = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            name_server.bind((CLIENTS, 53))
        mailer = {
            **QUICK,
            "image": "busybox",
            "command": ["sh", "-c", MAILER.format(server=f"{CLIENTS}:{inbox.port}")],
            "healthcheck": {"test": "test -e /tmp/sent", "interval": "1s", "retries": 10},
        }
        deploy(bank, "other", web={**WEB, "ports": ["8081:8080"]})
        deploy(bank, db=DATABASE, web=WEB, mailer=mailer)
        bank.sql("create table notes as select generate_series(1, 1000)")
        cube("exec", "bank.web.0", "--", "touch", "/files/upload")
        back_up(bank)
        assert b"\x04bank\x07example" in received(name_server)

        visitors = stack.enter_context(Clients(cluster.network, 8080, (1,)))
        test = stack.enter_context(ThreadPoolExecutor(1)).submit(cube, "volume", "verify", "bank")
        path = "/v1/volumes/bank/verify"
        copy = bank.wait("it begins", lambda: cluster.agents[0].try_get(path))["copy"]
        [web] = bank.wait("it runs", lambda: cluster.containers(cluster.agents[0], f"{copy}.web"))
        assert web.run("ls /files") == "upload\n"
        host = cluster.network.address(1)
        for place in (
            f"{cluster.address_of('other.web')}:8080",
            f"{cluster.address_of('bank.web')}:8080",
            f"{host}:8080",
            f"{host}:8081",
        ):
            assert web.run(f"timeout 1 wget -qO- http://{place}/ 2>/dev/null") == ""
        assert web.run("timeout 5 wget -qO- http://127.0.0.1:8080/").startswith("shop")
        printed = test.result()
        assert b"cube-verify" not in received(name_server)
        assert set(inbox.pings) == {"/bank"}
    assert visitors.responses and not visitors.failures
    assert "the database in db has passed" in printed
    assert "mailer was not tested, because it seems to need something outside" in printed
    assert "restore tested" in cube("status")
    bank.wait("the copy is deleted", lambda: not remains_of_copies(bank))


def plant_gap(bank: Bank) -> None:
    """Upload the WAL in three more pieces, and delete every piece but the last."""
    for name in "a", "b", "c":
        bank.sql(f"create table {name} ()", "select pg_switch_wal()", f"drop table {name}")
        bank.team.cube(
            "volume", "restore", "bank_db", "--at", finished_second(bank.sql), "--as", f"old_{name}"
        )
    snapshots = json.loads(restic(bank, "snapshots", "--json"))
    pieces = [one["id"] for one in snapshots if "wal-piece:" in str(one["tags"])]
    restic(bank, "forget", *pieces[:-1])


def damage_repository(bank: Bank) -> None:
    """Overwrite a few bytes in each block of the files' contents."""
    directory = bank.team.checkout / "backups"
    for index in restic(bank, "--no-lock", "list", "index").split():
        for pack in json.loads(restic(bank, "--no-lock", "cat", "index", index))["packs"]:
            large = [one for one in pack["blobs"] if one["type"] == "data" and one["length"] > 9999]
            with (directory / "data" / pack["id"][:2] / pack["id"]).open("r+b") as file:
                for blob in large:
                    os.pwrite(file.fileno(), b"damage", blob["offset"] + 100)


@pytest.mark.variation
def test_each_planted_fault_fails_the_test_and_is_named(bank: Bank) -> None:
    cube = bank.team.cube

    def failure() -> str:
        printed = cube("volume", "verify", "bank", code=1)
        assert "has failed its test" in printed
        return printed

    with engine_of(bank) as engine:
        container = engine.create_container(SERVER, "true")
        engine.commit(container, "retired")
        engine.remove_container(container)
        deploy(bank, db=DATABASE, web={**WEB, "image": "retired"})
        back_up(bank)
        deploy(bank, db=DATABASE, web=WEB)
        engine.remove_image(engine.images("retired")[0]["Id"], force=True)
    assert "retired" in failure()
    assert "has failed its restore test" in cube("status")

    back_up(bank)
    plant_gap(bank)
    assert "gap" in failure()

    bank.sql("create table notes as select generate_series(1, 1000)", "checkpoint")
    file = bank.sql("select pg_relation_filepath('notes')")
    overwrite = f"head -c 64 /dev/zero | tr '\\0' x | dd of=$PGDATA/{file} conv=notrunc"
    cube("exec", "bank.db.0", "--", "sh", "-c", overwrite)
    back_up(bank)
    assert "bank.public.notes" in failure()

    bank.sql("drop table notes")
    back_up(bank)
    cube("volume", "verify", "bank")
    assert "has failed" not in cube("status")

    damage_repository(bank)
    assert "repository" in failure()
    bank.wait("the copies are deleted", lambda: not remains_of_copies(bank))


def test_one_command_gets_a_row_or_a_file_back_and_leaves_production_alone(bank: Bank) -> None:
    cube = bank.team.cube

    def notes_at(at: str) -> str:
        query = "psql", "-U", "bank", "-Atc", "select 'notes:' || string_agg(n, ',') from notes"
        return cube("exec", "--at", at, "bank/db", "--", *query)

    deploy(bank, db=DATABASE, web=WEB)
    bank.sql("create table notes as select 'first' as n")
    cube("exec", "bank/web", "--", "sh", "-c", "echo invoice >/files/upload")
    back_up(bank)
    bank.sql("insert into notes values ('second')")
    before_the_mistake = finished_second(bank.sql)
    bank.sql("delete from notes", "insert into notes values ('third')")
    cube("exec", "bank/web", "--", "rm", "/files/upload")
    tasks = cube("ps", "bank", "-o", "name")

    assert "notes:first,second\n" in notes_at(before_the_mistake)
    upload = bank.team.checkout / "upload"
    cube("cp", "--at", before_the_mistake, "bank/web:/files/upload", str(upload))
    assert upload.read_text() == "invoice\n"
    assert "cube volume history bank_db" in cube("exec", "--at", "9d", "bank/db", "true", code=1)
    assert bank.sql("select n from notes") == "third"
    assert cube("ps", "bank", "-o", "name") == tasks

    cube("volume", "restore", "bank_db", "--at", before_the_mistake, "--yes")
    assert "notes:third\n" in notes_at("bank_db.cube-original")
    bank.wait("the copies are deleted", lambda: not remains_of_copies(bank))
