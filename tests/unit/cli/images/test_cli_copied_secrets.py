"""Tests for the warning about secrets that a build copies into its image.

The expected values follow Docker's references for Dockerfiles and for .dockerignore.
"""

from pathlib import Path

import pytest

from cube.cli.context import Settings
from cube.cli.files.job_files import JobFiles
from cube.cli.images.build import ensure_images
from cube.cli.images.copied_files import copied_private_files
from cube.compose.preparation import Build
from tests.support.cli.building import directory as directory
from tests.unit.compose.composing import around, composed

ALL = [".env", "keys/db.txt"]
STAGE = "FROM a AS b\nWORKDIR /app\nCOPY . .\n"


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)


def copied(root: Path, files: dict[str, str], *flags: str, context: str = ".") -> list[str]:
    write(root, dict.fromkeys(ALL, "A=b") | files)
    build = Build(("web",), ("web",), context, flags, private_files=(*ALL, "missing"))
    return copied_private_files(build, root)


def test_build_warns_about_dotenv_env_files_and_secrets(
    directory: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    files = {".env": "A=b", "web.env": "C=d", "key": "e", "site.conf": "f"}
    write(directory, files | {"Dockerfile": "FROM a\nCOPY . ."})
    web = {"build": ".", "env_file": "web.env", "secrets": ["key"], "configs": ["site"]}
    top = {"secrets": {"key": {"file": "key"}}, "configs": {"site": {"file": "site.conf"}}}
    builds = composed({"services": {"web": web}, **top}, around({}, files)).builds
    settings = Settings()
    settings.addr = "127.0.0.1:1"

    def output() -> str:
        ensure_images(settings, JobFiles((str(directory / "compose.yaml"),)), builds, is_built=True)
        return " ".join(capfd.readouterr().err.split())

    text = output()
    assert "warning: the image for web contains .env, key, web.env, so" in text
    assert f"add them to {directory}/.dockerignore" in text
    write(directory, {".dockerignore": "*.env\nkey"})
    assert "warning" not in output()


@pytest.mark.parametrize(
    ("dockerfile", "expected"),
    [
        ("FROM a\nCOPY app.py .", []),
        ("FROM a\n# COPY . .", []),
        ("FROM a\nCOPY *.py src ./", []),
        ("FROM a\ncopy --chown=1 \\\n# why\n  ./ /app", ALL),
        ('FROM a\nADD ["keys", "/k"]', ["keys/db.txt"]),
        ("FROM a\nCOPY .env* ./", [".env"]),
        ("FROM a\nCOPY --exclude=.env . .", ["keys/db.txt"]),
        ("FROM a\nCOPY --from=other . .", []),
        (STAGE + "FROM c\nCOPY --from=b /app/dist /srv", []),
        (STAGE + "FROM c\nCOPY --from=b /app /srv", ALL),
        (STAGE + "FROM c\nCOPY --from=0 /app/keys /srv", ["keys/db.txt"]),
        (STAGE + "FROM b", ALL),
    ],
)
def test_only_files_that_reach_the_last_stage_count(
    tmp_path: Path, dockerfile: str, expected: list[str]
) -> None:
    assert copied(tmp_path, {"Dockerfile": dockerfile}) == expected


@pytest.mark.parametrize(
    ("ignored", "expected"),
    [
        ("# .env", ALL),
        ("/.env\r\nkeys/", []),
        ("*.txt", ALL),
        ("**/*.txt\n**/.env", []),
        ("**.txt", [".env"]),
        ("*\n!keys", ["keys/db.txt"]),
    ],
)
def test_dockerignore_is_obeyed(tmp_path: Path, ignored: str, expected: list[str]) -> None:
    assert copied(tmp_path, {"Dockerfile": STAGE, ".dockerignore": ignored}) == expected


def test_context_target_and_dockerfile_are_obeyed(tmp_path: Path) -> None:
    assert copied(tmp_path, {"keys/Dockerfile": STAGE}, context="keys") == ["db.txt"]
    assert copied(tmp_path, {"Dockerfile": STAGE + "FROM c"}, "--target", "b") == ALL
    assert copied(tmp_path, {"D": STAGE, "D.dockerignore": "keys"}, "--file", "D") == [".env"]
