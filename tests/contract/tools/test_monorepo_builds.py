"""Tests of builds whose context is a part of the Git repository outside the project's directory."""

import os
import subprocess
from pathlib import Path

import pytest

from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.files.job_files import JobFiles, read_job
from cube.cli.images.build import ensure_images
from tests.support.programs import require

pytestmark = pytest.mark.promise("P5")

# Lists the files in each directory that the build is given.
DOCKER = """#!/bin/sh
[ "$1" = build ] || exit 0
for word; do
  path=${word#*=}
  [ -f "$path" ] && path=$(dirname "$path")
  [ -d "$path" ] && (cd "$path" && find . -type f)
done >"$LISTING"
exit 0
"""


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    require("git")
    (tmp_path / "docker").write_text(DOCKER)
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("LISTING", str(tmp_path / "listing"))
    monkeypatch.setattr("cube.cli.images.build.check_rights", lambda *_: None)
    monkeypatch.setattr("cube.cli.images.build.send", lambda *_, **__: {})
    for directory in ("deploy", "api"):
        (tmp_path / "repository" / directory).mkdir(parents=True)
    return tmp_path / "repository"


def build(root: Path, section: str, tracked: dict[str, str], *untracked: str) -> set[str]:
    """Build deploy/compose.yaml, and return the files that Docker could read."""
    compose = f"name: shop\nservices: {{web: {{build: {section}}}}}\n"
    for name, text in ({"deploy/compose.yaml": compose, "api/main.py": ""} | tracked).items():
        (root / name).write_text(text)
    for words in (["init", "-q"], ["add", "-A"]):
        subprocess.run(["git", *words], cwd=root, check=True)
    for name in untracked:
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text("secret")
    files = JobFiles((str(root / "deploy/compose.yaml"),))
    settings = Settings()
    settings.addr = "127.0.0.1:1"
    ensure_images(settings, files, read_job(files).builds, is_built=True)
    return {line.removeprefix("./") for line in (root.parent / "listing").read_text().splitlines()}


@pytest.mark.parametrize(
    ("section", "tracked"),
    [
        ("..", {"Dockerfile": "COPY . .", ".dockerignore": ".git\n.env\n**/node_modules"}),
        ("..", {"Dockerfile": "COPY api/main.py /"}),
        ("..", {"Dockerfile": "COPY $ANY /\nRUN --mount=type=bind,target=/all cp /all/.env /"}),
        ("{context: .., dockerfile: api/Dockerfile}", {"api/Dockerfile": "COPY api/*.py /"}),
        ("{context: .., dockerfile: Dockerfile.web}", {"Dockerfile.web": "COPY api/*.py /"}),
        ("{context: .., dockerfile_inline: FROM a}", {}),
        ("{context: ., additional_contexts: {all: ..}}", {".dockerignore": ".env\n*/node_modules"}),
    ],
)
def test_build_gets_the_tracked_files_and_no_others(
    repository: Path, section: str, tracked: dict[str, str]
) -> None:
    seen = build(repository, section, tracked, ".env", "api/node_modules/key", "deploy/own")
    assert {"api/main.py", "deploy/own"} <= seen
    assert not {".env", "api/node_modules/key", ".git/config"} & seen


@pytest.mark.parametrize("line", ["COPY . .", "COPY dist /", "COPY dist/app.js /", "ADD d*/ /"])
def test_build_that_copies_an_untracked_file_is_refused(repository: Path, line: str) -> None:
    dockerfile = f"FROM a AS first\n{line}\nFROM b"
    with pytest.raises(CommandError, match=r"refusing to read .*dist") as caught:
        build(repository, "..", {"Dockerfile": dockerfile}, "dist/app.js")
    assert caught.value.hint.startswith(f"add dist to {repository}/.dockerignore")


def test_dockerfile_may_be_a_link_to_a_tracked_file_outside_the_context(repository: Path) -> None:
    (repository / "api/Dockerfile").symlink_to("../Dockerfile.common")
    (repository / "api/empty").mkdir()
    tracked = {"Dockerfile.common": "COPY . .", "api/.dockerignore": ".env"}
    assert build(repository, "../api", tracked, "api/.env") == {
        "Dockerfile",
        ".dockerignore",
        "main.py",
    }


@pytest.mark.parametrize("name", ["Dockerfile", ".dockerignore", "Dockerfile.dockerignore"])
def test_tracked_link_cannot_make_the_build_read_another_file(repository: Path, name: str) -> None:
    (repository / name).symlink_to(repository / ".env")
    with pytest.raises(CommandError, match="refusing to read"):
        build(repository, "..", {}, ".env")
