"""Tests that `cube run` keeps the data that the real Docker Compose has left on the hosts."""

import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.faults.engines import CHECKOUT
from tests.faults.networked import Networked, networked
from tests.support.programs import find_program

COMPOSE = find_program("docker-compose")
pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs"),
]

COMMAND_TIMEOUT_S = 180
# The engines of these hosts have no network for Docker Compose.
COMMON = """
x-service: &service
  image: busybox
  init: true
  network_mode: none
  command: sleep 900
  x-cube: {update: {min_healthy: 0s}}
"""
EVERY_KIND = f"""{COMMON}
services:
  my_db:
    <<: *service
    volumes:
      - data:/named
      - renamed:/renamed
      - outside:/external
      - /anonymous
      - /unused
      - {{type: volume, target: /with-options, volume: {{nocopy: true}}}}
  cache:
    <<: *service
    image: with-volume
    deploy: {{replicas: 2}}
  web:
    <<: *service
    deploy: {{replicas: 2}}
    volumes: [uploads:/uploads]
volumes:
  data:
  uploads:
  renamed: {{name: chosen}}
  outside: {{external: true}}
"""
DB_PATHS = "/named /renamed /external /anonymous /with-options"
ONE_VOLUME = f"""{COMMON}
services:
  db: {{<<: *service, volumes: [data:/data], user: "${{ACCOUNT:-0}}"}}
volumes: {{data: }}
"""
PREPARED_PATHS = f"""{COMMON}
services:
  app: {{<<: *service, user: "1000:1000", volumes: [./logs:/logs]}}
  proxy: {{<<: *service, volumes: [./acme.json:/acme.json]}}
"""


