"""Whatever the reader takes is valid by the schema, and so is what it writes out."""

from __future__ import annotations

from typing import Any

import jsonschema_rs
from hypothesis import given, settings

from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.jobfile.schema import job_schema
from cube.model.errors import BadConfig
from tests.property.test_jobfile_properties import jobs
from tests.support.examples import examples

VALIDATOR = jsonschema_rs.Draft202012Validator(job_schema())


def faults(tree: object) -> list[str]:
    return [f"{error.instance_path} {error.message}" for error in VALIDATOR.iter_errors(tree)]


@settings(max_examples=examples(200), deadline=None)
@given(jobs())
def test_a_job_is_valid_as_it_was_written_and_with_every_default(tree: dict[str, Any]) -> None:
    try:
        spec = parse_tree(tree)
    except BadConfig:
        return
    assert faults(tree) == []
    assert faults(render(spec)) == []


def test_what_no_reader_takes_is_not_valid() -> None:
    group = {"image": "x", "count": 1}
    job = {"name": "shop", "type": "service", "groups": {"web": group}}
    assert faults(job) == []
    wrongs: tuple[dict[str, Any], ...] = (
        {"name": "Shop"}, {"type": "x"}, {"priority": 101}, {"groups": {}}, {"group": {}},
        {"groups": {"web": group | {"cuont": 1}}}, {"groups": {"web": group | {"stop_timeout": "10 s"}}},
        {"groups": {"web": group | {"mounts": [{"type": "volum"}]}}},
    )  # fmt: skip
    for wrong in wrongs:
        assert faults(job | wrong), wrong
