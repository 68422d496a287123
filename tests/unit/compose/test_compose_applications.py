"""Tests that compose files modeled on popular self-hosted applications are accepted unmodified."""

from pathlib import Path

import pytest

from tests.unit.compose.composing import read

APPLICATIONS = Path(__file__).parent / "applications"
NAMES = sorted(path.stem for path in APPLICATIONS.glob("*.yaml"))
EXTRA_FILES: dict[str, str | None] = {
    "docker-compose.env": "PAPERLESS_URL=https://paperless.example.com\n"
}
WARNINGS_MAX = 6  # Users are unlikely to read more warnings than this.


@pytest.mark.parametrize("name", NAMES)
def test_application_compose_file_converts_unmodified_with_few_warnings(name: str) -> None:
    found = read({f"{name}.yaml": (APPLICATIONS / f"{name}.yaml").read_text()}, EXTRA_FILES)
    assert found.spec.groups
    assert len(found.warnings) <= WARNINGS_MAX, found.warnings


def test_at_least_twelve_sample_applications_exist() -> None:
    assert len(NAMES) >= 12
