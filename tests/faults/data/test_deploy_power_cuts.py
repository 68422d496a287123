"""Tests that a protected project outlives its host at any moment of a deploy, with real servers."""

import json
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES
from tests.faults import clocks
from tests.faults.data.postgres import Bank, new_bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]

HOUR_MS = 3_600_000
TABLES = """
create table gates (release int);
create table steps (release int, step text);
create table visits (release int, has_file bool)
"""
# The migration waits halfway until the test opens its gate. It changes both kinds of data.
MIGRATE = """
set -e
until psql -c "insert into steps values ($$RELEASE, 'began')"; do sleep 0.2; done
until psql -Atc "table gates" | { while read n; do [ $$n = $$RELEASE ] && exit; done; false; }
do sleep 0.2; done
export PGCONNECT_TIMEOUT=60  # the rest is not repeated, and must not fail on a busy machine
echo >/files/migrated-$$RELEASE
psql -c "alter table visits add if not exists since_$$RELEASE int"
psql -c "insert into steps values ($$RELEASE, 'ended')"
"""
# A visit succeeds only with the release's column, and records whether the release's file is there.
SERVE = """
while sleep 0.2; do
  has_file=false
  [ -e /files/migrated-$$RELEASE ] && has_file=true
  psql -qc "insert into visits (release, has_file, since_$$RELEASE) values ($$RELEASE, $$has_file, 1)"
done
"""


def deploy(bank: Bank, release: int, *options: str) -> None:
    login = {"PGHOST": "db", "PGUSER": "bank", "PGPASSWORD": "secret", "PGCONNECT_TIMEOUT": "2"}
    application = {
        "image": POSTGRES,
        "environment": login | {"RELEASE": str(release), "PGDATA": "/nowhere"},
        "volumes": ["files:/files"],
        "tmpfs": ["/var/lib/postgresql/data"],
        "init": True,
        "x-cube": {"update": {"min_healthy": "1s"}},
    }
    services = {
        "db": {
            "image": POSTGRES,
            "environment": {"POSTGRES_USER": "bank", "POSTGRES_PASSWORD": "secret"},
            "ports": ["5432:5432"],
            "volumes": ["db:/var/lib/postgresql/data", "files:/import"],
            "restart": "always",
        },
        "migrate": {**application, "entrypoint": ["sh", "-c", MIGRATE], "depends_on": ["db"]},
        "web": {
            **application,
            "entrypoint": ["sh", "-c", SERVE],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
            "restart": "always",
        },
    }
    project = {
        "name": "bank",
        "x-cube": {"max_loss": "2m"},
        "services": services,
        "volumes": {"db": None, "files": None},
    }
    (bank.team.checkout / "compose.yaml").write_text(json.dumps(project))
    bank.team.cube("run", *options, "compose.yaml")


def wait_for_step(bank: Bank, release: int, step: str) -> None:
    query = f"select count(*) from steps where (release, step) = ({release}, '{step}')"
    bank.wait(f"migration {release} has {step}", lambda: bank.sql(query) != "0")


def wait_for_visit(bank: Bank, release: int) -> None:
    query = f"select count(*) from visits where release = {release}"
    before = int(bank.sql(query))
    bank.wait(f"release {release} serves", lambda: int(bank.sql(query)) > before)


def test_project_fails_over_whenever_its_host_loses_power_during_a_deploy(tmp_path: Path) -> None:
    if why := clocks.why_no_clocks():
        pytest.skip(why)
    clocks.build(tmp_path)
    clock = clocks.Clock(tmp_path, "all")
    clock.step(0)
    with new_bank(tmp_path, 0, **clock.environment) as bank:
        deploy(bank, 1, "--detach")
        bank.sql(TABLES, "insert into gates values (1)")
        wait_for_visit(bank, 1)
        with bank.writing():
            for release, moment in enumerate(("submitted", "migrating", "migrated"), start=2):
                home, standby, _ = bank.wait_until_in_sync()
                bank.wait_until_protected()
                open_gate = f"insert into gates values ({release})"
                deploy(bank, release, "--detach")
                if moment != "submitted":
                    wait_for_step(bank, release, "began")
                if moment == "migrating":
                    clock.step(HOUR_MS)  # the standby's copy must not seem an hour old
                if moment == "migrated":
                    bank.sql(open_gate)
                    wait_for_step(bank, release, "ended")
                bank.pull_plug(home)

                bank.wait_for_commit()
                assert bank.volume()["node_name"] == standby.name, moment
                bank.sql(open_gate)
                wait_for_visit(bank, release)
                bank.power_on(home)
        assert bank.sql("select distinct release from visits where not has_file") == ""
        bank.check_ledger()
