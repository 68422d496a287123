"""Golden tests for converting complete compose files into job files.

Each NAME.yaml has a NAME.toml with the expected warnings and job. Run `python -m
tests.unit.compose.test_compose_files` to regenerate the TOML files, then review the diff.
"""

import importlib.resources
from pathlib import Path

import msgspec
import pytest

from cube.compose.project import Composed, parse_compose
from cube.compose.surroundings import LocalFile, LocalFiles, ProjectInputs
from cube.jobfile.read import parse_toml
from cube.jobfile.toml import job_toml
from tests.unit.compose.composing import around

FILES = Path(__file__).parent / "files"
EXAMPLE = Path(str(importlib.resources.files("cube"))) / "examples" / "compose.yaml"
NAMES = sorted(path.stem for path in FILES.glob("*.yaml"))
EXTRA_FILES = {
    "./base.env": "# comment\nexport A=1\nB='single $A # no comment'\nC=\"two\\nlines $A\"  # comment\n"
    "D: yaml style\nE=un quoted # comment\nWINS=file\nF=${A}${B:+x}\nFROM_SHELL\n",
    "secret.env": "G=\"$raw # kept\"\n",
    "./labels": "com.example.a=b\nwins=file\n",
    ".env": "FROM_DOTENV=dotenv\nSET=loses\n",
}  # fmt: skip
MOUNTED = {"site": LocalFiles({"index.html": LocalFile(b"<p>"), "css/a.css": LocalFile(b"")}, True)}
SURROUNDINGS = around({"SET": "yes", "EMPTY": "", "FROM_SHELL": "shell"}, EXTRA_FILES)


def convert(path: Path, where: ProjectInputs = SURROUNDINGS) -> Composed:
    found = parse_compose(path.read_bytes(), where)
    while not isinstance(found, Composed):
        where = msgspec.structs.replace(
            where,
            files={**where.files, **dict.fromkeys(found.paths)},
            mounted={**{path: MOUNTED.get(path) for path in found.mounted}, **where.mounted},
        )
        found = parse_compose(path.read_bytes(), where)
    return found


def render_golden(found: Composed) -> str:
    notes = "".join(f"# warning: {note}\n" for note in found.notes)
    return f"{notes}{job_toml(found.spec)}"


@pytest.mark.parametrize("name", NAMES)
def test_compose_file_converts_to_the_expected_job_file(name: str) -> None:
    found = convert(FILES / f"{name}.yaml")
    expected = (FILES / f"{name}.toml").read_text()
    assert render_golden(found) == expected
    assert parse_toml(expected.encode()) == found.spec


def test_at_least_ten_golden_compose_files_exist() -> None:
    assert len(NAMES) >= 10


def test_example_compose_file_converts_without_access_to_local_files() -> None:
    found = parse_compose(EXAMPLE.read_bytes())
    assert isinstance(found, Composed)
    assert found == convert(EXAMPLE)
    assert set(found.spec.groups) == {"db", "web"}
    assert found.spec.groups["web"].depends_on == ("db",)
    assert found.spec.groups["web"].env == {"GREETING": "hello"}
    assert found.spec.groups["db"].mounts[0].source == "blog_blog-db"
    assert found.spec.groups["db"].resources.assumed_memory_bytes == 32 << 20


if __name__ == "__main__":
    for one in NAMES:
        (FILES / f"{one}.toml").write_text(render_golden(convert(FILES / f"{one}.yaml")))
