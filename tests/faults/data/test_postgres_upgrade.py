"""Tests of major upgrades, from Debian's PostgreSQL 15 to version 18 with BusyBox."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES, import_image
from tests.application.newest_postgres import IMAGES, NEWEST, VOLUME_PATH
from tests.faults.cluster import Agent
from tests.faults.data.postgres import VOLUME, Bank, new_bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

DISK_MB = 1_500
OLD_PATH = f"{VOLUME_PATH}/data"
MAJOR = "select current_setting('server_version_num')::int / 10000"
STARTED = "select pg_postmaster_start_time()"
# A check constraint runs while a dump is loaded. This one does something only in the new server.
TRAP = """create function trap() returns boolean language plpgsql as $$ begin
    if current_setting('server_version_num')::int > 180000 then {}; end if; return true; end $$;
create table trapped (n int check (trap())); insert into trapped values (1)"""
NO_TRAP = "drop table trapped; drop function trap"
GUEST = f"name: blog\nservices: {{web: {{image: '{POSTGRES}', entrypoint: [sleep, 1d]}}}}"
BUILT = """
name: own
services:
  db:
    build: db
    command: postgres -c config_file=/etc/own.conf
    environment: {POSTGRES_USER: Own User, POSTGRES_PASSWORD: secret, PGDATA: /srv/files}
    volumes: ["db:/srv", "./own.conf:/etc/own.conf", "dumps:/dumps"]
    healthcheck: {test: pg_isready -h localhost, interval: 1s, start_period: 60s}
    x-cube: {update: {min_healthy: 1s}}
