"""Tests of a streaming standby with real servers. To see the outages, add `-n0 -s`."""

import contextlib
import io
import random
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from cube.scheduler.liveness import NODE_GRACE_MS
from tests.application.base_images import POSTGRES, import_image
from tests.application.newest_postgres import IMAGES, NEWEST, VOLUME_PATH
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect, servers_on
from tests.faults.data.postgres import VOLUME, Bank, fills, finished_second, new_bank
from tests.faults.data.postgres_faults import Strike
from tests.faults.networked import TASK_LABEL, add_built_image

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

_ADD_FILES = """cd "$PGDATA" && mkdir conf.d && echo key >'Server 1.key' &&
echo temp_buffers=9MB >conf.d/10-tune.conf && echo lock_timeout=1h >conf.d/old.conf &&
echo "include_dir 'conf.d'" >>postgresql.conf && chown -R postgres ."""

# Each of these matches one of the standby's queries better than PostgreSQL's own, and fails.
_TRAPS = """create role guest;
create function public.concat(text, text) returns text language sql as 'select (1 / 0)::text';
create function public.trap(name, text) returns boolean language sql as 'select 1 / 0 = 1';
create operator public.= (leftarg = name, rightarg = text, function = public.trap);
create view public.pg_settings as select 1 / 0"""
_DEFAULTS = (
    "search_path = public, pg_catalog",
    "role = guest",
    "statement_timeout = 1",
    "idle_session_timeout = 300",
    "default_transaction_read_only = on",
    "local_preload_libraries = missing",
    "client_encoding = SJIS",
)

OPTIONS = "-c max_connections=40"
MINOR_UPDATE, NOT_POSTGRES = "base/postgres:15-update", "base/impostor:1"
DOCKERFILES = {
    MINOR_UPDATE: f"FROM {POSTGRES}\nENV PG_VERSION=update\n",
    NOT_POSTGRES: 'FROM busybox\nSTOPSIGNAL SIGKILL\nENTRYPOINT ["sh", "-c", "exec sleep 9999"]\n',
}


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    with new_bank(tmp_path) as made:
        made.deploy("off", OPTIONS)
        made.sql("create table ledger (n bigint primary key)")
        made.deploy("1m", OPTIONS)
        yield made


@pytest.fixture
def undeployed(tmp_path: Path) -> Iterator[Bank]:
    with new_bank(tmp_path) as made:
        yield made


def add_image(bank: Bank, name: str) -> str:
    def build(client: docker.APIClient) -> None:
        list(client.build(fileobj=io.BytesIO(DOCKERFILES[name].encode()), tag=name, rm=True))

    for agent in bank.team.cluster.agents:
        add_built_image(bank.team.cluster.network.engine(agent.number), name, build)
    return name


def wait_for_standby_with(bank: Bank, variable: str) -> tuple[Agent, Agent, Agent]:
    """Wait until the standby's container has the variable, and its server confirms commits."""
    target = bank.wait_until_in_sync()[1]

    def has_variable() -> bool:
        with connect(bank.team.cluster.network.engine(target.number)) as engine:
            found = engine.containers(filters={"label": TASK_LABEL})
            with contextlib.suppress(docker.errors.NotFound):
                variables = [engine.inspect_container(one["Id"])["Config"]["Env"] for one in found]
                return len(variables) == 1 and variable in variables[0]
        return False

    bank.wait(f"the standby has {variable}", has_variable)
    query = "select sync_state from pg_stat_replication"
    bank.wait("it confirms commits", lambda: bank.sql(query) == "sync")
    return bank.wait_until_in_sync()


def test_no_commit_is_lost_when_the_homes_plug_is_pulled_after_a_minor_update(bank: Bank) -> None:
    bank.image = add_image(bank, MINOR_UPDATE)
    bank.wait_until_in_sync()
    with bank.writing():
        bank.deploy(options=OPTIONS)
        home, target, _ = wait_for_standby_with(bank, "PG_VERSION=update")
        assert fills(target) == ["seed"]
        bank.wait_for_commit()
        began = time.monotonic()
        bank.pull_plug(home)
        bank.wait_for_commit()
        print(f"writes were back after {bank.longest_gap_s(began):.1f} s")
    assert bank.volume()["node_name"] == target.name
    bank.check_ledger()
    bank.power_on(home)


