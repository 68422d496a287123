"""Tests of real database servers that fail while their hosts stay up."""

import contextlib
import random
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.postgres.core.scripts import PROBE
from tests.faults.data.postgres import VOLUME, Bank, new_bank
from tests.faults.data.postgres_faults import DISK_MB, Strike

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

CONNECTIONS_MAX = 12


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    with new_bank(tmp_path, DISK_MB) as made:
        made.deploy(options=f"-c max_connections={CONNECTIONS_MAX}")
        yield made


@pytest.fixture
def strike(bank: Bank) -> Strike:
    with bank.writing():
        home, target, _ = bank.wait_until_in_sync()
    return Strike(bank, random.Random(0), home, target)


def wait_for_report(bank: Bank, fault: str) -> None:
    began = time.monotonic()
    bank.wait("it is reported", lambda: fault in bank.volume()["standby"]["outlook"])
    print(f"'{fault}' was reported after {time.monotonic() - began:.1f} s")
    for command in (["status"], ["why", "bank"]):
        assert fault in " ".join(bank.team.cube(*command).split())
    assert bank.volume()["standby"]["in_sync"]


def probe(strike: Strike) -> str:
    return strike.in_container(f"echo ping | sh -c {shlex.quote(PROBE)}").strip()


def test_idle_database_leaves_a_hung_disk_and_resets_its_clients(
    bank: Bank, strike: Strike
) -> None:
    with bank.session() as client, strike.hung(strike.home):
        began = time.monotonic()
        wait_for_report(bank, "its disk does not respond")
        assert client.stdin is not None
        client.stdin.write(b"insert into ledger values (-1);\n")
        bank.wait("the client is disconnected", client.poll)
        bank.sql("insert into ledger values (-1)")
        print(f"writes were back after {time.monotonic() - began:.1f} s")
        home, _, third = bank.wait_until_in_sync()
        assert (home, third) == (strike.target, strike.home)
    bank.check_ledger()


@pytest.mark.variation
def test_damaged_database_fails_over_on_request_and_its_copy_is_kept(
    bank: Bank, strike: Strike
) -> None:
    files = bank.team.cluster.network.engine_data(strike.home.number)
    with bank.writing():
        strike.damage()
        wait_for_report(bank, "cannot start")
        bank.team.cube("volume", "failover", VOLUME, "--yes")
        bank.wait_for_commit()
        assert bank.wait_until_in_sync()[0] == strike.target
    assert "keeps failing" not in bank.team.cube("status")
    assert "damaged\n" in [path.read_text() for path in files.glob("volumes/*/_data/PG_VERSION")]
    bank.check_ledger()


@pytest.mark.variation
def test_stopped_server_is_moved_while_its_old_sessions_still_commit(
    bank: Bank, strike: Strike
) -> None:
    with bank.writing():
        strike.signal_server("SIGSTOP")
        wait_for_report(bank, "is paused")
        bank.team.cube("volume", "move", VOLUME)
        bank.wait_for_commit()
    assert bank.volume()["node_name"] == strike.target.name
    bank.check_ledger()


@pytest.mark.variation
def test_healthy_database_fails_over_on_request(bank: Bank, strike: Strike) -> None:
    with bank.writing():
        bank.team.cube("volume", "failover", VOLUME, "--yes")
        bank.wait_for_commit()
    assert bank.volume()["node_name"] == strike.target.name
    bank.check_ledger()


@pytest.mark.variation
def test_probe_tells_a_server_that_admits_nobody_from_a_full_disk(
    bank: Bank, strike: Strike
) -> None:
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(bank.session()) for _ in range(CONNECTIONS_MAX + 1)]
        bank.wait("a client is turned away", lambda: any(client.poll() for client in clients))
        assert probe(strike) == "working"
    with bank.session("begin; lock pg_authid;"):
        assert not bank.try_sql("select 1")
        assert probe(strike) == "working"
    with strike.filled(strike.home):
        assert probe(strike) == "no_space"


@pytest.mark.variation
def test_probe_finds_damage_that_leaves_the_server_running(bank: Bank) -> None:
    expected = {
        "true": "working",
        "rm -r base/*": "damaged",
        "echo x >global/pg_filenode.map": "damaged",
        "chmod 0 global/pg_filenode.map": "damaged",
        "chmod 500 pg_wal": "damaged",
    }
    copy = 'cd "$(mktemp -d)"; mkdir base pg_wal; cp -a "$PGDATA/global" .; cp -a "$PGDATA/base/1" base'

    def verdict(damage: str) -> str:
        script = f"{copy}; {damage}; echo | PGDATA=$PWD sh -c {shlex.quote(PROBE)}"
        return bank.team.cube("exec", "bank.db.0", "--", "sh", "-c", script).strip()

    bank.sql("select 1")
    assert {damage: verdict(damage) for damage in expected} == expected
