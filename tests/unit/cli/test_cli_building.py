"""`cube run --build`: what `docker build` is given. With an engine: tests/e2e/test_image_push.py."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.files.job_files import JobFiles
from cube.cli.images.build import make_sure
from cube.compose.preparation import Build
from tests.unit.compose.composing import around, composed

DOCKER = """#!/bin/sh
[ "$1" = build ] || exit 0
printf '%s\\n' "$@" > words
env > environment
"""


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the compose file is. `docker` writes there what it was given."""
    (tmp_path / "bin").mkdir()
    docker = tmp_path / "bin" / "docker"
    docker.write_text(DOCKER)
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", f"{docker.parent}:{os.environ['PATH']}")
    monkeypatch.setattr("cube.cli.images.build.check_rights", lambda *_: None)
    monkeypatch.setattr("cube.cli.images.build.send", lambda *_: None)
    return tmp_path


def build(
    directory: Path, tree: dict[str, object], image: str = "web", **variables: str
) -> tuple[list[str], set[str]]:
    """The words and the environment that docker has for a service with this `build`."""
    secrets = {name: {"environment": name} for name in variables}
    web = {"image": image, "build": {"secrets": list(secrets), **tree}}
    file = {"services": {"web": web}, "secrets": secrets}
    builds: tuple[Build, ...] = composed(file, around(variables)).builds
    files = JobFiles((str(directory / "compose.yaml"),))
    settings = Settings()
    settings.addr = "127.0.0.1:1"
    make_sure(settings, files, builds, is_built=True)
    words = (directory / "words").read_text().splitlines()
    return words, set((directory / "environment").read_text().splitlines())


def test_a_secret_of_a_build_is_no_variable_of_docker_itself(directory: Path) -> None:
    """A file that somebody else wrote would otherwise say which programs run here, and which libraries."""
    words, environment = build(directory, {}, PATH="/evil", LD_AUDIT="/evil.so")
    assert not {"PATH=/evil", "LD_AUDIT=/evil.so"} & environment
    given = dict(word.removeprefix("id=").split(",env=") for word in words if "id=" in word)
    assert {f"{given['PATH']}=/evil", f"{given['LD_AUDIT']}=/evil.so"} <= environment


def test_docker_is_kept_from_running_git_for_the_project(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Git would obey a repository that is hidden in the context, and fetch with the user's logins."""
    monkeypatch.setenv("BUILDX_GIT_LABELS", "full")
    _, environment = build(directory, {})
    assert {"BUILDX_GIT_INFO=0", "BUILDX_GIT_LABELS=0", "GIT_ALLOW_PROTOCOL=none"} <= environment


@pytest.mark.parametrize("context", ["https://a/b.git#main", "git://a/b", "github.com/a/b"])
def test_git_context_without_buildkit_is_refused(directory: Path, context: str) -> None:
    (directory / "bin/docker").write_text('#!/bin/sh\n[ "$1" != buildx ]\n')
    with pytest.raises(CommandError, match=r"build\.context: requires BuildKit"):
        build(directory, {"context": context})


def test_a_context_is_no_option(directory: Path) -> None:
    words, _ = build(directory, {"context": "--iidfile=/home/me/.profile"})
    assert words[-2:] == ["--", "--iidfile=/home/me/.profile"]


def test_nothing_changed_is_the_same_image(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default builders put the time of each build beside an image: all tasks would be replaced."""
    _, environment = build(directory, {})
    assert "BUILDX_NO_DEFAULT_ATTESTATIONS=1" in environment
    monkeypatch.setenv("BUILDX_NO_DEFAULT_ATTESTATIONS", "0")
    _, environment = build(directory, {})
    assert "BUILDX_NO_DEFAULT_ATTESTATIONS=0" in environment, "who wants it says so"


def test_an_image_of_a_registry_is_renamed_in_the_file(directory: Path) -> None:
    """Another tag in the engine would not help: the job would still have this name."""
    with pytest.raises(CommandError, match="localhost:5000/web:1 cannot be the name") as caught:
        build(directory, {}, image="localhost:5000/web:1")
    assert caught.value.hint == "image: shop/web:1    (of the service, in the compose file)"