@pytest.mark.variation
def test_move_swaps_the_roles_without_a_copy_after_a_change_of_password(bank: Bank) -> None:
    bank.wait_until_in_sync()
    with bank.writing():
        bank.sql("alter role bank password 'changed'")
        bank.password = "changed"
        bank.deploy(options=OPTIONS)
        home, target, _ = wait_for_standby_with(bank, "POSTGRES_PASSWORD=changed")
        bank.wait_for_commit()
        began = time.monotonic()
        bank.team.cube("volume", "move", VOLUME, target.name)
        bank.wait_for_commit()
        print(f"the swap stopped writes for {bank.longest_gap_s(began):.1f} s")
        assert bank.wait_until_in_sync()[:2] == (target, home)
    assert fills(home)[-1] == "follow"
    bank.check_ledger()


@pytest.mark.variation
def test_rebooting_the_drained_hosts_in_turn_copies_no_whole_database(bank: Bank) -> None:
    cluster = bank.team.cluster
    with bank.writing():
        for _ in range(2):
            home, target, _ = bank.wait_until_in_sync()
            bank.team.cube("node", "drain", "--yes", home.name)
            bank.pull_plug(home)
            bank.power_on(home)
            bank.wait("all nodes are ready", lambda: cluster.all_ready(len(cluster.agents)))
            bank.team.cube("node", "undrain", home.name)
            assert bank.wait_until_in_sync()[:2] == (target, home)
            assert fills(home)[-1] == "follow"
    bank.check_ledger()


@pytest.mark.variation
def test_move_copies_a_database_whose_unlogged_table_a_swap_would_empty(bank: Bank) -> None:
    _, target, _ = bank.wait_until_in_sync()
    bank.sql("create unlogged table cache as select 1 as n")
    files = bank.team.cluster.network.engine_data(target.number)
    bank.wait("it is replayed", lambda: list(files.glob("volumes/bank_db*/_data/base/*/*_init")))
    bank.team.cube("volume", "move", VOLUME, target.name)
    assert bank.sql("select n from cache") == "1"


@pytest.mark.variation
def test_commits_go_on_without_the_standby_but_its_stale_copy_is_not_promoted(bank: Bank) -> None:
    home, target, _ = bank.wait_until_in_sync()
    assert "bank.db.0" not in bank.team.cube("plan", "lose", target.name)
    with bank.writing():
        began = time.monotonic()
        bank.pull_plug(target)
        bank.wait_for_commit()
        print(f"commits stalled for {bank.longest_gap_s(began):.1f} s")
        assert not bank.volume()["standby"]["in_sync"]
        bank.pull_plug(home)  # so that the standby cannot rejoin
        bank.power_on(target)
        bank.wait("the home is down", lambda: bank.volume().get("node_status") == "down")
        assert not bank.volume()["standby"]["automatic"]
        bank.power_on(home)
        assert bank.wait_until_in_sync()[0] == home
    bank.check_ledger()


@pytest.mark.variation
def test_database_keeps_its_role_and_commits_while_only_its_agent_is_frozen(bank: Bank) -> None:
    home, target, _ = bank.wait_until_in_sync()
    filled = fills(target)

    def has_outlasted_node_grace() -> bool:
        node = target.try_get(f"/v1/nodes/{home.name}") or {}
        assert node.get("status") != "down"
        return time.monotonic() - began > 2 * NODE_GRACE_MS / 1000

    with bank.writing():
        began = time.monotonic()
        home.signal(signal.SIGSTOP)
        try:
            bank.wait("a dead host would have been given up", has_outlasted_node_grace)
            bank.wait_for_commit()
        finally:
            home.signal(signal.SIGCONT)
    assert bank.wait_until_in_sync()[:2] == (home, target)
    assert fills(target) == filled
    bank.check_ledger()


@pytest.mark.variation
def test_commits_go_on_when_the_link_to_a_standby_on_the_leader_breaks(bank: Bank) -> None:
    home, target, third = bank.wait_until_in_sync()
    if third.get("/v1/status")["leader"]["name"] != target.name:
        bank.team.cube("raft", "transfer", target.name)
    with bank.writing(), Strike(bank, random.Random(0), home, target).cut(home, target):
        began = time.monotonic()
        bank.wait_for_commit()
        print(f"commits stalled for {bank.longest_gap_s(began):.1f} s")
    bank.wait("all nodes are ready", lambda: bank.team.cluster.all_ready(3))
    bank.check_ledger()


def test_home_that_is_cut_off_stops_its_database(bank: Bank) -> None:
    home, target, _ = bank.wait_until_in_sync()
    hosts = bank.team.cluster.network
    with bank.writing():
        with Strike(bank, random.Random(0), home, target).cut(home):
            bank.wait("the old server has stopped", lambda: not servers_on(hosts, home.number))
            bank.wait_for_commit()
        assert bank.wait_until_in_sync()[0] == target
        bank.wait("all nodes are ready", lambda: bank.team.cluster.all_ready(hosts.count))
    bank.check_ledger()


