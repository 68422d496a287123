"""Tests for detecting when `cube run` would replace a job that was submitted from elsewhere."""

import pytest

from cube.model.origin import ORIGIN_CHARS_MAX, files_of, is_origin, origins_differ, project_of


@pytest.mark.parametrize(
    ("path", "project"),
    [
        ("builds/1234/shop", "shop"),
        ("builds/1235/shop/deploy", "shop/deploy"),
        ("srv/blog/Deploy", "blog/Deploy"),
        ("acme/infra/shop/deploy/prod", "shop/deploy/prod"),
        ("acme/deploy", "acme/deploy"),
        ("releases/20260102/shop", "shop"),
        ("work/3f2a90bc11d04e", ""),
        ("tmpab12_x/deploy", ""),
        ("", ""),
    ],
)
def test_project_name_omits_path_parts_that_differ_between_checkouts(
    path: str, project: str
) -> None:
    assert project_of([part for part in path.split("/") if part]) == project


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        # The old job was submitted before Cube recorded where jobs came from.
        ("", "command", False),
        ("files shop", "command", True),
        ("files", "api", True),
        ("command", "files shop", True),
        ("command", "command", False),
        ("api", "api", False),
        ("files shop/deploy", "files blog/deploy", True),
        ("files shop", "files shop", False),
        # The new job has no project name because it was submitted from /tmp or a home directory.
        ("files shop", "files", False),
    ],
)
def test_job_submission_sources_differ_when_their_method_or_project_differs(
    old: str, new: str, expected: bool
) -> None:
    assert origins_differ(old, new) is expected


def test_malformed_job_submission_source_is_rejected() -> None:
    for text in ("command", "api", "files", "files shop/deploy", files_of("x" * 150)):
        assert is_origin(text), text
    for text in ("", "somewhere", "command x", "files a\nb", "files " + "x" * ORIGIN_CHARS_MAX):
        assert not is_origin(text), text
    assert is_origin(files_of(project_of(["x" * 1_000])))