@dataclass
class Project:
    cluster: Networked
    directory: Path

    def run(self, host: int, *command: str, code: int = 0, **variables: str) -> str:
        """Run a command in the project's directory without a terminal, and return its output."""
        first = self.cluster.agents[0]
        where = {"CUBE_ADDR": first.address, "CUBE_DATA_DIR": str(first.directory)}
        done = subprocess.run(
            self.cluster.network.wrap(host, list(command)),
            cwd=self.directory,
            env={**os.environ, "PYTHONPATH": str(CHECKOUT), **where, **variables},
            input=(self.directory / "compose.yaml").read_text(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        print(f"$ {' '.join(command)}\n{done.stdout}")
        assert done.returncode == code
        return done.stdout

    def cube(self, *args: str, code: int = 0, **variables: str) -> str:
        return self.run(1, sys.executable, "-m", "cube", *args, code=code, **variables)

    def compose(self, host: int, *args: str) -> str:
        return self.run(host, str(COMPOSE), "--progress", "quiet", *args)

    def volumes(self, host: int) -> set[str]:
        return set(self.run(host, "docker", "volume", "ls", "--quiet").split())


@pytest.fixture(scope="module")
def cluster() -> Iterator[Networked]:
    with networked(2) as made:
        yield made
        made.check_logs()


def project_in(directory: Path, cluster: Networked, text: str) -> Project:
    directory.mkdir()
    (directory / "compose.yaml").write_text(text)
    return Project(cluster, directory)


def read_in(cluster: Networked, host: int, group: str, script: str) -> list[str]:
    """Return the sorted words that the script prints in the group's containers on the host."""
    containers = cluster.containers(cluster.agents[host - 1], group)
    return sorted(word for one in containers for word in one.run(script).split())


def test_every_kind_of_volume_is_taken_over_on_its_host_and_later_purged(
    cluster: Networked, tmp_path: Path
) -> None:
    project = project_in(tmp_path / "My_Old.Shop", cluster, EVERY_KIND)
    for host in (1, 2):
        build = "printf 'FROM busybox\nVOLUME /data' | docker build -qt with-volume -"
        project.run(host, "sh", "-c", build, DOCKER_BUILDKIT="0")
    assert "no node has the external volume outside" in project.cube("run", "compose.yaml", code=5)
    project.run(2, "docker", "volume", "create", "outside")
    project.compose(2, "up", "--detach")
    write = f"for d in {DB_PATHS}; do echo $d >$d/row; done; mkdir /named/rabbit@$(hostname)"
    project.compose(2, "exec", "-T", "my_db", "sh", "-c", write)
    project.compose(2, "exec", "-T", "web", "sh", "-c", "echo photo >/uploads/row")
    for index in "12":
        write = f"echo key{index} >/data/row"
        project.compose(2, "exec", "-T", "--index", index, "cache", "sh", "-c", write)
    host_name = project.compose(2, "exec", "-T", "my_db", "hostname").strip()

    assert "my_oldshop-my_db-1" in project.cube("run", "--yes", "compose.yaml", code=5)
    project.compose(2, "stop")
    planned = project.cube("plan", "-o", "wide", "compose.yaml", code=1)
    assert "n2 has volume my_oldshop_data from Docker Compose" in planned
    assert re.findall(r"^\S+\.\d +– +(n\d)$", planned, re.M) == ["n2"] * 5
    refusal = project.cube("run", "--format", "compose", "-", code=2)
    assert "n2 has /anonymous of my-db.0 from Docker Compose" in refusal
    assert f'set hostname: "{host_name}"' in refusal
    assert "/unused" not in refusal
    with contextlib.closing(cluster.agents[0].connection(60)) as connection:
        headers = {"Content-Type": "application/yaml"}
        path = "/v1/jobs?project=my_oldshop&accept_defaults=true"
        answer = connection.ask("POST", path, EVERY_KIND.encode(), headers)
    assert (answer[0], "would start empty" in answer[1]["detail"]) == (409, True)
    assert json.loads(project.cube("volume", "ls", "-o", "json"))["items"] == []

    assert "docker compose down" in project.cube("run", "--yes", "compose.yaml")
    project.compose(2, "down")
    read = f"for d in {DB_PATHS}; do cat $d/row; done"
    assert read_in(cluster, 2, "my-old-shop.my-db", read) == sorted(DB_PATHS.split())
    assert read_in(cluster, 2, "my-old-shop.cache", "cat /data/row") == ["key1", "key2"]
    assert read_in(cluster, 2, "my-old-shop.web", "cat /uploads/row") == ["photo", "photo"]
    assert "Docker Compose" not in project.cube("run", "compose.yaml")

    before = project.volumes(2)
    project.cube("rm", "my-old-shop", "--purge", "--yes")
    purged = before - project.volumes(2)
    assert len(purged) >= 4 and "outside" not in purged


@pytest.mark.variation
def test_data_on_two_hosts_needs_a_choice_and_outlives_a_failed_deploy(
    cluster: Networked, tmp_path: Path
) -> None:
    project = project_in(tmp_path / "twice", cluster, ONE_VOLUME)
    for host in (1, 2):
        project.compose(host, "run", "--rm", "-T", "db", "sh", "-c", f"echo from{host} >/data/row")
    assert "several nodes: n1, n2" in project.cube("run", "--yes", "compose.yaml", code=5)
    project.cube("node", "cordon", "n1")
    project.cube("run", "--yes", "compose.yaml", code=1, ACCOUNT="no-such-user")
    project.cube("node", "uncordon", "n1")

    project.cube("rm", "twice", "--yes")
    project.compose(2, "up", "--detach")
    assert "twice-db-1" in project.cube("run", "compose.yaml", code=5)
    project.compose(2, "down")
    project.cube("run", "compose.yaml")
    assert read_in(cluster, 2, "twice.db", "cat /data/row") == ["from2"]
    project.cube("rm", "twice", "--purge", "--yes")
    assert ["twice_data" in project.volumes(host) for host in (1, 2)] == [True, False]


@pytest.mark.variation
def test_empty_directory_keeps_its_owner_and_empty_file_its_mode(
    cluster: Networked, tmp_path: Path
) -> None:
    project = project_in(tmp_path / "prepared", cluster, PREPARED_PATHS)
    (project.directory / "logs").mkdir()
    os.chown(project.directory / "logs", 1000, 1000)
    (project.directory / "acme.json").touch(0o600)
    project.cube("run", "compose.yaml")
    write = "touch /logs/a && stat -c %u:%g /logs"
    assert project.cube("exec", "prepared/app", "--", "sh", "-c", write) == "1000:1000\n"
    assert project.cube("exec", "prepared/proxy", "--", "stat", "-Lc%a", "/acme.json") == "600\n"