@pytest.mark.variation
def test_backup_freezes_nothing_and_its_restore_accepts_commits(bank: Bank) -> None:
    home, _, _ = bank.wait_until_in_sync()
    repository = bank.team.checkout / "backups"
    repository.mkdir()
    bank.team.cube("cluster", "settings", f"volume_repository={repository}")
    with bank.writing():
        before, began = bank.acknowledged.copy(), int(time.time())
        bank.team.cube("volume", "backup", VOLUME)
    with connect(bank.team.cluster.network.engine(home.number)) as engine:
        assert list(engine.events(began, int(time.time()) + 1, {"event": "pause"})) == []
    bank.acknowledged = before
    bank.sql("drop table ledger")
    bank.team.cube("volume", "restore", VOLUME, "--yes")
    bank.sql("insert into ledger values (0)")
    bank.check_ledger()


@pytest.mark.variation
def test_unsafe_setting_ends_the_protection_until_it_is_undone(bank: Bank) -> None:
    bank.wait_until_in_sync()
    unsafe = "postgres", "-c", "fsync=off"
    assert "fsync=off" in bank.team.cube("update", "bank", "--", *unsafe, code=2)
    with bank.writing():
        bank.sql("alter system set synchronous_commit = off", "select pg_reload_conf()")
        bank.wait("it is reported", lambda: "synchronous_commit=off" in bank.team.cube("status"))
        bank.wait("it is out of sync", lambda: not bank.volume()["standby"]["in_sync"])
        bank.sql("alter system reset synchronous_commit", "select pg_reload_conf()")
        bank.wait_until_in_sync()


@pytest.mark.variation
def test_default_of_a_role_that_would_not_wait_ends_the_protection(bank: Bank) -> None:
    bank.wait_until_in_sync()
    bank.sql("alter role bank in database bank set synchronous_commit = local")
    reason = "synchronous_commit=local for role bank in database bank"
    bank.wait("it is reported", lambda: reason in " ".join(bank.team.cube("status").split()))


@pytest.mark.promise("P2")
def test_users_objects_and_defaults_do_not_redirect_cubes_queries(bank: Bank) -> None:
    home, target, _ = bank.wait_until_in_sync()
    psql = "exec", "bank.db.0", "--", "psql", "-U", "bank", "-v", "ON_ERROR_STOP=1", "postgres"
    bank.team.cube(*psql, "-c", _TRAPS)
    defaults = [f"alter database postgres set {default}" for default in _DEFAULTS]
    agent = "select pg_terminate_backend(pid) from pg_stat_activity where datname = 'postgres'"
    bank.sql(*defaults, agent)
    bank.team.cube("volume", "move", VOLUME, target.name)
    assert bank.wait_until_in_sync()[:2] == (target, home)


@pytest.mark.variation
def test_commits_do_not_wait_for_a_standby_that_cube_cannot_watch(bank: Bank) -> None:
    bank.wait_until_in_sync()
    in_data_directory = "exec", "bank.db.0", "--", "env", "-C", bank.path, "sh", "-c"
    reject = "cp pg_hba.conf hba && echo local all all reject | cat - hba >pg_hba.conf"
    bank.team.cube(*in_data_directory, reject)
    agent = "select pg_terminate_backend(pid) from pg_stat_activity where client_port = -1"
    bank.sql("select pg_reload_conf()", agent)
    bank.wait("commits go on alone", lambda: bank.sql("show synchronous_standby_names") == "")
    assert not bank.volume()["standby"]["in_sync"]


@pytest.mark.variation
def test_new_password_of_the_standbys_role_ends_the_sessions_of_the_old_one(bank: Bank) -> None:
    bank.wait_until_in_sync()
    thief = "psql -U cube_standby postgres -c 'select pg_sleep(900)' >/dev/null 2>&1 &"
    bank.team.cube("exec", "bank.db.0", "--", "sh", "-c", thief)
    sleeping = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
    bank.wait("the thief is connected", lambda: bank.sql(sleeping) == "1")
    bank.sql(
        "alter role cube_standby password 'before the rotation'",
        "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'cube agent'",
    )
    bank.wait("the thief is gone", lambda: bank.sql(sleeping) == "0")


@pytest.mark.variation
def test_standby_that_cannot_start_says_why(bank: Bank) -> None:
    _, target, _ = bank.wait_until_in_sync()
    files = bank.team.cluster.network.engine_data(target.number)
    [opts] = files.glob("volumes/bank_db*/_data/standby.opts")
    opts.parent.chmod(0o777)
    kill = 'kill -9 "$(head -n 1 "$PGDATA/postmaster.pid")"'
    [task] = re.findall(r"(bank\.db\.standby\d+) .*running", bank.team.cube("ps", "bank"))
    bank.team.cube("exec", task, "--", "sh", "-c", kill)
    bank.wait("it is reported", lambda: "invalid permissions" in str(bank.volume()["standby"]))
    opts.parent.chmod(0o700)
    bank.wait_until_in_sync()


