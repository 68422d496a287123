"""Tests for what `cube plan` prints about a compose file, and for typical mistakes in `x-cube`."""

from pathlib import Path

import pytest

from tests.fakes.served import served
from tests.support.command_line import cube, cube_alone

NOTES = """
name: notes
services:
  web:
    image: web
    restart: unless-stopped
    environment: {DATABASE_URL: "postgres://notes:${DB_PASSWORD}@db/notes"}
    command: serve --password=${DB_PASSWORD}
    expose: ["8000"]
    deploy: {replicas: 2}
    x-cube: {ingress: notes.example.com}
  db:
    image: postgres:17
    environment: {POSTGRES_USER: notes, POSTGRES_PASSWORD: "${DB_PASSWORD}"}
    ports: ["5433:5432", "53:53/udp"]
    volumes: [db:/data]
    healthcheck: {test: pg_isready -U notes, interval: 5s}
volumes:
  db: {}
"""


def write(directory: Path, text: str = NOTES, password: str = "correct-horse") -> Path:
    (directory / "compose.yaml").write_text(text)
    (directory / ".env").write_text(f"DB_PASSWORD={password}\n")
    return directory


def rows(plan: str) -> set[str]:
    lines = plan.splitlines()
    return {" ".join(line.split()) for line in lines if line.startswith(("  +", "  -", "  ~"))}


async def test_plan_of_a_new_project_shows_only_what_the_file_says(tmp_path: Path) -> None:
    async with served() as api:
        plan = (await cube(api, "plan", "-o", "wide", "compose.yaml", cwd=write(tmp_path))).out
        as_json = (await cube(api, "plan", "-o", "json", "compose.yaml", cwd=tmp_path)).out
    assert rows(plan) == {
        "+ services.db.environment.POSTGRES_PASSWORD (hidden)",
        "+ services.db.environment.POSTGRES_USER notes",
        "+ services.db.healthcheck.interval 5s",
        "+ services.db.healthcheck.test pg_isready -U notes",
        "+ services.db.image postgres:17",
        "+ services.db.ports 53:53/udp",
        "+ services.db.ports 5433:5432",
        "+ services.db.volumes /data: volume notes_db",
        '+ services.web.command ["serve", "--password=(hidden)"]',
        "+ services.web.deploy.replicas 2",
        "+ services.web.environment.DATABASE_URL (hidden)",
        "+ services.web.expose 8000",
        "+ services.web.image web",
        '+ services.web.x-cube.ingress ["notes.example.com"]',
    }
    assert "\nSERVICE " in plan
    assert "confidential" not in as_json


async def test_plan_of_an_update_hides_both_passwords_but_no_change(tmp_path: Path) -> None:
    text = NOTES.replace("5433", "5434").replace("5s", "30s").replace("replicas: 2", "replicas: 1")
    text = text.replace("image: web", "image: web\n    security_opt: [no-new-privileges]")
    async with served() as api:
        await cube(api, "run", "--detach", "compose.yaml", cwd=write(tmp_path))
        plan = (await cube(api, "plan", "compose.yaml", cwd=write(tmp_path, text, "staple-9"))).out
    command = '["serve", "--password=(hidden)"]'
    assert rows(plan) == {
        "~ services.db.environment.POSTGRES_PASSWORD (hidden) → (hidden)",
        "~ services.db.healthcheck.interval 5s → 30s",
        "~ services.db.ports.5432.publish 5433 → 5434",
        f"~ services.web.command {command} → {command}",
        "~ services.web.deploy.replicas 2 → 1",
        "~ services.web.environment.DATABASE_URL (hidden) → (hidden)",
        '~ services.web.security_opt [] → ["no-new-privileges"]',
    }


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("db: {}", "db: {x-cube: {standby: postgres}}", "has been replaced by max_loss"),
        ("volumes: [", "x-cube: {backup: 1h}\n    volumes: [", "to volumes.NAME.x-cube"),
        ("volumes: [", "x-cube: {max_loss: 1m}\n    volumes: [", "at the top of the file"),
        ("name: notes", "x-cube: {backup: 1h}", "to volumes.NAME.x-cube"),
        ('expose: ["8000"]', "", 'add expose: ["PORT"]'),
        ('["8000"]', '["8000", "9000"]', "list only the site's port in expose"),
    ],
)
def test_mistake_in_the_cube_extension_says_what_to_write(
    tmp_path: Path, old: str, new: str, expected: str
) -> None:
    write(tmp_path, NOTES.replace(old, new))
    done = cube_alone("job", "validate", "compose.yaml", cwd=tmp_path)
    assert done.code == 2
    assert expected in done.err
    assert "accepted: " not in done.err
    assert "try: docs/reference/x-cube.md" in done.err
