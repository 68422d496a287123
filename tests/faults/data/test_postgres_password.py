"""Tests that rotate the password of a protected database on three hosts, with a visitor."""

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.application.base_images import DJANGO, POSTGRES, import_image
from tests.application.team import PRODUCTION_PORT
from tests.faults.data.postgres import VOLUME, Bank, finished_second, new_bank

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1500)]

WORKS, DENIED, NO_SERVER = 200, 500, 503
WEB = f"""
import http.server, os, psycopg
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            psycopg.connect(os.environ["DATABASE_URL"], connect_timeout=10).close()
            self.send_response({WORKS})
        except psycopg.Error as error:
            self.send_response({DENIED} if "password" in str(error) else {NO_SERVER})
        self.end_headers()
http.server.ThreadingHTTPServer(("", 8000), Page).serve_forever()
"""
COMPOSE = f"""
name: bank
services:
  db:
    image: {POSTGRES}
    environment: {{POSTGRES_USER: bank, POSTGRES_PASSWORD: "${{DB_PASSWORD}}"}}
    ports: ["5432:5432"]
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {{test: pg_isready -h localhost -U bank, interval: 5s}}
  migrate:
    image: {POSTGRES}
    entrypoint: [sh, -c, 'psql "$$DATABASE_URL" -c "select pg_sleep(3)"']
    environment: &url {{DATABASE_URL: "postgres://bank:${{DB_PASSWORD}}@db/bank"}}
    depends_on: {{db: {{condition: service_healthy}}}}
  web:
    image: {DJANGO}
    command: [python3, "${{PROGRAM:-/web.py}}"]
    init: true
    environment: *url
    volumes: ["./web.py:/web.py:ro"]
    ports: ["{PRODUCTION_PORT}:8000"]
    deploy: {{replicas: 2}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
volumes:
  db:
    x-cube: {{max_loss: 1m}}
"""


def deploy(bank: Bank, password: str, code: int = 0, **variables: str) -> None:
    (bank.team.checkout / ".env").write_text(f"DB_PASSWORD={password}\n")
    bank.team.cube("run", "--yes", "compose.yaml", code=code, **variables)


def visit(bank: Bank) -> int:
    try:
        return bank.team.request(PRODUCTION_PORT, "GET", "/")[0]
    except OSError:
        return 0


@contextlib.contextmanager
def visitor_is_never_denied(bank: Bank, what: str) -> Iterator[None]:
    """Visit the site throughout, and print for how long it has failed."""
    visits: list[tuple[int, float]] = []
    stopping = threading.Event()

    def keep_visiting() -> None:
        while not stopping.wait(0.1):
            began = time.monotonic()
            visits.append((visit(bank), time.monotonic() - began + 0.1))

    (thread := threading.Thread(target=keep_visiting)).start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
    spans = itertools.groupby(visits, key=lambda one: one[0])
    print(f"{what}:", [(status, round(sum(one[1] for one in span), 1)) for status, span in spans])
    assert DENIED not in dict(visits)
    assert WORKS in dict(visits)


def expect(bank: Bank, password: str, *, refused: str) -> None:
    bank.password = password
    bank.sql("select 1")
    bank.password = refused
    assert not bank.try_sql("select 1")
    bank.password = password
    guests = "select count(*) from pg_hba_file_rules where address ^@ '10.'"
    bank.wait("no address is trusted", lambda: bank.sql(guests) == "0" or None)
    bank.wait("the site works", lambda: visit(bank) == WORKS or None)


@pytest.mark.variation
def test_password_follows_the_version_through_a_rollback_a_restore_and_a_failover(
    tmp_path: Path,
) -> None:
    with new_bank(tmp_path) as bank:
        cube = bank.team.cube
        for agent in bank.team.cluster.agents:
            import_image(bank.team.cluster.network.engine(agent.number), DJANGO)
        (tmp_path / "web.py").write_text(WEB)
        (tmp_path / "compose.yaml").write_text(COMPOSE)
        (repository := tmp_path / "backups").mkdir()
        cube("cluster", "settings", f"volume_repository={repository}")
        deploy(bank, "first")
        bank.wait_until_in_sync()
        bank.wait("a base backup is made", lambda: bank.volume().get("backup"))
        expect(bank, "first", refused="second")
        before = finished_second(bank.sql)

        with visitor_is_never_denied(bank, "failed rotation"):
            deploy(bank, "second", code=1, PROGRAM="/missing.py")
        expect(bank, "first", refused="second")
        with visitor_is_never_denied(bank, "rotation"):
            deploy(bank, "second")
        expect(bank, "second", refused="first")

        cube("volume", "restore", VOLUME, "--at", before, "--yes")
        expect(bank, "second", refused="first")
        home, _, third = bank.wait_until_in_sync()
        bank.team.request_host = third.number
        bank.pull_plug(home)
        expect(bank, "second", refused="first")
