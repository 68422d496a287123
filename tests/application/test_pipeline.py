"""Tests that the recipes in docs/guides/pipelines.md deploy a running project and its previews.

Each run starts from a fresh clone, knows only the stored values, and reaches only the API's port and
the sites. The test plays the part of the CI provider: it fills in the expressions and runs the steps.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tests.application.base_images import POSTGRES, import_image
from tests.application.team import COMMAND_TIMEOUT_S, HOSTS, Team
from tests.contract.private_engine import private_engine
from tests.documented.pages import ROOT, read_page
from tests.e2e.harness import wait_for
from tests.faults.networked import networked
from tests.faults.traffic.proxies import IMAGE, import_proxy
from tests.support.hosts.debian_server import write_files

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs("caddy", "curl", "git", "restic", "rsync"),
    pytest.mark.timeout(1200),
]

WAIT_S = 180.0
ACTION_PATH = ROOT / ".github/actions/deploy"
ACTION = yaml.safe_load((ACTION_PATH / "action.yml").read_text())
_, INSTALL, DEPLOY = ACTION["runs"]["steps"]
COMMAND, WORKFLOW, GITLAB, PREVIEW_DOTENV = (
    block.text for block in read_page(ROOT / "docs/guides/pipelines.md").blocks
)
COMPOSE = f"""
name: notes
x-cube: {{max_loss: 1m}}
services:
  web:
    build: .
    command: httpd -f -p 8000 -h /www
    stop_grace_period: 1s
    volumes: [uploads:/www/uploads, ./motd:/www/motd:ro]
    expose: ["8000"]
    x-cube: {{ingress: "${{SITE:-notes.example.com}}"}}
  db:
    image: {POSTGRES}
    environment:
      POSTGRES_USER: notes
      POSTGRES_PASSWORD: ${{DB_PASSWORD}}
    volumes: [db:/var/lib/postgresql/data]
    healthcheck: {{test: pg_isready -h localhost -U notes, interval: 1s}}
volumes:
  db:
  uploads:
"""
FILES = {
    "compose.yaml": COMPOSE,
    "Dockerfile": "FROM busybox\nCOPY version /www/\n",
    "motd": "hello",
    ".env": "DB_PASSWORD='correct $horse'\n",
    ".gitignore": ".env\n",
}


def expand(templates: Mapping[str, str], context: Mapping[str, str]) -> dict[str, str]:
    """Replace each of GitHub's `${{ expression }}` with its value in `context`."""
    return {
        name: re.sub(r"\$\{\{ (.*?) \}\}", lambda found: context[found[1]], template)
        for name, template in templates.items()
    }


