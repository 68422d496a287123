"""Tests for the values of variables that are hidden in messages about a task."""

import pytest
from msgspec.structs import replace

from cube.model.job import JobSpec
from cube.model.security.variables import embedded_values
from tests.fakes.keys import stored_values
from tests.support.builders import World, group, job

pytestmark = pytest.mark.promise("P4")

LONG = "x " * 100
KEY = "-----BEGIN KEY-----\nMIIEvQIBADANBgkqhkiG9w0B\n-----END KEY-----"


def hidden(spec: JobSpec, text: str) -> str:
    world = World()
    [task] = world.running(spec)
    return stored_values(lambda: world.state).hide(task.id, text, 0)


@pytest.mark.parametrize(
    ("name", "value", "text", "expected"),
    [
        ("ANYTHING", "hunter2x", "-phunter2x is wrong", "-p(hidden) is wrong"),
        ("ANYTHING", "correct horse", "got correct  horse", "got (hidden)"),
        ("DB_PASSWORD", "secret", "secret is wrong", "(hidden) is wrong"),
        ("PIN", "4711", "4711 is wrong", "(hidden) is wrong"),
        ("ANYTHING", "p@ss/w0rd", "GET /?p=p%40ss%2Fw0rd", "GET /?p=(hidden)"),
        ("URL", "redis://:hunter@db", "AUTH hunter at db", "AUTH (hidden) at db"),
        ("TLS", KEY, "bad: MIIEvQIBADANBgkqhkiG9w0B", "bad: (hidden)"),
        ("ANYTHING", "sk_live_4eC39Hq", f"({LONG}sk_live_4e…)", f"({LONG}(hidden)…)"),
    ],
)
def test_value_that_may_be_a_password_is_hidden(
    name: str, value: str, text: str, expected: str
) -> None:
    assert hidden(job(groups={"g": group(env={name: value})}), text) == expected


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("DEBUG", "1", "exited with code 1"),
        ("REQUIRE_AUTH", "true", "true is not a number"),
        ("NODE_ENV", "production", "no production build"),
        ("LOG_LEVEL", "WARNING", "WARNING: disk full"),
        ("TOKEN_LIFETIME", "3600", "no response within 3600ms"),
        ("PGDATA", "/var/lib/postgresql/data", "cannot write /var/lib/postgresql/data"),
        ("HOST", "127.0.0.1:5432", "127.0.0.1:5432 refused"),
        ("URL", "http://localhost:8080/api", "cannot connect to localhost:8080"),
        ("POSTGRES_PASSWORD", "postgres", "cannot pull postgres:17"),
    ],
)
def test_ordinary_value_does_not_garble_a_message(name: str, value: str, text: str) -> None:
    assert hidden(job(groups={"g": group(env={name: value}, image="postgres:17")}), text) == text


def test_value_inside_a_command_is_hidden_once_the_job_lists_it() -> None:
    spec = job(groups={"g": group(command=("serve", "-phunter"), env={"A": "whole-1"})})
    values = embedded_values(spec, ["hunter", "whole-1", "unused-1"])
    assert values == ("hunter",)
    assert hidden(replace(spec, confidential=values), "hunter whole-1") == "(hidden) (hidden)"


@pytest.mark.parametrize(
    ("word", "expected"),
    [
        ("mysql -u root -phunter", "mysql (hidden)"),
        ("PGPASSWORD=hunter", "PGPASSWORD=(hidden)"),
        ("npm start", "npm start"),
        ("/opt/App-2.1/run_it", "/opt/App-2.1/run_it"),
    ],
)
def test_arguments_in_a_programs_name_are_hidden(word: str, expected: str) -> None:
    spec = job(groups={"g": group(command=(word,))})
    assert hidden(spec, f'exec: "{word}": not found') == f'exec: "{expected}": not found'
