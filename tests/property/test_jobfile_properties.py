"""Property tests that any input parses to a JobSpec or raises BadConfig.

Every JobSpec must also survive being rendered and parsed again.
"""

import copy
import json
from collections.abc import Callable
from typing import Any

import hypothesis.strategies as st
import msgspec
from hypothesis import HealthCheck, given, settings

from cube.jobfile.one_task import book_task
from cube.jobfile.read import parse_json, parse_toml, parse_tree
from cube.jobfile.render import diff, render
from cube.jobfile.toml import job_toml
from cube.jobfile.warnings import warnings
from cube.model.errors import BadConfig, ConfigError
from cube.model.job import (
    JobSpec,
    Protocol,
)
from cube.model.spelling import JOB_FILE
from tests.support.examples import examples
from tests.support.properties.jobfile import (
    jobs,
)

SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=9),
    st.integers(min_value=10**400, max_value=10**401),
    st.dates(),
    st.binary(max_size=3),
    st.sampled_from(["docker", "http", "10s", "a", "==", "in", "matches", "(" * 50, "\ud800"]),
)
KEYS = st.one_of(
    st.sampled_from(["name", "type", "groups", "web", "command", "checks", "ports", "env", "cron"]),
    st.text(max_size=5),
    st.integers(),
    st.none(),
)
ANYTHING = st.recursive(
    SCALARS,
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(KEYS, inner, max_size=4)),
    max_leaves=20,
)


def outcome(parse: Callable[[Any], JobSpec], source: object) -> JobSpec | list[ConfigError]:
    try:
        return parse(source)
    except BadConfig as bad:
        return bad.errors


def check_parses(tree: object) -> None:
    spec = outcome(parse_tree, tree)
    if isinstance(spec, JobSpec):
        assert parse_tree(render(spec)) == spec
        assert parse_toml(job_toml(spec).encode()) == spec
        warnings(spec, JOB_FILE)
        return
    assert spec
    for error in spec:
        assert error.path and error.problem
        assert len(str(error)) < 2_000
        assert "\n" not in str(error)
        assert str(error).encode()


@given(jobs())
@settings(max_examples=examples(150), deadline=None, suppress_health_check=list(HealthCheck))
def test_valid_job_survives_toml_json_and_msgpack_round_trips(tree: dict[str, Any]) -> None:
    spec = parse_tree(tree)
    assert parse_tree(render(spec)) == spec
    assert parse_json(json.dumps(render(spec)).encode()) == spec
    assert parse_toml(job_toml(spec).encode()) == spec
    assert diff(render(spec), render(spec)) == []
    packed = msgspec.msgpack.encode(spec)  # the encoding used in the Raft log
    assert msgspec.msgpack.decode(packed, type=JobSpec) == spec


@given(jobs(), st.data())
@settings(max_examples=examples(250), deadline=None, suppress_health_check=list(HealthCheck))
def test_mutated_job_file_yields_spec_or_config_error(tree: dict[str, Any], data: Any) -> None:
    tree = copy.deepcopy(tree)
    node: Any = tree
    while True:
        keys = list(node) if isinstance(node, dict) else list(range(len(node)))
        key = data.draw(st.sampled_from(keys)) if keys else None
        if key is None or not isinstance(node[key], dict | list) or data.draw(st.booleans()):
            break
        node = node[key]
    if isinstance(node, dict) and (key is None or data.draw(st.booleans())):
        key = data.draw(KEYS)
    if key is not None:
        node[key] = data.draw(ANYTHING)
    check_parses(tree)


@given(ANYTHING)
@settings(max_examples=examples(200), deadline=None)
def test_arbitrary_nested_data_as_job_file_yields_spec_or_config_error(tree: object) -> None:
    check_parses(tree)
    check_parses({"name": "a", "type": "service", "groups": tree})
    check_parses({"name": "a", "type": "cron", "cron": tree, "groups": {"web": tree}})


@given(st.one_of(st.binary(max_size=200), st.text(alphabet="[]{}\".=,#\n\\'ab0", max_size=80)))
@settings(max_examples=examples(400), deadline=None)
def test_arbitrary_bytes_as_job_file_yield_spec_or_config_error(data: bytes | str) -> None:
    raw = data if isinstance(data, bytes) else data.encode()
    for parse in (parse_toml, parse_json, book_task):
        assert outcome(parse, raw)


@given(
    st.fixed_dictionaries({"Task": st.fixed_dictionaries({}, optional={
        "ID": SCALARS, "Name": SCALARS, "Image": st.one_of(st.just("img"), SCALARS),
        "Cpu": SCALARS, "Memory": SCALARS, "ExposedPorts": ANYTHING, "RestartPolicy": SCALARS,
        "PortBindings": st.one_of(st.just({"80/tcp": "80"}), ANYTHING), "HealthCheck": SCALARS,
    })})
)  # fmt: skip
@settings(max_examples=examples(200), deadline=None)
def test_parsing_arbitrary_input_as_a_legacy_api_task_yields_a_spec_or_a_config_error(
    tree: object,
) -> None:
    spec = outcome(book_task, tree)
    if isinstance(spec, JobSpec):
        assert parse_tree(render(spec)) == spec
    else:
        assert not [error.path for error in spec if error.path.startswith("groups.")]


def test_udp_port_spec_is_unchanged_after_being_rendered_and_parsed() -> None:
    port = {"target": 53, "host": 53, "protocol": Protocol.UDP.value}
    tree = {"name": "a", "type": "service", "groups": {"g": {"image": "i", "ports": {"d": port}}}}
    spec = parse_tree(tree)
    assert parse_tree(render(spec)) == spec
