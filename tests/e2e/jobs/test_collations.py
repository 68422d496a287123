"""Tests that report a real server's mismatch of collation versions, and follow the remedy."""

import json
import shlex

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import Json, TestCluster, wait_for
from tests.support.programs import require
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker, pytest.mark.timeout(600)]

DATABASE = "it's old"
# pg_upgrade uses these options to carry over the versions of an older library.
CREATE = f"""create database "{DATABASE}" template template0 locale_provider icu icu_locale 'en'
    collation_version '1.0'"""
FILL = """create collation german (provider = icu, locale = 'de', version = '1.0');
    create table words (a text unique, b text collate german unique)"""
INDEX_FILES = "select array_agg(relfilenode order by oid) from pg_class where relname ^@ 'words_'"
SERVER = {
    "image": POSTGRES,
    "environment": {"POSTGRES_USER": "app", "POSTGRES_PASSWORD": "secret"},
    "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "retries": 120},
    "x-cube": {"update": {"min_healthy": "1s"}},
}


def test_mismatch_is_reported_until_its_remedy_has_been_run(docker_cluster: TestCluster) -> None:
    require("apt-get", "docker")
    cube = docker_cluster.cube
    import_image(engine_for_tests(), POSTGRES)
    form_cluster(docker_cluster, 1)
    project = {"name": "sorted", "services": {"db": SERVER}}
    cube("run", "--format", "compose", "-", stdin=json.dumps(project).encode())

    def sql(statement: str, database: str = DATABASE) -> tuple[str, str]:
        done = cube("exec", "sorted/db", "--", "psql", "-Uapp", "-Atc", statement, database)
        return done.stdout, done.stderr

    def findings() -> list[Json]:
        return list(docker_cluster.cube_json("status", "sorted")["attention"]["items"])

    sql(CREATE, "app")
    assert sql(FILL)[1].count("version mismatch") == 2
    before = set(sql(INDEX_FILES)[0].strip("{}\n").split(","))
    cube("restart", "sorted")
    [finding] = wait_for("the mismatch is reported", findings)
    assert finding["code"] == "collations_changed"
    assert finding["command"] in cube("status").stdout

    cube(*shlex.split(finding["command"])[1:])
    assert sql("select * from words order by b") == ("", "")
    assert len(before) == 2 and before.isdisjoint(sql(INDEX_FILES)[0].strip("{}\n").split(","))
    wait_for("the finding is gone", lambda: not findings(), 120)
    cube("rm", "sorted", "--purge", "--yes")
