"""Tests that a team can follow two guides with the Django application on three hosts.

The commands come from GUIDES, with the job `shop` renamed to `notes`.
"""

import contextlib
import json
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import docker
import pytest

from tests.application.base_images import NGINX
from tests.application.team import COMMAND_TIMEOUT_S, HOSTS, PRODUCTION_PORT, Team, new_team
from tests.documented.commands import PROMPT
from tests.documented.pages import ROOT, read_page
from tests.e2e.harness import wait_for
from tests.faults.networks import CLIENTS
from tests.support.programs import require
from tests.support.servers.receivers import webhook

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.docker, pytest.mark.timeout(1200)]

GUIDES = ("docs/guides/everyday-tasks.md", "docs/guides/notifications.md")
FILES = ("-f", "compose.yaml", "-f", "compose.test.yaml")
# Frequent checks keep the deploys short. A new value of DEPLOY replaces only the web tasks.
OVERRIDE = """
services:
  db:
    healthcheck: {interval: 3s, retries: 20}
  web:
    environment: {DEPLOY: "${DEPLOY:-0}"}
    healthcheck: {interval: 3s}
    x-cube:
      update: {min_healthy: 1s}
"""
AUTOSCALE = """
services:
  web:
    deploy:
      resources:
        reservations: {cpus: "0.25"}
    x-cube:
      autoscale: {min: 1, max: 2, cpu: 0.2}
"""
STATUS_PAGE = f"""
name: status
services:
  page:
    image: {NGINX}
    ports: ["8082:80"]
    command:
      - sh
      - -c
      - |
        echo 'server {{ listen 80; return 200 fine; }}' >/etc/nginx/conf.d/default.conf
        exec nginx -g 'daemon off;'
"""


class Reader:
    """A member of the team who types the guide's commands into a shell on the first host."""

    def __init__(self, team: Team) -> None:
        self.team = team
        self.commands = [
            line.removeprefix(PROMPT).replace("shop", "notes")
            for guide in GUIDES
            for block in read_page(ROOT / guide).blocks
            for line in block.lines
            if line.startswith(PROMPT)
        ]
        self.untried = set(self.commands)

    @contextlib.contextmanager
    def start(
        self, part: str, *changes: tuple[str, str], terminal: int | None = None
    ) -> Iterator[subprocess.Popen[str]]:
        """Start the one command that contains `part`, and kill it on exit if it still runs.

        Each of `changes` is a regular expression and its replacement in the command.
        """
        [command] = {command for command in self.commands if part in command}
        self.untried.discard(command)
        for pattern, replacement in changes:
            command = re.sub(pattern, replacement, command)
        print(PROMPT + command)
        command = re.sub("^cube", f"{shlex.quote(sys.executable)} -m cube", command)
        with subprocess.Popen(
            self.team.cluster.network.wrap(1, ["sh", "-c", f"exec {command}"]),
            cwd=self.team.checkout,
            env=self.team.environment(
                PGPASSWORD=(self.team.checkout / "secrets" / "db_password").read_text().strip()
            ),
            stdin=terminal or subprocess.PIPE,
            stdout=terminal or subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, part: str, *changes: tuple[str, str], stdin: str = "", code: int = 0) -> str:
        """Run a command as start() does, and return its combined stdout and stderr."""
        with self.start(part, *changes) as process:
            output = process.communicate(stdin, COMMAND_TIMEOUT_S)[0]
        print(output)
        assert process.returncode == code
        return output


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    require("psql", "pg_dump")
    with new_team(tmp_path, CUBE_CLUSTER_AGENT_GRACE="0s") as made:  # a killed agent is reported
        yield made


@pytest.mark.variation
def test_team_can_do_every_task_in_the_guides_to_everyday_tasks_and_notifications(
    team: Team,
) -> None:
    reader = Reader(team)
    deploy(team)
    create_a_superuser_on_a_terminal(reader)
    load_data_from_standard_input(reader)
    run_a_long_command(reader)
    query_and_dump_the_database(reader)
    read_a_crash_after_five_deploys(reader)
    scale_with_the_load(reader)
    deploy_as_the_dashboard_does(team)
    get_notified_of_a_dead_node(reader)
    purge(reader)
    assert not reader.untried
    team.cluster.check_logs()


def deploy(team: Team) -> None:
    (team.checkout / "compose.test.yaml").write_text(OVERRIDE)
    team.cube("run", "--build", *FILES)


def read_until(descriptor: int, expected: str) -> str:
    """Read from a pipe or a terminal until `expected` has appeared, and return what was read."""
    received = b""
    while expected.encode() not in received:
        part = os.read(descriptor, 4096)
        assert part, received
        received += part
    return received.decode()


