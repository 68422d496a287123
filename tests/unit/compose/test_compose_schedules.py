"""Tests of converting a service that has a schedule."""

from typing import Any

import pytest

from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import job_toml
from cube.model.job import CronSpec, Overlap
from tests.unit.compose.composing import composed, errors

Tree = dict[str, Any]
CRON = {"schedule": "@daily", "timezone": "Europe/Berlin", "overlap": "replace"}


def project(clean: Tree, web: Tree | None = None, **top: Any) -> Tree:
    x_cube = {"cron": CRON, **clean.get("x-cube", {})}
    services = {"web": {"image": "web", **(web or {})}}
    services["clean"] = {"image": "web", **clean, "x-cube": x_cube}
    return {"name": "shop", "services": services, **top}


@pytest.mark.parametrize(
    ("keys", "ignored"),
    [
        ({}, ""),
        ({"restart": "no", "depends_on": ["web"]}, ""),
        ({"deploy": {"replicas": 0}}, ""),
        ({"scale": 1, "expose": [80]}, ""),
        ({"network_mode": "service:web"}, ""),
        ({"x-cube": {"time_limit": "1h"}}, ""),
        ({"restart": "always"}, "restart"),
        ({"ports": ["80:80"]}, "ports"),
        ({"healthcheck": {"test": "true"}}, "healthcheck"),
    ],
)
def test_scheduled_service_becomes_a_group_without_tasks(keys: Tree, ignored: str) -> None:
    found = composed(project(keys, {"ports": ["80:80"]}))
    group = found.spec.groups["clean"]
    assert group.cron == CronSpec("0 0 * * *", "Europe/Berlin", Overlap.REPLACE)
    assert (group.count, group.ports, group.checks, group.restart.policy) == (0, {}, (), "never")
    noted = [note.partition(":")[0] for note in found.notes if "schedule" in note]
    assert noted == ([f"services.clean.{ignored}"] if ignored else [])
    assert parse_tree(render(found.spec)) == found.spec
    assert parse_toml(job_toml(found.spec).encode()) == found.spec


@pytest.mark.parametrize(
    ("file", "path", "problem"),
    [
        (
            project({"deploy": {"replicas": 2}}),
            "clean.deploy.replicas",
            "conflicts with x-cube.cron",
        ),
        (
            project({"deploy": {"mode": "global"}}),
            "clean.deploy.mode",
            "conflicts with x-cube.cron",
        ),
        (project({"x-cube": {"at_most_one": True}}), "clean.x-cube.at_most_one", "conflicts"),
        (project({"pre_start": [{"command": "true"}]}), "clean.pre_start", "conflicts"),
        (project({"x-cube": {"cron": {}}}), "clean.x-cube.cron.schedule", "is required"),
        (project({"x-cube": {"cron": "@daily"}}), "clean.x-cube.cron", "must be"),
        (
            project({"x-cube": {"cron": {"schedule": "61 * * * *"}}}),
            "clean.x-cube.cron.schedule",
            "invalid minute",
        ),
        (project({}, {"depends_on": ["clean"]}), "web.depends_on", "nothing can wait for it"),
        (
            project({}, {"depends_on": {"clean": {"condition": "service_completed_successfully"}}}),
            "web.depends_on",
            "nothing can wait for it",
        ),
        (project({}, {"network_mode": "service:clean"}), "web.network_mode", "runs on a schedule"),
        (project({}, **{"x-cube": {"type": "batch"}}), "clean.x-cube.cron", "job of type batch"),
    ],
)
def test_impossible_schedule_is_an_error(file: Tree, path: str, problem: str) -> None:
    assert problem in errors(file)[f"services.{path}"]


def test_schedule_at_the_top_of_a_project_points_to_the_service() -> None:
    file = {"name": "shop", "x-cube": {"cron": CRON}, "services": {"web": {"image": "web"}}}
    assert "services.NAME.x-cube.cron" in errors(file)["x-cube.cron"]
