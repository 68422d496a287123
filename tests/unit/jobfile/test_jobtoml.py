"""Tests that job files written by Cube are short and parse back to the same job."""

import importlib.resources
from pathlib import Path

import pytest

from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.toml import job_toml

EXAMPLES = importlib.resources.files("cube") / "examples"
WHOLE_PAGE = Path(__file__).parents[1] / "whole_page.toml"


@pytest.mark.parametrize("name", ["hello", "shop", "batch", "everywhere", "nightly"])
def test_example_job_round_trips_through_toml_without_growing_much(name: str) -> None:
    text = (EXAMPLES / f"{name}.toml").read_text()
    spec = parse_toml(text.encode())
    written = job_toml(spec)
    assert parse_toml(written.encode()) == spec
    assert len(written.splitlines()) <= len(text.splitlines()) + 12


def test_comprehensive_job_file_round_trips_through_toml() -> None:
    spec = parse_toml(WHOLE_PAGE.read_bytes())
    assert parse_toml(job_toml(spec).encode()) == spec


def test_written_job_file_omits_defaults_and_uses_units() -> None:
    tree = {
        "name": "a",
        "type": "service",
        "priority": 50,
        "groups": {
            "b": {
                "count": 1,
                "image": "x",
                "stop_timeout": 90,
                "resources": {"cpu": 0.1, "memory": 128 << 20},
                "ports": {"http": {"target": 80, "host": 0}},
                "env": {"delay": "10", "memory": "5", "A=B": 'q"\x7f\n'},
                "mounts": [{"type": "tmpfs", "target": "/t", "read_only": False}],
            }
        },
    }
    with pytest.raises(Exception, match="is not a valid variable name"):
        parse_tree(tree)
    env = tree["groups"]["b"]["env"]  # type: ignore[index]
    env["A-B.c d"] = env.pop("A=B")
    spec = parse_tree(tree)
    assert job_toml(spec) == (
        'name = "a"\ntype = "service"\n\n[groups.b]\nimage = "x"\nstop_timeout = "90s"\n'
        '[groups.b.env]\ndelay = "10"\nmemory = "5"\n"A-B.c d" = "q\\"\\u007f\\n"\n'
        '[groups.b.resources]\ncpu = 0.1\nmemory = "128MiB"\n[groups.b.ports.http]\ntarget = 80\n'
        '[[groups.b.mounts]]\ntype = "tmpfs"\ntarget = "/t"\n'
    )
    assert parse_toml(job_toml(spec).encode()) == spec
