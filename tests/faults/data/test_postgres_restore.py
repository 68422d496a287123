"""Tests of restores to a point in time, with real servers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.faults.data.postgres import VOLUME, Bank, finished_second, new_bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(900)]

EARLY = """
name: early
services:
  db:
    image: {image}
    volumes: ["db:{at}"]
    healthcheck: {{test: [CMD, pg_isready, -U, bank], interval: 1s}}
    x-cube: {{update: {{min_healthy: 1s}}}}
volumes:
  db: {{name: bank_early}}
"""


def backups(bank: Bank) -> list[str]:
    return bank.team.cube("volume", "history", VOLUME, "-o", "name").split()


def wait_for_backup(bank: Bank, other_than: str = "") -> str:
    def found() -> str | None:
        backup = (bank.volume().get("backup") or {}).get("snapshot")
        return backup if backup != other_than else None

    return bank.wait("a base backup is made", found)


def test_dropped_table_comes_back_by_a_restore_across_a_failover(tmp_path: Path) -> None:
    with new_bank(tmp_path) as bank:
        cube = bank.team.cube
        bank.deploy()
        home, target, third = bank.wait_until_in_sync()
        (repository := tmp_path / "backups").mkdir()
        cube("cluster", "settings", f"volume_repository={repository}")
        first = wait_for_backup(bank)
        bank.sql("create table notes as select 'early' as note")
        early = finished_second(bank.sql)
        bank.sql("select pg_switch_wal()", "update notes set note = 'late'")
        with bank.writing():
            # On a busy machine, the standby may fall out of sync while it receives that segment.
            bank.wait_until_in_sync()
            bank.pull_plug(home)
            bank.wait_for_commit()
        before_drop = finished_second(bank.sql)
        bank.sql("drop table ledger")

        refusal = cube("volume", "restore", VOLUME, "--at", "2999-01-01", "--yes", code=5)
        assert "is in the future" in refusal
        assert bank.sql("select to_regclass('ledger') is null") == "t"
        assert len(backups(bank)) == 1  # the failover left no gap, and WAL is not listed

        done = cube("volume", "restore", VOLUME, "--at", before_drop, "--yes")
        assert "as it was at" in done
        bank.sql("insert into ledger values (0)")
        bank.check_ledger()
        assert bank.sql("select note from notes") == "late"
        settings = "select count(*) from pg_file_settings where name ~ '^(recovery|restore)_'"
        assert bank.sql(settings) == "0"
        assert bank.wait_until_in_sync()[:2] == (target, third)
        bank.team.command_host = third.number  # the remaining host is the dead one

        # The restored database gets an archive of its own, and the earlier one remains.
        wait_for_backup(bank, other_than=first)
        options = "--at", early, "--as", "bank_early", "--node", target.name
        cube("volume", "restore", VOLUME, *options)
        (bank.team.checkout / "early.yaml").write_text(EARLY.format(image=bank.image, at=bank.path))
        cube("run", "--yes", "early.yaml")
        query = "psql", "-U", "bank", "-Atc", "select note from notes"
        assert cube("exec", "early.db.0", "--", *query).strip() == "early"
