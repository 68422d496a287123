"""Tests for the checks that `cube dev --run` makes before it starts any agent."""

from pathlib import Path

import pytest

from cube.cli import root
from cube.cli.commands import dev
from cube.cli.exits import FAILED, USAGE


@pytest.mark.parametrize(
    ("allowed", "code", "error"),
    [
        ("gpus", USAGE, "try: CUBE_DRIVERS_DOCKER_ALLOW=bind,gpus cube "),
        ("bind,gpus", FAILED, "cannot run shop without Docker"),
    ],
)
def test_project_that_cannot_run_here_is_refused(
    allowed: str,
    code: int,
    error: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(dev, "clean_up_abandoned_clusters", lambda: pytest.fail("agents start"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUBE_DRIVERS_DOCKER_ALLOW", allowed)
    file = tmp_path / "compose.yaml"
    file.write_text("{name: shop, services: {web: {image: nginx, volumes: ['/srv:/srv']}}}")
    assert root.run(["dev", "--run", str(file)]) == code
    assert error in capsys.readouterr().err
