"""Property tests that converting any Compose file returns a job or raises a readable BadConfig.

Every resulting job must also survive a round trip through TOML.
"""

import copy
import json
from pathlib import Path
from typing import Any

import hypothesis.strategies as st
from hypothesis import HealthCheck, given, settings

from cube.compose.assemble import ComposeFile
from cube.compose.keys import SECTIONS
from cube.compose.project import Composed, FilesWanted, parse_project
from cube.compose.surroundings import ProjectInputs
from cube.compose.yamltext import yaml_documents
from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import job_toml
from cube.model.errors import BadConfig
from tests.support.examples import examples

FILES = sorted((Path(__file__).parents[1] / "unit" / "compose" / "files").glob("*.yaml"))
TREES: list[Any] = [yaml_documents(path.read_bytes())[0] for path in FILES]
KEYS = sorted({key for keys in SECTIONS.values() for key in keys})
TEXTS = st.one_of(
    st.sampled_from(
        ["${A}", "${A:-b}", "$", "80:80", "1-2", "/a:/b:ro", "a:b", "10s", "64m", "host", "all", "web",
         "global", "node.id==a", "on-failure:3", "-1", "true", "NONE", "service:x", "~", "../x"]
    ),
    st.text(max_size=8),
)  # fmt: skip
ANYTHING: st.SearchStrategy[Any] = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), TEXTS),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(st.one_of(st.sampled_from(KEYS), TEXTS), inner, max_size=4),
    ),
    max_leaves=12,
)
AROUND = ProjectInputs("/srv", "/home/x", "shop", {"A": "a"}, {".env": None})


def check_parses(data: bytes, *others: bytes, around: ProjectInputs | None = None) -> None:
    files = tuple(
        ComposeFile(content, name, name)
        for content, name in zip((data, *others), "abc", strict=False)
    )
    for where in (AROUND, ProjectInputs()) if around is None else (around,):
        check_files_parse(files, where)


def check_files_parse(files: tuple[ComposeFile, ...], around: ProjectInputs) -> None:
    try:
        found = parse_project(files, around)
    except BadConfig as bad:
        for error in bad.errors:
            assert error.path
            assert error.problem
            assert len(str(error)) < 2_000
            assert "\n" not in str(error)
            assert str(error).encode()
        return
    if isinstance(found, FilesWanted):
        assert around.directory
        return
    assert isinstance(found, Composed)
    assert parse_tree(render(found.spec)) == found.spec
    assert parse_toml(job_toml(found.spec).encode()) == found.spec
    assert all(": " in note and len(note) < 2_000 for note in found.notes)


@given(st.sampled_from(TREES), st.data())
@settings(max_examples=examples(300), deadline=None, suppress_health_check=list(HealthCheck))
def test_mutated_compose_file_yields_job_or_config_error(tree: Any, data: Any) -> None:
    tree = copy.deepcopy(tree)
    node = tree
    while True:
        keys = list(node) if isinstance(node, dict) else list(range(len(node)))
        key = data.draw(st.sampled_from(keys)) if keys else None
        if key is None or not isinstance(node[key], dict | list) or data.draw(st.booleans()):
            break
        node = node[key]
    if isinstance(node, dict) and (key is None or data.draw(st.booleans())):
        key = data.draw(st.sampled_from(KEYS))
    if key is not None:
        node[key] = data.draw(ANYTHING)
    check_parses(json.dumps(tree).encode())


@given(ANYTHING)
@settings(max_examples=examples(150), deadline=None, suppress_health_check=list(HealthCheck))
def test_arbitrary_service_definition_yields_job_or_config_error(tree: object) -> None:
    check_parses(json.dumps({"services": {"web": tree}, "networks": tree}).encode())


@given(
    st.one_of(st.binary(max_size=200), st.text(alphabet="[]{}:-&*!|>'\"#,\n ab<0$", max_size=80))
)
@settings(max_examples=examples(400), deadline=None)
def test_arbitrary_bytes_as_compose_file_yield_job_or_config_error(data: bytes | str) -> None:
    check_parses(data if isinstance(data, bytes) else data.encode())


TAGS = st.sampled_from(["", "", "", "!reset ", "!override "])


@given(
    st.sampled_from(TREES), st.sampled_from(KEYS), ANYTHING, TAGS, ANYTHING,
    st.sampled_from(["o.yaml", "./o.yaml", "c", 1]),
)  # fmt: skip
@settings(max_examples=examples(300), deadline=None, suppress_health_check=list(HealthCheck))
def test_arbitrary_overrides_includes_and_extends_yield_job_or_config_error(
    tree: Any, word: str, value: Any, tag: str, other: Any, file: Any
) -> None:
    name = next(iter(tree["services"]))
    with_includes = {"include": [file, {"path": [file], "env_file": file}], **tree}
    hole: Any = {
        "services": {name: {word: "HOLE"}, "new": {"extends": {"service": "web", "file": file}}}
    }
    over = json.dumps({**hole, word: "HOLE"}).replace('"HOLE"', f"{tag}{json.dumps(value)}")
    base_file = json.dumps({"services": {"web": value, "x": other}, word: other}).encode()
    neighbor_files = {
        ".env": None,
        "o.yaml": base_file,
        "./o.yaml": base_file,
        "c": b"A=b",
        "sub/.env": None,
    }
    around = ProjectInputs("/srv", "/home/x", "shop", {"A": "a"}, neighbor_files)
    for first in (tree, with_includes):
        check_parses(json.dumps(first).encode(), over.encode(), around=around)
