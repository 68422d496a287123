"""Tests that a database with a streaming standby can be administered like any other.

Only two of the three nodes take tasks, so an old home is the next standby.
"""

import random
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.application.base_images import import_image
from tests.application.newest_postgres import IMAGES, NEWEST, VOLUME_PATH
from tests.faults.data.databases import servers_on
from tests.faults.data.postgres import VOLUME, Bank, fills, finished_second, new_bank
from tests.faults.data.postgres_faults import Strike
from tests.support.programs import find_program

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

COMPOSE = find_program("docker-compose")
RELOAD = "select pg_reload_conf()"
DISCONNECT = "select pg_terminate_backend(pid, 60000) from pg_stat_replication"
CHANGES = (
    ["alter role cube_standby password 'from a dump'"],
    ["alter role cube_standby nologin"],
    ["alter role cube_standby valid until '2020-01-01'"],
    ["alter role cube_standby nosuperuser noreplication connection limit 0"],
    ["drop role cube_standby"],
    [f"{DISCONNECT}; select pg_drop_replication_slot(slot_name) from pg_replication_slots"],
    ["alter system reset all", RELOAD],
)
STRICT_RULES = r"""printf '%s\n' 'local all all peer map=owner' 'host all bank all scram-sha-256' \
    'host all,replication all all reject' >"$PGDATA/pg_hba.conf"
echo owner postgres bank >"$PGDATA/pg_ident.conf" """
# No dump can drop or create the role that restores it.
CLEAN_RESTORE = r"""pg_dumpall --clean | while IFS= read -r line; do
    case $line in "DROP ROLE bank;" | "CREATE ROLE bank;") ;; *) printf '%s\n' "$line" ;; esac
done >/tmp/all.sql
psql -c 'update notes set n = 2' postgres
psql -q -o /dev/null -v ON_ERROR_STOP=1 -f /tmp/all.sql postgres"""
PLAIN_PROJECT = """
services:
  db:
    image: {image}
    network_mode: none
    volumes: ["./data:{path}"]
    healthcheck: {{test: [CMD, pg_isready], interval: 1s, retries: 120}}
"""


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    with new_bank(tmp_path) as made:
        made.team.cube("node", "cordon", "n3")
        made.deploy(options="-c max_prepared_transactions=1")
        yield made


def shell(bank: Bank, script: str) -> str:
    """Run a script in the database's container, as the server's user."""
    as_owner = "gosu", "postgres", "env", "PGUSER=bank"
    return bank.team.cube("exec", "bank.db.0", "--", *as_owner, "sh", "-ec", script).strip()


def on_host(bank: Bank, number: int, script: str) -> None:
    command = bank.team.cluster.network.wrap(number, ["sh", "-ec", script])
    subprocess.run(command, cwd=bank.team.checkout, check=True, timeout=bank.timeout_s)


def wait_until_streaming(bank: Bank) -> None:
    query = "select usename, sync_state from pg_stat_replication"
    bank.wait("the standby confirms commits", lambda: bank.sql(query) == "cube_standby|sync")
    bank.wait_until_in_sync()


def check_export(bank: Bank, reference: str) -> None:
    """Assert that an export of the copy starts and commits under Docker Compose."""
    if not COMPOSE:
        pytest.skip("needs scripts/tools/conda-programs")
    project = PLAIN_PROJECT.format(image=bank.image, path=bank.path)
    (bank.team.checkout / "plain.yaml").write_text(project)
    bank.team.cube("volume", "export", reference, "data")
    compose = f"{shlex.quote(str(COMPOSE))} -f plain.yaml"
    script = f"""trap '{compose} down; rm -r data' EXIT
    {compose} up --wait
    {compose} exec -T -u postgres db psql -U bank -c 'create table exported ()' </dev/null"""
    on_host(bank, 1, script)


@pytest.mark.variation
def test_first_failover_rewinds_the_old_copy_including_its_unlogged_hints(bank: Bank) -> None:
    home, target, third = bank.wait_until_in_sync()
    hosts = bank.team.cluster.network
    assert bank.sql("show wal_log_hints") == "off"
    bank.sql("create table kept as select 1", "begin; delete from kept; prepare transaction 'late'")
    bank.sql("checkpoint", "create table after_the_checkpoint ()")
    [unused] = hosts.engine_data(home.number).glob("volumes/bank_db*/_data/base/4/1255")
    written_ns = unused.stat().st_mtime_ns
    with Strike(bank, random.Random(0), home, target).cut(home):
        bank.team.command_host = home.number
        # Reading the table marks its row as deleted, without any WAL for that page.
        abandoned = "set synchronous_commit = local", "commit prepared 'late'"
        assert bank.sql(*abandoned, "table kept", "checkpoint") == ""
        bank.team.command_host = third.number
        bank.wait("it has failed over", lambda: bank.volume().get("node_name") == target.name)
    assert bank.wait_until_in_sync()[:2] == (target, home)
    assert fills(home) == ["rewind"]
    assert unused.stat().st_mtime_ns == written_ns
    bank.team.cube("volume", "move", VOLUME, home.name)
    assert bank.sql("rollback prepared 'late'", "table kept") == "1"