def containers(team: Team) -> dict[str, str]:
    """Return the names of the tasks' containers, running or not, and the engine of each."""
    found: dict[str, str] = {}
    for engine in map(team.cluster.network.engine, HOSTS):
        with contextlib.closing(docker.APIClient(base_url=engine)) as client:
            found |= {one["Names"][0][1:]: engine for one in client.containers(all=True)}
    return found


def jobs(team: Team) -> list[str]:
    return [job["name"] for job in team.cluster.agents[0].get("/v1/jobs")["items"]]


def create_a_superuser_on_a_terminal(reader: Reader) -> None:
    answers = {"Username": "ada", "Email": "", "Password:": "s3cret", "(again):": "s3cret"}
    before = containers(reader.team).keys()
    screen, terminal = pty.openpty()
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, screen)
        process = stack.enter_context(reader.start("createsuperuser", terminal=terminal))
        os.close(terminal)
        for prompt, answer in answers.items():
            assert "s3cret" not in read_until(screen, prompt)
            os.write(screen, f"{answer}\r".encode())
        assert "s3cret" not in read_until(screen, "Superuser created successfully")
        assert process.wait(COMMAND_TIMEOUT_S) == 0
    assert "ada" in reader.run("cube exec", stdin="SELECT username FROM auth_user;").split()
    wait_for("the container is gone", lambda: containers(reader.team).keys() <= before)


def load_data_from_standard_input(reader: Reader) -> None:
    team = reader.team
    fixture = [{"model": "notes.note", "fields": {"key": "loaded"}}]
    (team.checkout / "products.json").write_text(json.dumps(fixture))
    assert "Installed 1 object(s)" in reader.run("loaddata")
    assert team.get_json(PRODUCTION_PORT, "/notes") == ["loaded"]
    script = "raise SystemExit(42)"
    team.cube("task", "run", "notes/web", "--", "./manage.py", "shell", "-c", script, code=42)


def run_a_long_command(reader: Reader) -> None:
    task = r"notes\.web\.run\d+"
    name = re.findall(task, reader.run("--detach"))[0]
    with reader.start("logs -f", (task, name)) as process:
        assert process.stdout is not None
        read_until(process.stdout.fileno(), "indexing 1 notes")
    reader.run("task stop", (task, name))
    wait_for("only the service runs", lambda: len(reader.team.cluster.tasks("web")) == 1)


def query_and_dump_the_database(reader: Reader) -> None:
    with reader.start("port-forward") as process:
        assert process.stdout is not None
        read_until(process.stdout.fileno(), "forwarding 127.0.0.1:15432 to notes.db.0:5432")
        assert "loaded" in reader.run("psql -h", stdin="SELECT key FROM notes_note;").split()
        reader.run("pg_dump")
        assert "the port is already in use" in reader.run("port-forward", code=5)
        process.send_signal(signal.SIGINT)
        process.wait(COMMAND_TIMEOUT_S)
    assert "1\tloaded\n" in (reader.team.checkout / "notes.sql").read_text()


def read_a_crash_after_five_deploys(reader: Reader) -> None:
    team, last_words = reader.team, "POST /notes/before-the-crash"
    assert team.request(PRODUCTION_PORT, *last_words.split())[0] == 200
    wait_for("the request is logged", lambda: last_words in team.cube("logs", "notes/web"))
    [(name, engine)] = [
        (one.name, team.cluster.network.engine(agent.number))
        for agent in team.cluster.agents
        for one in team.cluster.containers(agent, "notes.web")
    ]
    with contextlib.closing(docker.APIClient(base_url=engine)) as client:
        # `docker kill` would count as an interruption, not as a crash.
        os.kill(client.inspect_container(name)["State"]["Pid"], signal.SIGKILL)
    wait_for("the crash is seen", lambda: any(task["restarts"] for task in team.tasks("web")))
    wait_for("the service is back", team.responds, COMMAND_TIMEOUT_S)
    for number in range(1, 6):
        team.cube("run", *FILES, DEPLOY=str(number))
    wait_for("the container is gone", lambda: name not in containers(team))
    assert last_words not in team.cube("logs", "notes/web")
    assert "killed by signal 9" in reader.run("ps notes --all")
    assert last_words in reader.run("--since 24h")
    assert last_words in reader.run("--failed")


