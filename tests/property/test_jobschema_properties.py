"""Property tests that the JSON schema accepts every job that Cube parses or renders."""

from typing import Any

import jsonschema_rs
from hypothesis import given, settings

from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.jobfile.schema import job_schema
from cube.model.errors import BadConfig
from tests.support.examples import examples
from tests.support.properties.jobfile import jobs

VALIDATOR = jsonschema_rs.Draft202012Validator(job_schema())


def schema_errors(tree: object) -> list[str]:
    return [f"{error.instance_path} {error.message}" for error in VALIDATOR.iter_errors(tree)]


@settings(max_examples=examples(200), deadline=None)
@given(jobs())
def test_schema_accepts_valid_job_with_or_without_explicit_defaults(tree: dict[str, Any]) -> None:
    try:
        spec = parse_tree(tree)
    except BadConfig:
        return
    assert schema_errors(tree) == []
    assert schema_errors(render(spec)) == []


def test_schema_rejects_jobs_that_the_parser_rejects() -> None:
    group = {"image": "x", "count": 1}
    job = {"name": "shop", "type": "service", "groups": {"web": group}}
    assert schema_errors(job) == []
    wrongs: tuple[dict[str, Any], ...] = (
        {"name": "Shop"}, {"type": "x"}, {"priority": 101}, {"groups": {}}, {"group": {}},
        {"groups": {"web": group | {"cuont": 1}}}, {"groups": {"web": group | {"stop_timeout": "10 s"}}},
        {"groups": {"web": group | {"mounts": [{"type": "volum"}]}}},
    )  # fmt: skip
    for wrong in wrongs:
        assert schema_errors(job | wrong), wrong
