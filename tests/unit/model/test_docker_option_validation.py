"""Tests that the job file parser rejects options that every Docker Engine would reject."""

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
def test_option_that_docker_would_reject_causes_a_parse_error_that_gives_its_key_path(
    lines: str, path: str, words: str
) -> None:
    with pytest.raises(BadConfig) as caught:
        group(lines)
    [error] = caught.value.errors
    assert error.path == f"groups.g.{path}"
    assert words in f"{error.problem} {error.hint}"


@pytest.mark.parametrize("lines", [row[0] for row in ACCEPTED])
def test_option_that_docker_accepts_passes_parsing(lines: str) -> None:
    group(lines)


def test_extra_hosts_are_normalised_to_the_docker_api_format() -> None:
    """Users expect the `host=address` form and bracketed IPv6 addresses to work.

    Docker's command line accepts both.
    """
    found = group('docker.extra_hosts = ["a=10.0.0.1", "b=::1", "c:[::1]"]').docker.extra_hosts
    assert found == ("a:10.0.0.1", "b:::1", "c:::1")