@dataclass
class Runner:
    """A machine outside the cluster, with its own Docker Engine and the `stored` values."""

    team: Team
    home: Path
    engine: str
    stored: dict[str, str]

    def install(self) -> None:
        environment = os.environ | {
            "PYTHON": sys.executable,
            "RUNNER_TEMP": str(self.home),
            "GITHUB_ACTION_PATH": str(ACTION_PATH),
        }
        subprocess.run(["bash", "-ec", INSTALL["run"]], env=environment, check=True)

    def shell(self, script: str, variables: Mapping[str, str], code: int = 0) -> str:
        """Run a script in a fresh clone, check its exit code, and return its output."""
        clone = tempfile.mkdtemp(dir=self.home)
        subprocess.run(["git", "clone", "--quiet", self.team.checkout, clone], check=True)
        environment = {
            "PATH": f"{self.home}/cube/bin:{os.environ['PATH']}",
            "HOME": tempfile.mkdtemp(dir=self.home),
            "RUNNER_TEMP": str(self.home),
            "DOCKER_HOST": self.engine,
        }
        with self.team.cluster.network.outside():
            done = subprocess.run(
                ["bash", "-eo", "pipefail", "-c", script],
                cwd=clone,
                env={**environment, **variables},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=COMMAND_TIMEOUT_S,
                check=False,
            )
        print(done.stdout)
        assert done.returncode == code
        return done.stdout

    def github(self, job: str, *, is_closed: bool = False, code: int = 0, **changes: str) -> str:
        """Run a job of the guide's workflow, with `changes` to the action's inputs."""
        context = {
            f"{kind}.{name}": value
            for kind in ("vars", "secrets")
            for name, value in self.stored.items()
        }
        context["github.event.number"] = "12"
        context["github.event.action == 'closed'"] = json.dumps(is_closed)
        given = (
            expand(yaml.safe_load(WORKFLOW)["jobs"][job]["steps"][-1]["with"], context) | changes
        )
        assert given.keys() <= ACTION["inputs"].keys()
        inputs = {
            f"inputs.{name}": given[name] if name in given else declared["default"]
            for name, declared in ACTION["inputs"].items()
        }
        return self.shell(DEPLOY["run"], expand(DEPLOY["env"], inputs), code)

    def gitlab(self, job: str) -> None:
        self.shell("\n".join(yaml.safe_load(GITLAB)[job]["script"]), self._gitlab_variables())

    def as_preview(self, command: str, code: int = 0) -> str:
        token = {"CUBE_TOKEN": self.stored["CUBE_PREVIEW_TOKEN"]}
        return self.shell(command, self._gitlab_variables() | token, code)

    def _gitlab_variables(self) -> dict[str, str]:
        files = {name: self.stored[name] for name in ("CUBE_CACERT", "DOTENV", "PREVIEW_DOTENV")}
        write_files(self.home, files)
        paths = {name: str(self.home / name) for name in files}
        return self.stored | paths | {"CI_MERGE_REQUEST_IID": "12"}


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[Runner]:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(networked(len(HOSTS)))
        for host in HOSTS:
            import_image(cluster.network.engine(host), POSTGRES)
            import_proxy(cluster.network.engine(host))
        repository = tempfile.mkdtemp(dir=tmp_path)
        settings = (f"ingress_image={IMAGE}", f"volume_repository={repository}")
        cluster.cube("cluster", "settings", *settings)
        with cluster.network.outside():
            engine = stack.enter_context(private_engine("--net", "stock"))
            ports = {agent.address.rpartition(":")[2] for agent in cluster.agents} | {"443"}
            firewall = f"""table ip runner {{ chain out {{
                type filter hook output priority filter
                oif != lo tcp dport != {{ {", ".join(ports)} }} reject
            }}; }}"""
            subprocess.run(["nft", firewall], check=True)
        team = Team(cluster, tmp_path / "notes")
        write_files(team.checkout, FILES)
        stored = {"DOTENV": FILES[".env"], "PREVIEW_DOTENV": PREVIEW_DOTENV}
        yield Runner(team, Path(tempfile.mkdtemp(dir=tmp_path)), engine.host, stored)