volumes: {db: null, dumps: null}
"""


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    with new_bank(tmp_path, DISK_MB) as made:
        for agent in made.team.cluster.agents:
            import_image(made.team.cluster.network.engine(agent.number), NEWEST, IMAGES)
        made.deploy()
        made.path = VOLUME_PATH
        made.image = NEWEST
        yield made


@pytest.mark.variation
def test_refused_upgrade_does_not_stop_the_database(bank: Bank) -> None:
    started_at = bank.sql(STARTED)
    bank.path = OLD_PATH
    assert f"mount volume {VOLUME} at {VOLUME_PATH} instead" in bank.deploy(code=1)
    bank.path = VOLUME_PATH

    filler = f"{OLD_PATH}/pg_stat_tmp/filler"
    bank.team.cube("exec", "bank.db.0", "--", "sh", "-c", f"head -c 600M /dev/zero >{filler}")
    assert "free, but needs" in bank.deploy(code=1)
    bank.team.cube("exec", "bank.db.0", "--", "rm", filler)

    assert "from PostgreSQL 15, and the image has 18" in bank.team.cube(
        "run", "compose.yaml", code=2
    )
    assert bank.sql(STARTED) == started_at


@pytest.mark.variation
@pytest.mark.parametrize(
    ("cause", "cure", "message"),
    [
        ("create extension adminpack", "drop extension adminpack", '"adminpack" is not available'),
        (TRAP.format("delete from public.ledger"), NO_TRAP, "public.ledger in database"),
        (
            f"alter system set hba_file = '{OLD_PATH}/pg_hba.conf'",
            "alter system reset hba_file",
            "pg_hba.conf",
        ),
    ],
    ids=["missing extension", "lost rows", "path in the old mount"],
)
def test_old_version_runs_again_after_a_failure(
    bank: Bank, cause: str, cure: str, message: str
) -> None:
    with bank.writing():
        bank.sql(cause)
        assert message in bank.deploy(code=1)
        bank.wait_for_commit()
    assert bank.sql(cure, MAJOR) == "15"
    bank.check_ledger()


def is_loading(agent: Agent) -> bool:
    id_ = agent.get("/v1/volume-operations")["items"][-1]["id"]
    return bool(agent.get(f"/v1/volume-operations/{id_}")["done_bytes"])


@pytest.mark.variation
def test_old_version_runs_again_when_its_agent_restarts_midway(bank: Bank) -> None:
    bank.sql(TRAP.format("perform pg_sleep(900)"))
    home, _, other = bank.wait_until_in_sync()
    with bank.writing(), ThreadPoolExecutor() as pool:
        output = pool.submit(bank.deploy, code=1)
        bank.wait(
            "the dump is being loaded", lambda: bank.volume()["operation"] and is_loading(other)
        )
        home.kill()
        bank.team.cluster.wait_ready(bank.team.cluster.start(home))
        output.result()
        bank.wait_for_commit()
    assert bank.sql(NO_TRAP, MAJOR) == "15"
    bank.check_ledger()


@pytest.mark.variation
def test_old_version_fails_over_when_its_host_dies_midway(bank: Bank) -> None:
    bank.sql(TRAP.format("perform pg_sleep(900)"))
    home, target, other = bank.wait_until_in_sync()
    with bank.writing(), ThreadPoolExecutor() as pool:
        output = pool.submit(bank.deploy, code=1)
        bank.wait(
            "the dump is being loaded", lambda: bank.volume()["operation"] and is_loading(other)
        )
        bank.pull_plug(home)
        assert f"node {home.name} went down" in output.result()
        bank.wait_for_commit()
    assert bank.volume()["node_name"] == target.name
    assert bank.sql(NO_TRAP, MAJOR) == "15"
    bank.check_ledger()
    bank.power_on(home)


def test_upgrade_keeps_everything_and_one_command_goes_back(bank: Bank) -> None:
    bank.sql(
        "create role reader login password 'its own'",
        """create database "odd = 'name'" encoding LATIN1 locale 'C' template template0""",
        "alter database postgres set work_mem = '7MB'",
        "revoke connect on database postgres from public",
        "alter system set temp_buffers = '9MB'",
        "select pg_reload_conf()",
        "create database closed allow_connections false",
        "create unlogged table cache as select 1",
        "create type pair as (a int, b text)",
        "create table pairs (p pair check ((p).a > 0), n int generated always as ((p).a) stored)",
        "insert into pairs values ((1, 'one')); create view firsts as select (p).*, n from pairs",
        "select lo_from_bytea(77, 'large')",
    )
    facts = (
        "select rolpassword from pg_authid where rolname = 'reader'",
        "select datname, encoding, datcollate, datallowconn from pg_database order by 1",
        "select has_database_privilege('reader', 'postgres', 'connect')",
        "select setconfig from pg_db_role_setting where setrole = 0",
        "select current_setting('temp_buffers'), lo_get(77), * from cache, firsts",
    )
    before = bank.sql(*facts)
    bank.wait_until_in_sync()
    with bank.writing():
        [undo] = re.findall(r"can run: cube (volume undo \S+\.cube-\S+)", bank.deploy())
        bank.wait_for_commit()
    assert (bank.sql(MAJOR), bank.sql(*facts)) == ("18", before)
    bank.check_ledger()
    bank.wait_until_in_sync()

    assert "cannot read it" in bank.team.cube("rollback", "bank", "--yes", code=1)
    bank.team.cube(*undo.split(), "--yes")
    assert (bank.sql(MAJOR), bank.sql(*facts)) == ("15", before)
    bank.wait_until_in_sync()


@pytest.mark.variation
def test_upgrade_with_a_former_guest_needs_trust_in_every_role_that_owns_objects(
    bank: Bank,
) -> None:
    team = bank.team
    team.cube("run", "--detach", "--format", "compose", "-", stdin=GUEST)
    team.cube("rm", "--yes", "blog")
    bank.sql(
        "create role blog login; create role auditor login in role pg_read_all_data",
        "create role team; create role writer login in role team",
        "create role sneaky login in role pg_signal_backend",
        "create database blog owner blog",
        "create domain shared as int; alter domain shared owner to team",
        # pg_shdepend does not record this owner, so only the stopped data shows it.
        "create function hidden() returns int return 1",
        "alter function hidden owner to pg_signal_backend",
    )
    started_at = bank.sql(STARTED)
    assert "--trust-roles blog,team,writer to cube run" in bank.deploy(code=1)
    assert bank.sql(STARTED) == started_at

    def deploy(roles: str, code: int = 0) -> str:
        return team.cube("run", "--yes", "--trust-roles", roles, "compose.yaml", code=code)

    assert "--trust-roles pg_signal_backend,sneaky to" in deploy("blog,team,writer", code=1)
    bank.wait("the old version runs again", lambda: bank.try_sql(MAJOR) == ["15"])
    deploy("blog,team,writer,pg_signal_backend,sneaky")
    assert bank.sql(MAJOR) == "18"


@pytest.mark.variation
def test_built_image_is_upgraded_without_a_standby(bank: Bank) -> None:
    team = bank.team
    team.command_host = 1
    (team.checkout / "db").mkdir()
    (team.checkout / "own.yaml").write_text(BUILT)
    (team.checkout / "own.conf").write_text("work_mem = 5MB\nmax_prepared_transactions = 1\n")

    def deploy(dockerfile: str, *options: str, code: int = 0) -> str:
        (team.checkout / "db" / "Dockerfile").write_text(dockerfile)
        return team.cube("run", "--build", *options, "own.yaml", code=code)

    def run(*command: str) -> str:
        return team.cube("exec", "own.db.0", "--", *command).strip()

    deploy(f"FROM {POSTGRES}")
    run(
        "psql",
        "-U",
        "Own User",
        "-c",
        "create role app; create table kept as select 7; alter table kept owner to app",
        "-c",
        "drop database postgres",
    )
    run("ln", "-s", "/etc/own.conf", "/srv/files/link")
    run("sh", "-c", "echo beside >/srv/note; echo inside >/srv/files/pg_note")
    deploy(f"FROM {POSTGRES}\nENV PATCHED=yes")
    assert run("printenv", "PATCHED") == "yes"

    run(
        "psql",
        "-U",
        "Own User",
        "-c",
        "begin; insert into kept values (8); prepare transaction 'x'",
    )
    assert "pg_prepared_xacts" in deploy(f"FROM {NEWEST}", "--yes", code=1)
    bank.wait("it runs again", lambda: "healthy" in team.cube("ps", "own").split())
    run("psql", "-U", "Own User", "-c", "rollback prepared 'x'")

    team.cube("stop", "own")
    deploy(f"FROM {NEWEST}", "--yes")
    query = f"{MAJOR}, current_setting('work_mem'), * from kept"
    assert run("psql", "-U", "Own User", "-Atc", query) == "18|5MB|7"
    assert run("cat", "/srv/note", "/srv/files/pg_note").split() == ["beside", "inside"]
    assert run("readlink", "/srv/files/link") == "/etc/own.conf"
    assert "postgres" not in run(
        "psql", "-U", "Own User", "-Atc", "select datname from pg_database"
    )
    assert run("ls", "-A", "/srv").split() == ["files", "note"]
