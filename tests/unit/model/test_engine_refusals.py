"""What every engine refuses is refused when the job is read, by path."""

from __future__ import annotations

import pytest

from cube.jobfile.read import parse_toml
from cube.model.errors import BadConfig
from cube.model.job import GroupSpec
from tests.support.engine_refusals import ACCEPTED, REFUSED, REFUSED_AT_START


def group(lines: str) -> GroupSpec:
    image = "" if lines.startswith("image") else 'image = "busybox"\n'
    text = f'name = "j"\ntype = "service"\n[groups.g]\n{image}{lines}\n'
    return parse_toml(text.encode()).groups["g"]


@pytest.mark.parametrize(
    ("lines", "path", "words"), [row[:3] for row in (*REFUSED, *REFUSED_AT_START)]
)
def test_it_is_refused_by_path(lines: str, path: str, words: str) -> None:
    with pytest.raises(BadConfig) as caught:
        group(lines)
    [error] = caught.value.errors
    assert error.path == f"groups.g.{path}"
    assert words in f"{error.problem} {error.hint}"


@pytest.mark.parametrize("lines", [row[0] for row in ACCEPTED])
def test_what_engines_take_is_taken(lines: str) -> None:
    group(lines)


def test_hosts_are_as_the_engine_takes_them() -> None:
    """Of its command line people know `=`, and brackets."""
    found = group('docker.extra_hosts = ["a=10.0.0.1", "b=::1", "c:[::1]"]').docker.extra_hosts
    assert found == ("a:10.0.0.1", "b:::1", "c:::1")
