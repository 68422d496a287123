"""Read a project with `docker compose config`, the source of all of the campaign's expectations.

Nothing here may use Cube's own parser, or the campaign would never test what that parser drops.
"""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from tests.support.programs import find_program

COMPOSE = find_program("docker-compose") or "docker-compose"
CONFIG_S = 60


class InvalidProjectError(Exception):
    """Docker Compose rejects the project."""


class Port(msgspec.Struct):
    target: int
    published: str = ""  # a number or a range; empty if the engine chooses
    host_ip: str = ""
    protocol: str = "tcp"
    mode: str = "ingress"


class Volume(msgspec.Struct):
    type: str
    target: str
    source: str = ""
    read_only: bool = False
    volume: dict[str, Any] = {}


class Attachment(msgspec.Struct):
    aliases: list[str] = []


class Healthcheck(msgspec.Struct):
    test: list[str] = []


class Placement(msgspec.Struct):
    constraints: list[str] = []


class Deploy(msgspec.Struct):
    replicas: int = 1
    labels: dict[str, str] = {}
    placement: Placement = msgspec.field(default_factory=Placement)


class Service(msgspec.Struct):
    """The keys of a service that the campaign uses, in Compose's normalized form."""

    image: str = ""
    command: list[str] | None = None
    entrypoint: list[str] | None = None
    user: str = ""
    working_dir: str = ""
    container_name: str = ""
    hostname: str = ""
    network_mode: str = ""
    scale: int | None = None
    environment: dict[str, str | None] = {}
    labels: dict[str, str] = {}
    networks: dict[str, Attachment | None] = {}
    links: list[str] = []
    depends_on: dict[str, dict[str, Any]] = {}
    ports: list[Port] = []
    expose: list[str] = []
    volumes: list[Volume] = []
    configs: list[dict[str, Any]] = []
    healthcheck: Healthcheck = msgspec.field(default_factory=Healthcheck)
    deploy: Deploy = msgspec.field(default_factory=Deploy)

    @property
    def check(self) -> list[str]:
        """Return the arguments of the health check, or an empty list if there is none."""
        kind, *words = self.healthcheck.test or ["NONE"]
        return ["sh", "-c", *words] if kind == "CMD-SHELL" else words

    @property
    def tcp_ports(self) -> list[int]:
        """Return the container's TCP ports from `ports` and `expose`, apart from ranges."""
        exposed = [one.removesuffix("/tcp") for one in self.expose]
        published = [port.target for port in self.ports if port.protocol == "tcp"]
        return list(dict.fromkeys([*published, *map(int, filter(str.isdigit, exposed))]))


class Project(msgspec.Struct):
    name: str
    services: dict[str, Service] = {}
    volumes: dict[str, dict[str, Any]] = {}
    configs: dict[str, dict[str, Any]] = {}

    @property
    def replicas(self) -> dict[str, int]:
        """Return the number of containers of each service that should keep running."""
        one_shots = {
            other
            for service in self.services.values()
            for other, how in service.depends_on.items()
            if how.get("condition") == "service_completed_successfully"
        }
        counts = {
            name: service.deploy.replicas if service.scale is None else service.scale
            for name, service in self.services.items()
        }
        return {name: count for name, count in counts.items() if count and name not in one_shots}


def decode_project(output: bytes) -> Project:
    """Decode the output of `docker compose config --format json`, which doubles each dollar sign."""
    return msgspec.json.decode(output.replace(b"$$", b"$"), type=Project)


def read_project(files: Sequence[Path]) -> Project:
    """Merge the files with Docker Compose. Raise InvalidProjectError if it rejects them."""
    done = subprocess.run(
        [COMPOSE, *(f"--file={file}" for file in files), "config", "--format", "json"],
        cwd=files[0].parent,
        capture_output=True,
        timeout=CONFIG_S,
        check=False,
    )
    if done.returncode:
        raise InvalidProjectError(done.stderr.decode().strip().rpartition("\n")[2])
    return decode_project(done.stdout)