@pytest.mark.variation
def test_bulk_load_waits_for_a_standby_on_a_slow_link(bank: Bank) -> None:
    home, _, _ = bank.wait_until_in_sync()
    releases = home.log.read_text().count("standby_released")
    on_host(bank, home.number, "tc qdisc add dev eth0 root tbf rate 24mbit burst 128k latency 20ms")
    try:
        load = "create table bulk as select repeat('x', 1000) from generate_series(1, 20000)"
        bank.sql(load, "select pg_switch_wal()", "drop table bulk")
    finally:
        on_host(bank, home.number, "tc qdisc del dev eth0 root")
    assert home.log.read_text().count("standby_released") == releases


@pytest.mark.variation
def test_clean_restore_of_a_whole_server_has_no_errors(bank: Bank) -> None:
    bank.wait_until_in_sync()
    shell(bank, f"psql -c 'create table notes as select 1 as n' postgres\n{CLEAN_RESTORE}")
    assert shell(bank, "psql -Atc 'table notes' postgres") == "1"
    assert "cube" not in shell(bank, "pg_dump --create postgres; pg_dump --create bank")
    bank.sql(DISCONNECT)
    wait_until_streaming(bank)


@pytest.mark.variation
def test_cube_repairs_what_the_user_has_changed(bank: Bank) -> None:
    bank.wait_until_in_sync()
    for statements in CHANGES:
        print(statements)
        bank.sql(*statements, DISCONNECT)
        wait_until_streaming(bank)
        bank.wait("WAL is limited", lambda: bank.sql("show max_slot_wal_keep_size") == "4GB")


@pytest.mark.promise("P2")
def test_user_who_has_created_the_standbys_role_gains_nothing_from_its_repair(bank: Bank) -> None:
    bank.wait_until_in_sync()
    squat = """drop role cube_standby; create role guest; create role cube_standby role guest;
        create table planted (); alter table planted owner to cube_standby"""
    bank.sql(squat, DISCONNECT)
    wait_until_streaming(bank)
    gained = "select count(*) from pg_roles where rolsuper and pg_has_role('guest', oid, 'member')"
    assert bank.sql("table planted", gained) == "0"


@pytest.mark.variation
def test_hardened_server_without_the_database_postgres_swaps_its_roles(bank: Bank) -> None:
    home, target, _ = bank.wait_until_in_sync()
    shell(bank, STRICT_RULES)
    bank.sql(
        "revoke connect on database bank, template1 from public",
        "alter system set recovery_target = immediate",
        "alter system set recovery_target_timeline = 99",
        "alter system set promote_trigger_file = 'PG_VERSION'",
        RELOAD,
        DISCONNECT,
    )
    shell(
        bank, "createdb -T postgres one; dropdb --force postgres; createdb -T bank two; createdb 3"
    )
    wait_until_streaming(bank)
    bank.team.cube("volume", "move", VOLUME, target.name)
    assert bank.wait_until_in_sync()[:2] == (target, home)
    assert fills(home)[-1] == "follow"


@pytest.mark.variation
def test_export_of_a_running_or_stopped_database_commits_under_compose(bank: Bank) -> None:
    home, _, _ = bank.wait_until_in_sync()
    check_export(bank, VOLUME)
    bank.team.cube("stop", "bank")
    bank.wait("it has stopped", lambda: not servers_on(bank.team.cluster.network, home.number))
    check_export(bank, VOLUME)


@pytest.mark.variation
def test_files_beside_the_data_directory_survive_a_move_restore_and_failover(bank: Bank) -> None:
    team = bank.team
    team.cube("rm", "--purge", "--yes", "bank")
    for number in (1, 2):
        import_image(team.cluster.network.engine(number), NEWEST, IMAGES)
    bank = Bank(team, NEWEST, VOLUME_PATH)
    bank.deploy(options="-c allow_alter_system=off")
    _, target, _ = bank.wait_until_in_sync()
    add_files = f"""cd {VOLUME_PATH}; mkdir 17; echo old >17/backup_label; echo hidden >.notes
        echo work_mem=7MB >tuning.conf; echo "include '$PWD/tuning.conf'" >>$PGDATA/postgresql.conf
        echo recovery_target_xid=3 >>$PGDATA/postgresql.auto.conf; {STRICT_RULES}"""
    shell(bank, add_files)
    team.cube("volume", "move", VOLUME, target.name)
    bank.wait_until_in_sync()

    (repository := team.checkout / "backups").mkdir()
    team.cube("cluster", "settings", f"volume_repository={repository}")
    team.cube("volume", "backup", VOLUME)
    bank.sql("create table only_in_wal as select 1")
    team.cube("volume", "restore", VOLUME, "--at", finished_second(bank.sql), "--yes")
    team.cube("cluster", "settings", "--yes", "volume_repository=off")
    assert bank.sql("table only_in_wal") == "1"
    assert shell(bank, f"cd {VOLUME_PATH}; cat 17/backup_label .notes").split() == ["old", "hidden"]

    home, target, _ = bank.wait_until_in_sync()
    with Strike(bank, random.Random(0), home, target).cut(home):
        bank.wait("it has failed over", lambda: bank.volume().get("node_name") == target.name)
    assert bank.sql("show work_mem") == "7MB"
    bank.wait_until_in_sync()
    status = " ".join(team.cube("status").split())
    assert f"such as {VOLUME_PATH}/.notes" in status
    check_export(bank, re.findall(r"cube volume export (\S+)", status)[0])
