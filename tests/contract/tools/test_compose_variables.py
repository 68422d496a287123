"""Tests that generated env files and interpolations give the values that Docker Compose gives."""

import json
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cube.compose.dotenv import read_dotenv
from cube.compose.interpolate import Interpolation
from cube.model.parsing.tree_reader import Errors
from tests.support.programs import find_program

COMPOSE = find_program("docker-compose")
VARIABLES = {"S": "s$S}", "E": ""}
EXAMPLES = 100

pytestmark = pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs")


def text_of(*pieces: str) -> st.SearchStrategy[str]:
    return st.lists(st.sampled_from(pieces), max_size=5).map("".join)


def joined(*parts: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    return st.tuples(*parts).map("".join)


def one_of(*pieces: str) -> st.SearchStrategy[str]:
    return st.sampled_from(pieces)


TEMPLATES = st.recursive(
    text_of("x", " ", "$", "$$", "$S", "${S}", "${U}", "{", "}", "{id}", "{}", ":", "-", "?", "\n"),
    lambda inner: joined(
        inner,
        one_of("${S", "${E", "${U"),
        one_of(":-", "-", ":+", "+", ":?", "?"),
        inner,
        st.just("}"),
        inner,
    ),
    max_leaves=5,
)
VALUES = text_of(
    *("x", "é", "#", " #", "\t#", " ", "\xa0", "\u3000", "\x1c", "=", "'", '"', "\n", "\r\n"),
    *("$S", "${A}", "$$", "\\", "\\\\", r"\'", r"\"", r"\$", r"\n", r"\a", r"\c", r"\q"),
    *(r"\0", r"\012", r"\0101", r"\0777", r"\0089"),
)
LINES = joined(
    one_of("", "", " ", "export ", "export\t", "# "),
    one_of("A", "A", "B", "S", "U", "2FA", "a.b-c[0]", "é", "export", "A B", "A/B"),
    one_of("=", "=", "=", " = ", ": ", "=\xa0", ""),
    VALUES | VALUES.map("'{}'".format) | VALUES.map('"{}"'.format),
    one_of("\n", "\n", "\r\n", " # why\n", "\n\n", " B=y\n"),
)


def compose_environment(service: Mapping[str, object], env_file: str = "") -> object:
    """Return the service's environment according to Docker Compose, or None if it is invalid."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "a.env").write_bytes(env_file.encode())
        done = subprocess.run(
            [str(COMPOSE), "-p", "shop", "-f", "-", "config", "--format", "json"],
            input=json.dumps({"services": {"web": {"image": "x", **service}}}),
            capture_output=True,
            cwd=directory,
            env=VARIABLES,
            text=True,
            timeout=60,
        )
    if done.returncode:
        return None
    found = json.loads(done.stdout)["services"]["web"].get("environment", {})
    if any(name.split() != [name] for name in found):
        return None  # Docker Compose accepts such a name, but a container cannot have it
    return {name: value.replace("$$", "$") for name, value in found.items()}


@settings(max_examples=EXAMPLES, deadline=None)
@given(TEMPLATES)
@example("${S:-http://a/{id}}")
@example("${U:-{}} ${S}")
@example("${S:-{x}")
def test_interpolation_agrees_with_docker_compose(text: str) -> None:
    errors = Errors()
    value = Interpolation(errors, VARIABLES).text("V", text)
    found = None if errors.found else {"V": value}
    assert found == compose_environment({"environment": {"V": text}})


@pytest.mark.parametrize("is_raw", [False, True])
@settings(max_examples=EXAMPLES, deadline=None)
@given(st.lists(LINES, min_size=1, max_size=2).map("".join))
@example("PASSWORD=#x9k\nCHANNEL= #alerts\nLEVEL=info # why\nTITLE='it\\'s'\n2FA=shop\n")
@example("export A=1\n")
@example("A/B= 'x' # y\r\nS\r\n")
def test_env_file_agrees_with_docker_compose(is_raw: bool, text: str) -> None:
    errors = Errors()
    values = read_dotenv("a.env", text.encode(), VARIABLES, errors, is_raw=is_raw)
    found = {name: value for name, value in values.items() if value is not None}
    service = {"env_file": [{"path": "a.env", "format": "raw"} if is_raw else "a.env"]}
    if any(name.split() != [name] for name in found):
        errors.add("a.env", "has a name that the job file rejects")
    assert (None if errors.found else found) == compose_environment(service, text)
