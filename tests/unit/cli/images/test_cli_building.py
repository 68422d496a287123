"""Tests for the arguments that `cube run --build` passes to `docker build`.

tests/e2e/images/test_image_push.py covers builds with a real engine.
"""

import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.files.job_files import JobFiles
from cube.cli.images.build import ensure_images
from cube.compose.preparation import Build
from tests.support.cli.building import DOCKER, directory
from tests.unit.compose.composing import around, composed

__all__ = ["directory"]  # fixtures


def build(
    directory: Path, tree: dict[str, object], image: str = "web", **variables: str
) -> tuple[list[str], set[str]]:
    """Build a service with the given `build` section and return docker's arguments and environment."""
    secrets = {name: {"environment": name} for name in variables}
    web = {"image": image, "build": {"secrets": list(secrets), **tree}}
    file = {"services": {"web": web}, "secrets": secrets}
    builds: tuple[Build, ...] = composed(file, around(variables)).builds
    files = JobFiles((str(directory / "compose.yaml"),))
    settings = Settings()
    settings.addr = "127.0.0.1:1"
    ensure_images(settings, files, builds, is_built=True)
    arguments = (directory / "words").read_text().splitlines()
    return arguments, set((directory / "environment").read_text().splitlines())


def test_build_secrets_do_not_override_the_environment_variables_of_docker_itself(
    directory: Path,
) -> None:
    """Otherwise an untrusted compose file could choose the programs and libraries that run locally."""
    arguments, environment = build(directory, {}, PATH="/evil", LD_AUDIT="/evil.so")
    assert not {"PATH=/evil", "LD_AUDIT=/evil.so"} & environment
    given = dict(
        argument.removeprefix("id=").split(",env=") for argument in arguments if "id=" in argument
    )
    assert {f"{given['PATH']}=/evil", f"{given['LD_AUDIT']}=/evil.so"} <= environment


def test_docker_build_is_prevented_from_running_git(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Git would use the configuration of a repository hidden in the build context, and would have
    access to the user's credentials.
    """
    monkeypatch.setenv("BUILDX_GIT_LABELS", "full")
    _, environment = build(directory, {})
    assert {"BUILDX_GIT_INFO=0", "BUILDX_GIT_LABELS=0", "GIT_ALLOW_PROTOCOL=none"} <= environment


@pytest.mark.parametrize("context", ["https://a/b.git#main", "git://a/b", "github.com/a/b"])
def test_git_url_as_build_context_is_rejected_without_buildkit(
    directory: Path, context: str
) -> None:
    (directory / "bin/docker").write_text('#!/bin/sh\n[ "$1" != buildx ]\n')
    with pytest.raises(CommandError, match=r"build\.context: requires BuildKit"):
        build(directory, {"context": context})


def test_build_context_cannot_be_parsed_as_a_docker_option(directory: Path) -> None:
    arguments, _ = build(directory, {"context": "--iidfile=/home/me/.profile"})
    assert arguments[-2:] == ["--", "--iidfile=/home/me/.profile"]


def test_build_attestations_are_disabled_by_default(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Attestations contain the build time, so every build would produce a new image.

    That would cause all of the job's tasks to be replaced.
    """
    _, environment = build(directory, {})
    assert "BUILDX_NO_DEFAULT_ATTESTATIONS=1" in environment
    monkeypatch.setenv("BUILDX_NO_DEFAULT_ATTESTATIONS", "0")
    _, environment = build(directory, {})
    assert "BUILDX_NO_DEFAULT_ATTESTATIONS=0" in environment, "who wants it says so"


def test_build_suggests_renaming_an_image_whose_name_includes_a_registry(directory: Path) -> None:
    """Retagging the image in the engine would not help, because the job would still use the old name."""
    with pytest.raises(CommandError, match="localhost:5000/web:1 is not a valid name") as caught:
        build(directory, {}, image="localhost:5000/web:1")
    assert (
        caught.value.hint == "image: shop/web:1    (set this for the service in the compose file)"
    )


@pytest.mark.parametrize(
    "cache",
    [
        # a plain image name means that the cache is exported to a registry
        "ghcr.io/me/web:latest",
        "type=registry,ref=ghcr.io/me/web",
        "type=gha,url=https://example.org",
        "type=s3,bucket=a,access_key_id=b,secret_access_key=c",
        "type=azblob,account_url=https://example.org",
        "type=future",
        "ref=ghcr.io/me/web",
        # if `type` is given more than once, the last value is used
        "type=local,dest=cache,TYPE=registry,ref=a",
        'type=inline,"type=registry",ref=a',
        'type=registry,ref=a,"b=,type=local,"',
        "ref=a\n,type=local",  # only the first line of the value is parsed
    ],
)
def test_build_cache_export_to_a_remote_destination_is_ignored_with_a_warning(
    directory: Path, cache: str
) -> None:
    tree: dict[str, object] = {"cache_to": [cache, "type=inline", "type=local,dest=cache,mode=max"]}
    arguments, _ = build(directory, tree)
    exports = [value for flag, value in itertools.pairwise(arguments) if flag == "--cache-to"]
    assert exports == ["type=inline", "type=local,dest=cache,mode=max"]
    warnings = composed({"services": {"web": {"build": tree}}}).warnings
    assert any(line.startswith("services.web.build.cache_to: ") for line in warnings)


def test_build_cache_export_that_is_ignored_does_not_require_buildkit(directory: Path) -> None:
    (directory / "bin/docker").write_text(DOCKER.replace("|| exit 0", '|| exec [ "$1" != buildx ]'))
    arguments, _ = build(directory, {"cache_to": ["ghcr.io/me/web"]})
    assert "--cache-to" not in arguments


@pytest.mark.parametrize("path", [".:{bin}", ":{bin}", "project/..:{bin}", "{bin}:", ".", ""])
def test_relative_entry_in_the_path_variable_does_not_cause_a_project_file_to_be_executed(
    directory: Path, path: str
) -> None:
    """The test replaces the CLI command with a shell that looks up a program in PATH.

    The shell stands in for every program lookup that Cube or docker performs.
    """
    (directory / "project").mkdir()
    (directory / "planted").write_text("#!/bin/sh\necho planted\n")
    (directory / "planted").chmod(0o755)
    script = (
        "import os, cube.cli, cube.cli.root;"
        "cube.cli.root.run = lambda: os.execv('/bin/sh', ['sh', '-c', 'planted; echo $PATH']);"
        "cube.cli.main()"
    )
    done = subprocess.run(
        [sys.executable, "-c", script],
        cwd=directory,
        env={**os.environ, "PATH": path.format(bin=directory / "bin")},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.split() == [str(directory / "bin") if "{bin}" in path else os.defpath]