def test_pipeline_deploys_a_running_project_and_previews_that_cannot_reach_it(
    runner: Runner,
) -> None:
    team = runner.team
    commit(team, "1")
    team.cube("run", "--build", "compose.yaml")
    sql(team, "create table notes as select 'before' as key")
    team.cube("exec", "notes/web", "--", "sh", "-c", "echo real >/www/uploads/photo")
    wait_for("it is backed up", lambda: team.cluster.try_cube("volume", "backup", "notes"), WAIT_S)
    started_at = sql(team, "select pg_postmaster_start_time()")

    # No registry is reachable, so both applications need the hosts' own image of PostgreSQL.
    runner.stored |= json.loads(team.cluster.cube(*COMMAND.split()[1:], "--yes", "-o", "json"))
    team.cube("app", "grant", "notes-pr", "registry=local")
    sql(team, "insert into notes values ('after')")
    runner.install()
    commit(team, "2")
    assert "DB_PASSWORD" in runner.github("production", dotenv="", code=2)
    runner.github("production")
    await_page(team, "notes", "version", "2")
    assert sql(team, "select pg_postmaster_start_time()") == started_at

    # From here on, the repository has a .env of its own, with a default that the file needs.
    compose = COMPOSE.replace("period: 1s", "period: ${GRACE:?}")
    write_files(team.checkout, {"compose.yaml": compose, ".env": "GRACE=1s", ".gitignore": ""})
    commit(team, "3")
    runner.github("preview")
    await_page(team, "notes-pr-12", "version", "3")
    assert page(team, "notes-pr-12", "uploads/photo") == ""
    attack_production(runner)
    assert page(team, "notes", "version") == "2"
    for _ in range(2):
        runner.github("preview", is_closed=True)
    wait_for("the preview is gone", lambda: "notes-pr" not in inventory(team), WAIT_S)

    inserted_by = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    for job in ("preview", "remove", "production"):
        runner.gitlab(job)
    await_page(team, "notes", "version", "3")

    # The only backup is from before the handover, and the WAL continues across it.
    team.cube("exec", "notes/web", "--", "mv", "/www/uploads/photo", "/www/uploads/lost")
    team.cube("volume", "restore", "notes_uploads", "--yes")
    team.cube("volume", "restore", "notes_db", "--at", inserted_by, "--yes")
    await_page(team, "notes", "uploads/photo", "real")
    assert sql(team, "select key from notes").split() == ["before", "after"]


def attack_production(runner: Runner) -> None:
    database = runner.team.tasks("db")[0]
    runner.github("preview", preview="notes", code=6)
    runner.github("preview", preview="notes", is_closed=True)
    assert "app grant" not in runner.github("preview", dotenv="DB_PASSWORD=x", code=6)
    for command in ("logs notes", "exec notes/db -- env", "volume history notes_db"):
        runner.as_preview(f"cube {command}", code=4)
    url = f"https://${{CUBE_ADDR%%,*}}/v1/nodes/{database['node_id']}/volumes/notes_db"
    curl = 'curl -s --cacert "$CUBE_CACERT" -H "Authorization: Bearer $CUBE_TOKEN"'
    assert json.loads(runner.as_preview(f"{curl} -X DELETE {url}"))["status"] == 403
    for job, code in (("notes-pr-12", 0), ("notes", 2)):
        address = runner.team.cluster.address_of(f"{job}.db")
        runner.as_preview(f"cube exec notes-pr-12/db -- pg_isready -h {address}", code)


def commit(team: Team, version: str) -> None:
    (team.checkout / "version").write_text(version)
    script = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm change"
    subprocess.run(["sh", "-c", script], cwd=team.checkout, check=True)


def sql(team: Team, statement: str) -> str:
    return team.cube("exec", "notes/db", "--", "psql", "-U", "notes", "-Atc", statement)


def page(team: Team, project: str, path: str) -> str:
    """Return a page of the project's site, or "" if the request fails."""
    network = team.cluster.network
    url = f"https://{project}.example.com/{path}"
    command = ["curl", "-fsk", "-m10", "--noproxy", "*", "--connect-to", f"::{network.address(2)}:"]
    with network.outside():
        done = subprocess.run([*command, url], capture_output=True, text=True, check=False)
    return done.stdout.strip()


def await_page(team: Team, project: str, path: str, text: str) -> None:
    wait_for(f"{project} serves {text}", lambda: page(team, project, path) == text, WAIT_S)


def inventory(team: Team) -> str:
    """List what the cluster stores, and the containers, volumes and networks of each engine."""
    cluster = team.cluster
    lists = [cluster.cube(kind, "ls") for kind in ("job", "volume", "image", "config", "secret")]
    for host in HOSTS:
        docker = ("docker", "--host", cluster.network.engine(host))
        commands = (("ps", "--all"), ("volume", "ls"), ("network", "ls"))
        lists += (cluster.run(host, *docker, *command) for command in commands)
    print(*lists)
    return "".join(lists)
