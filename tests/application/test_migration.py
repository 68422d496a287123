"""Tests that the Django application moves from Docker Compose to Cube with its data.

The commands come from docs/guides/move-from-compose.md, with the job `shop` renamed to `notes`.
"""

import contextlib
import os
import pty
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.application.base_images import DJANGO, HERE, import_image
from tests.application.team import (
    COMMAND_TIMEOUT_S,
    HOSTS,
    PRODUCTION_PORT,
    Team,
    import_public_images,
)
from tests.documented.commands import logical_lines
from tests.documented.pages import ROOT, read_page
from tests.e2e.harness import wait_for
from tests.faults.networked import empty_hosts
from tests.support.programs import find_program, require

COMPOSE = find_program("docker-compose")
pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs"),
]

OLD_HOST = 3
KEYS = [f"note-{number}" for number in range(20)]


def shell(team: Team, line: str, answer: str = "") -> str:
    """Run a line on the old host, type `answer` on its terminal, and return the output."""
    print(f"$ {line}")
    line = line.replace("docker compose", shlex.quote(str(COMPOSE)))
    line = line.replace("cube ", f"{shlex.quote(sys.executable)} -m cube ")
    keyboard, terminal = pty.openpty()
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, keyboard)
        stack.callback(os.close, terminal)
        os.write(keyboard, f"{answer}\n".encode())
        done = subprocess.run(
            team.cluster.network.wrap(OLD_HOST, ["bash", "-o", "pipefail", "-c", line]),
            cwd=team.checkout,
            env=team.environment(DOCKER_BUILDKIT="0"),
            stdin=terminal,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
    print(done.stdout)
    assert done.returncode == 0
    return done.stdout


def follow_guide(team: Team, number: int, answer: str = "") -> str:
    blocks = read_page(ROOT / "docs/guides/move-from-compose.md").blocks
    block = [one for one in blocks if one.language == "console"][number]
    lines = [line.replace("shop", "notes") for _, line in logical_lines(block)]
    return "".join(shell(team, line, answer) for line in lines)


def shorten_waits(file: Path) -> None:
    text = re.sub(r"interval: \w+", "interval: 1s", file.read_text())
    text = text.replace("retries: 5", "retries: 60")
    quick = "    x-cube: {update: {min_healthy: 0s}}\n"
    file.write_text(re.sub(r"(?=    restart: )", quick, text))


def fill_under_compose(team: Team) -> None:
    shell(team, "docker compose up --build --wait db redis web worker nginx")
    for key in KEYS:
        assert team.request(PRODUCTION_PORT, "POST", f"/notes/{key}")[0] == 200
        assert team.request(PRODUCTION_PORT, "POST", f"/export/{key}")[0] == 202
    wait_for("the worker has stored every upload", lambda: has_upload(team, KEYS[-1]))
    shell(team, "docker compose exec -T redis redis-cli set session kept")


def has_upload(team: Team, key: str) -> bool:
    return team.request(PRODUCTION_PORT, "GET", f"/media/{key}.txt") == (200, f"{key}\n")


def check_data(team: Team) -> None:
    """Check that the rows and uploads are there, and that the application can add to them."""
    assert sorted(team.get_json(PRODUCTION_PORT, "/notes")) == sorted(KEYS)
    assert [key for key in KEYS if not has_upload(team, key)] == []
    assert team.request(PRODUCTION_PORT, "POST", "/notes/moved")[0] == 200
    assert team.request(PRODUCTION_PORT, "POST", "/export/moved")[0] == 202
    wait_for("the worker has stored a new upload", lambda: has_upload(team, "moved"))


@pytest.mark.variation
def test_application_keeps_its_rows_and_uploads_on_other_hosts_and_on_the_same_host(
    tmp_path: Path,
) -> None:
    require("apt-get", "docker", "rsync", "restic")
    with empty_hosts(len(HOSTS)) as cluster:
        team = Team(cluster, shutil.copytree(HERE / "notes", tmp_path / "notes"))
        shorten_waits(team.checkout / "compose.yaml")
        cluster.network.kill_engine(OLD_HOST)
        cluster.network.start_engine(OLD_HOST, "--net", "stock")
        import_image(cluster.network.engine(OLD_HOST), DJANGO)
        import_public_images(cluster)
        cluster.form(2)
        fill_under_compose(Team(cluster, team.checkout, request_host=OLD_HOST))

        follow_guide(team, 1)
        check_data(team)
        team.cube("rm", "notes", "--purge", "--yes")

        cluster.wait_ready(cluster.start(cluster.add(), cluster.agents[0]))
        cluster.wait_for("the old host has joined", lambda: cluster.all_ready(len(HOSTS)))
        assert "n3 has volume notes_pgdata from Docker Compose" in follow_guide(team, 0, "y")
        check_data(team)
        assert team.cube("exec", "notes/redis", "--", "redis-cli", "get", "session") == "kept\n"
        cluster.check_logs()
