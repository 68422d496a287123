"""Tests that a project with `include` means what it means to Docker Compose.

Docker Compose flattens each project into one file, which must give the same job as the project.
"""

import subprocess
from pathlib import Path

import pytest

from tests.support.programs import find_program
from tests.unit.compose.composing import read

COMPOSE = find_program("docker-compose")
CONFIG_S = 60
MAIN = "compose.yaml"
OVERRIDE = "override.yaml"

pytestmark = pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs")

INCLUDED = {
    "db/db.yaml": """
services:
  db:
    image: postgres:15
    command: [postgres, -c, fsync=on]
    environment: {A: included, B: included}
    ports: ["5432:5432"]
    cap_add: [SYS_NICE]
    volumes: [data:/data, ./state:/state]
    networks: [back]
    healthcheck: {test: [CMD, "true"], interval: 5s}
volumes: {data: {name: included-data}}
networks: {back: }
""",
    "other.yaml": "services: {db: {image: other, user: other, environment: {A: other, C: other}}}",
    "nested/nested.yaml": """
include: [../db/db.yaml]
services: {db: {user: nested, environment: {B: nested}, volumes: [./more:/more]}}
""",
    "app/app.yaml": "services: {app: {build: {context: src, args: {A: included}}}}",
    "app/args.yaml": "services: {app: {build: {args: {B: added}}}}",
    "app/bare.yaml": "services: {app: {build: {args: {A: included}}}}",
    "nested/app.yaml": "{include: [../app/app.yaml], services: {app: {build: {target: last}}}}",
    "waits.yaml": """
include: [db/db.yaml]
services: {web: {image: web, depends_on: {db: {condition: service_healthy}}}}
""",
    "configs.yaml": """
services: {web: {image: web, configs: [site]}}
configs: {site: {content: included}}
""",
}
DB = "include: [db/db.yaml]\n"
PROJECTS = {
    "added setting": [DB + "services: {db: {shm_size: 256mb}}"],
    "replaced settings": [DB + "services: {db: {image: postgres:16, command: postgres}}"],
    "merged maps": [DB + "services: {db: {environment: [B=own], healthcheck: {retries: 9}}}"],
    "merged lists": [DB + "services: {db: {ports: ['81:81'], cap_add: [SYS_NICE, NET_ADMIN]}}"],
    "replaced mount": [DB + "services: {db: {volumes: [./own:/state]}}"],
    "empty service": [DB + "services: {db: {}}"],
    "reset key": [DB + "services: {db: {ports: !reset [], environment: {A: !reset null}}}"],
    "overridden key": [DB + "services: {db: {ports: !override ['81:81']}}"],
    "reset service": [DB + "services: {db: !reset null, web: {image: web}}"],
    "overridden service": [DB + "services: {db: !override {image: own}}"],
    "overridden section": [DB + "services: !override {web: {image: web}}"],
    "renamed volume": [DB + "volumes: {data: {name: own-data}}"],
    "repeated volume": [DB + "volumes: {data: }"],
    "reset volume": [DB + "volumes: {data: !reset null}"],
    "overridden volume": [DB + "volumes: {data: !override {}}"],
    "external volume": [DB + "volumes: {data: {external: true}}"],
    "internal network": [DB + "networks: {back: {internal: true}}"],
    "replaced config": ["include: [configs.yaml]\nconfigs: {site: {content: own}}"],
    "Cube's options": [
        DB
        + "services: {db: {x-cube: {disposable: true}}}\nvolumes: {data: {x-cube: {max_loss: off}}}"
    ],
    "two includes": ["include: [db/db.yaml, other.yaml]"],
    "two includes, reversed": ["include: [other.yaml, db/db.yaml]"],
    "two includes and a reset": [
        "include: [db/db.yaml, other.yaml]\nservices: {db: {environment: !override {D: own}}}"
    ],
    "nested include": ["include: [nested/nested.yaml]\nservices: {db: {hostname: own}}"],
    "diamond": ["include: [nested/nested.yaml, waits.yaml]"],
    "short dependency": ["include: [waits.yaml]\nservices: {web: {depends_on: [db]}}"],
    "extended service": [DB + "services: {copy: {extends: db, ports: !reset [], user: copy}}"],
    "extending service": [DB + "services: {base: {image: base, user: base}, db: {extends: base}}"],
    "override file": [DB, "services: {db: {shm_size: 256mb, ports: !reset []}}"],
    "service reset in an override file": [
        DB + "services: {web: {image: web}}",
        "services: {db: !reset null}",
    ],
    "include in an override file": ["services: {db: {image: first, user: first}}", DB],
    "build arguments": ["include: [app/app.yaml]\nservices: {app: {build: {args: {B: own}}}}"],
    "default build context": ["include: [app/bare.yaml]\nservices: {app: {build: {target: a}}}"],
    "nested build": ["include: [nested/app.yaml]"],
    "build in a list of paths": ["include: [{path: [app/app.yaml, app/args.yaml]}]"],
    "extended build": ["services: {app: {extends: {file: app/bare.yaml, service: app}}}"],
}


def flattened(directory: Path, named: dict[str, str]) -> str:
    """Return the project as one file, according to Docker Compose."""
    for path, text in (INCLUDED | named).items():
        (directory / path).parent.mkdir(exist_ok=True)
        (directory / path).write_text(text)
    files = [f"--file={path}" for path in named]
    done = subprocess.run(
        [str(COMPOSE), "-p", "shop", *files, "config", "--no-normalize"],
        capture_output=True,
        cwd=directory,
        env={},
        text=True,
        timeout=CONFIG_S,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.replace(str(directory), ".")


@pytest.mark.parametrize("project", PROJECTS)
def test_included_files_merge_as_in_docker_compose(project: str, tmp_path: Path) -> None:
    named = dict(zip((MAIN, OVERRIDE), PROJECTS[project], strict=False))
    expected = read({MAIN: flattened(tmp_path, named)})
    found = read(named, INCLUDED)
    assert found.spec == expected.spec
    assert found.builds == expected.builds
    assert [value.data for value in found.to_store] == [value.data for value in expected.to_store]
