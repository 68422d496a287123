"""Tests that advice and errors about a compose job use the keys of a compose file."""

from typing import Any

import pytest

from cube.compose.keys import SECTIONS, Support
from cube.jobfile import keys
from cube.model.diagnostics import refusals
from cube.model.spelling import COMPOSE, JOB_FILE, Spelling
from cube.scheduler.advice import start_failure_advice
from tests.unit.compose.composing import service_errors

SPELLING = Spelling(COMPOSE, "my-shop", {"my-db": "my_db"})


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("groups.a-b.resources.memory", "services.a-b.deploy.resources.reservations.memory"),
        ("groups.vote.ports.80.publish", "services.vote.ports"),
        ("groups.web.mounts[0]", "services.web.volumes"),
        ("groups.my-db", "services.my_db"),
        ("groups.groups.count", "services.groups.deploy.replicas"),
        ("groups.web.env.A", "services.web.environment.A"),
        ("groups.web.ulimits.nofile", "services.web.ulimits.nofile"),
        ("groups.web.docker", "services.web"),
        ("groups.web.docker.init", "services.web.init"),
        ("groups.web.docker.metadata", "services.web.x-cube.docker.metadata"),
        ("groups.web.update.order", "services.web.deploy.update_config.order"),
        ("groups.web.update.deadline", "services.web.x-cube.update.deadline"),
        ("groups.web.restart.delay", "services.web.deploy.restart_policy.delay"),
        ("groups.web.on_partition", "services.web.x-cube.on_partition"),
        ("volumes.my-shop_data.max_loss", "volumes.data.x-cube.max_loss"),
        ("volumes.my_shop_data.external", "volumes.data.external"),
        ('volumes."a.b".standby', "volumes.a.b.x-cube.standby"),
        ("volumes.a.b.keep.daily", "volumes.a.b.x-cube.keep.daily"),
        ("secrets.password", "secrets.password"),
        ("cron.schedule", "x-cube.cron.schedule"),
    ],
)
def test_path_is_spelled_for_the_format_of_the_file(path: str, expected: str) -> None:
    assert SPELLING.path(path) == expected
    assert JOB_FILE.path(path) == path


@pytest.mark.parametrize(
    "code",
    sorted(
        {
            *refusals.IMAGE_ERRORS,
            *refusals.KEYS,
            *refusals.BAD_OPTION,
            refusals.IMAGE_PLATFORM,
            refusals.PORT_TAKEN,
        }
    ),
)
def test_advice_after_a_failed_start_names_the_service(code: str) -> None:
    advice = "\n".join(start_failure_advice(code, "my-db", SPELLING) or ())
    assert "services.my_db" in advice
    assert "groups." not in advice
    assert "job file" not in advice


def group_keys() -> list[str]:
    tables = ("docker", "placement", "resources", "restart", "update")
    inner = [
        f"{table}.{key}" for table in tables for key in keys.SECTIONS[f"groups.X.{table}"].keys
    ]
    return [*(key for key in keys.GROUP.keys if key not in tables), *inner]


@pytest.mark.parametrize("key", group_keys())
def test_every_key_of_a_group_becomes_a_key_that_the_compose_reader_honours(key: str) -> None:
    path = SPELLING.key(key)
    if path != f"x-cube.{key}":
        section, _, last = path.rpartition(".")
        assert SECTIONS[section or "service"][last].support is Support.HONOURED


@pytest.mark.parametrize(
    ("tree", "expected"),
    [
        ({"scale": 2, "x-cube": {"at_most_one": True}}, "deploy.replicas: 1"),
        ({"deploy": {"mode": "global", "replicas": 2}}, " deploy.replicas"),
        ({"mem_limit": "10m", "mem_reservation": "20m"}, "deploy.resources.reservations.memory: "),
        ({"x-cube": {"autoscale": {}}}, "max: 10"),
        ({"x-cube": {"time_limit": "1h"}}, "x-cube.one_shot: true"),
        ({"restart": "always", "x-cube": {"one_shot": True}}, 'restart: "always"'),
        ({"network_mode": "host", "x-cube": {"internal": True}}, " network_mode"),
        ({"x-cube": {"checks": {"type": "tcp"}}}, "use a list"),
    ],
)
def test_validation_error_uses_compose_keys(tree: dict[str, Any], expected: str) -> None:
    found = "\n".join(service_errors(tree).values())
    assert expected in found
    assert " = " not in found


def test_validation_error_quotes_a_value_unchanged() -> None:
    found = service_errors({"x-cube": {"on_partition": "count = 1"}})
    assert '"count = 1"' in found["services.web.x-cube.on_partition"]