@pytest.mark.variation
def test_update_to_an_unsuitable_image_is_rolled_back(bank: Bank) -> None:
    image = add_image(bank, NOT_POSTGRES)
    home, target, _ = bank.wait_until_in_sync()
    filled = fills(target)
    with bank.writing():
        assert "the image has no psql" in bank.deploy(options=OPTIONS, image=image, code=1)
        bank.wait_for_commit()
        assert wait_for_standby_with(bank, f"POSTGRES_PASSWORD={bank.password}")[:2] == (
            home,
            target,
        )
    assert fills(target) == filled
    bank.check_ledger()


@pytest.mark.variation
def test_turning_the_option_off_leaves_a_plain_database(bank: Bank) -> None:
    bank.wait_until_in_sync()
    with bank.writing():
        bank.deploy("off", OPTIONS)
        leftovers = (
            "select current_setting('synchronous_standby_names'), to_regrole('cube_standby'), "
            "(select count(*) from pg_replication_slots)"
        )
        bank.wait("Cube's settings are gone", lambda: bank.sql(leftovers) == "||0")
        bank.wait_for_commit()
    bank.check_ledger()


@pytest.mark.variation
def test_old_home_is_seeded_if_the_next_primary_never_had_its_wal(undeployed: Bank) -> None:
    bank = undeployed
    cluster = bank.team.cluster
    bank.deploy()
    first, second, third = bank.wait_until_in_sync()
    with bank.writing():
        bank.pull_plug(first)
        bank.wait_for_commit()
        assert bank.wait_until_in_sync()[:2] == (second, third)
        bank.power_on(first)
        bank.team.command_host = third.number
        bank.wait("all nodes are ready", lambda: cluster.all_ready(len(cluster.agents)))
        bank.wait_until_in_sync()  # the reboot may have slowed the standby down
        bank.pull_plug(second)
        bank.wait_for_commit()
        assert bank.wait_until_in_sync()[:2] == (third, first)
        bank.power_on(second)
    assert fills(first)[-1] == "seed"
    bank.check_ledger()


@pytest.mark.variation
def test_newest_server_with_busybox_keeps_its_settings_and_rewinds_its_old_home(
    undeployed: Bank,
) -> None:
    team, cluster = undeployed.team, undeployed.team.cluster
    for agent in cluster.agents:
        import_image(cluster.network.engine(agent.number), NEWEST, IMAGES)
    impostor = Bank(team, add_image(undeployed, NOT_POSTGRES))
    assert "the image has no psql" in impostor.deploy()
    team.cube("rm", "--purge", "--yes", "bank")
    team.cube("node", "cordon", "n3")  # so that only the old home can become the next standby
    bank = Bank(team, NEWEST, VOLUME_PATH)
    bank.deploy()
    home, target, _ = bank.wait_until_in_sync()
    team.cube("exec", "bank.db.0", "--", "sh", "-c", _ADD_FILES)
    bank.deploy(options="""-c max_connections=200 -c 'cluster_name="$$user",public'""")
    team.cube("exec", "bank.db.0", "--", "sh", "-c", 'mv "$PGDATA"/conf.d/old.conf "$PGDATA"/old')
    bank.sql("alter system set work_mem = '7MB'")
    with bank.writing():
        [copy] = cluster.network.engine_data(target.number).glob("volumes/bank_db*/_data/18/docker")
        settings = copy / "postgresql.auto.conf"
        bank.wait("the standby has the setting", lambda: "7MB" in settings.read_text())
        bank.wait_until_in_sync()
        bank.pull_plug(home)
        bank.wait_for_commit()
        bank.power_on(home)
        assert bank.wait_until_in_sync()[:2] == (target, home)
    assert fills(home)[-1] == "rewind"
    shown = bank.sql("show work_mem", "show temp_buffers", "show lock_timeout")
    assert shown.split() == ["7MB", "9MB", "0"]
    assert bank.sql("select pg_read_file('Server 1.key')") == "key"
    repository = team.checkout / "newest-backups"
    repository.mkdir()
    team.cube("cluster", "settings", f"volume_repository={repository}")
    team.cube("volume", "backup", VOLUME)
    with bank.writing():  # only the WAL has these commits
        pass
    before_drop = finished_second(bank.sql)
    bank.sql("drop table ledger")
    team.cube("volume", "restore", VOLUME, "--at", before_drop, "--yes")
    bank.sql("insert into ledger values (0)")
    bank.check_ledger()