def scale_with_the_load(reader: Reader) -> None:
    team = reader.team
    override = team.checkout / "compose.autoscale.yaml"
    override.write_text(AUTOSCALE)
    assert "local volume" in team.cube("run", *FILES, "-f", override.name, code=2)
    override.write_text(AUTOSCALE + "    volumes: !reset []\n")
    team.cube("run", "--yes", *FILES, "-f", override.name)
    assert len(team.cluster.homes("web")) == 1
    with team.load(pause_s=0.01) as report:
        wait_for("two tasks serve", lambda: len(team.cluster.homes("web")) == 2, COMMAND_TIMEOUT_S)
        wait_for(
            "both tasks receive requests",
            lambda: len({team.get_json(PRODUCTION_PORT, "/")["container"] for _ in range(4)}) == 2,
        )
    assert (report["failed"], report["missing"]) == (0, 0)
    assert "scaled from 1 to 2 tasks" in reader.run("cube why")
    # With the guide's maximum, the load that has just ended could start 20 containers.
    reader.run("cube update", ("--max 20", "--max 3"))
    wait_for("three tasks serve", lambda: len(team.cluster.homes("web")) == 3, COMMAND_TIMEOUT_S)


def deploy_as_the_dashboard_does(team: Team) -> None:
    def send(path: str, text: str, condition: dict[str, str]) -> tuple[int, Any]:
        headers = {"Content-Type": "application/yaml", **condition}
        with contextlib.closing(team.cluster.agents[1].connection(60)) as connection:
            status, body, _ = connection.ask("POST", f"{path}?origin=files", text.encode(), headers)
        print(status, body)
        return status, body

    def serves() -> bool:
        with contextlib.suppress(OSError):
            return team.request(8082, "GET", "/") == (200, "fine")
        return False

    status, problem = send("/v1/jobs/plan", (team.checkout / "compose.yaml").read_text(), {})
    assert (status, "cube run" in json.dumps(problem)) == (422, True)
    status, plan = send("/v1/jobs/plan", STATUS_PAGE, {})
    assert (status, plan["version"], plan["groups"]["page"]["create"]) == (200, 0, 1)
    assert jobs(team) == ["notes"]
    assert send("/v1/jobs", STATUS_PAGE, {"If-None-Match": "*"})[1]["version"] == 1
    assert send("/v1/jobs", STATUS_PAGE.replace("8082", "8083"), {"If-None-Match": "*"})[0] == 412
    wait_for("the page is served", serves, COMMAND_TIMEOUT_S)


def get_notified_of_a_dead_node(reader: Reader) -> None:
    cluster = reader.team.cluster
    with contextlib.ExitStack() as stack:
        with cluster.network.outside():
            hook = stack.enter_context(webhook(CLIENTS))
        address = f"{CLIENTS}:{hook.port}"
        reader.run("notify add phone", (r"ntfys://\S+", f"json://{address}/hook"))
        reader.run("notify test")
        assert len(hook.messages) == 1
        reader.run("--heartbeat", (r"https://\S+", f"http://{address}/alive"))
        wait_for("a heartbeat arrives", lambda: "/alive" in hook.pings, COMMAND_TIMEOUT_S)
        listed = reader.run("notify ls")
        assert "phone" in listed and "/hook" not in listed

        victim = cluster.agents[2]
        # The long grace period of this cluster has not ended when the message is sent.
        down = f"{victim.name} is not responding"
        victim.kill()
        wait_for(down, lambda: down in hook.titles, COMMAND_TIMEOUT_S)
        cluster.wait_ready(cluster.start(victim))
        wait_for("it is over", lambda: f"resolved: {down}" in hook.titles, COMMAND_TIMEOUT_S)
        print(hook.messages)
        assert hook.titles[1:] == [down, f"resolved: {down}"]
        assert f"try: cube node show {victim.name}" in hook.messages[1][1]


def purge(reader: Reader) -> None:
    team = reader.team

    def left() -> set[str]:
        """Return what the hosts' engines and the cluster still hold of the application."""
        names = set(containers(team))
        for engine in map(team.cluster.network.engine, HOSTS):
            with contextlib.closing(docker.APIClient(base_url=engine)) as client:
                names |= {volume["Name"] for volume in client.volumes()["Volumes"] or ()}
        for kind in ("secret", "config", "image", "volume"):
            names |= set(team.cube(kind, "ls").split())
        return {name for name in names if "notes" in name}

    assert "notes_pgdata" in reader.run("--purge", (" --yes", ""), code=2)
    assert {"notes_pgdata", "notes_db_password"} <= left()
    reader.run("--purge")
    wait_for("nothing is left", lambda: not left())
    assert jobs(team) == ["status"]
