"""Helpers for unit/manager/test_project_verdicts.py, which other tests use too."""

from pathlib import Path

import yaml

from tests.support.compose_cluster import Tree, service

POSTGRES = service("postgres:17", "tables:/var/lib/postgresql/data")
MARIADB = service("mariadb:11", "tables:/var/lib/mysql")
MIGRATED = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}


def write(directory: Path, web: Tree, top: Tree) -> str:
    tree = {"name": "shop", "services": {"web": web}, "volumes": {"uploads": {}}, **top}
    (directory / "app.conf").write_text("settings")
    (directory / "compose.yaml").write_text(yaml.safe_dump(tree))
    return str(directory / "compose.yaml")
