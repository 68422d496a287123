"""Tests for what `cube run` asks and keeps when a checkout lacks what the last deploy had."""

import shutil
from pathlib import Path

import pytest

from cube.cli.exits import OK, USAGE
from cube.cli.files import tracked_files
from cube.model.checkouts import Checkout
from tests.fakes.served import Served, served
from tests.support.command_line import Done, cube

FILE = """
name: shop
services:
  web: {image: web, volumes: ["./data:/data"], environment: {PASSWORD: $SHOP_PASSWORD}}
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a project in which Git tracks data/settings and data/old, but not data/key."""
    top = tmp_path / "shop"
    for name in ("data/settings", "data/old", "data/key", ".git/index"):
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text("1")
    (top / "compose.yaml").write_text(FILE)
    (top / ".env").write_text("SHOP_PASSWORD=hunter2")
    index = [("data/settings", ""), ("data/old", "")]
    monkeypatch.setattr(tracked_files, "_entries", lambda _: iter(index))
    return top


async def run(api: Served, project: Path, *options: str) -> Done:
    return await cube(api, "run", "--detach", *options, "compose.yaml", cwd=project)


def recorded(api: Served) -> Checkout:
    job = api.world.state.job_named("shop")
    assert job is not None
    return job.versions[-1].checkout or Checkout()


@pytest.mark.parametrize("is_export", [False, True])
async def test_checkout_that_lacks_files_deletes_only_the_tracked_ones_without_asking(
    project: Path, is_export: bool
) -> None:
    async with served() as api:
        assert (await run(api, project)).code == OK
        assert recorded(api).untracked == {"shop.data": ("key",)}
        (project / "data/key").unlink()
        (project / "data/old").unlink()
        if is_export:
            shutil.rmtree(project / ".git")
        done = await run(api, project)
        assert done.code == OK and "keeps 1 file ('key')" in done.err
        assert recorded(api).deleted == {"shop.data": ("old",)}


async def test_deleting_a_file_needs_consent_without_a_repository(project: Path) -> None:
    shutil.rmtree(project / ".git")
    async with served() as api:
        assert (await run(api, project)).code == OK
        (project / "data/key").unlink()
        before = api.world.state
        done = await run(api, project)
        assert (done.code, api.world.state is before) == (USAGE, True)
        assert "would lose 1 file ('key')" in done.err
        assert (await run(api, project, "--yes")).code == OK
        assert recorded(api).deleted == {"shop.data": ("key",)}


async def test_replacing_an_untracked_file_with_a_directory_needs_consent(project: Path) -> None:
    async with served() as api:
        assert (await run(api, project)).code == OK
        (project / "data/key").unlink()
        (project / "data/key").mkdir()
        (project / "data/key/first").write_text("1")
        done = await run(api, project)
        assert done.code == USAGE and "new files need their place" in done.err


async def test_checkout_without_dotenv_needs_consent_once_and_shows_no_value(project: Path) -> None:
    async with served() as api:
        assert (await run(api, project)).code == OK
        (project / ".env").unlink()
        refused = await run(api, project)
        assert refused.code == USAGE
        for done in (refused, await cube(api, "plan", "compose.yaml", cwd=project)):
            assert "SHOP_PASSWORD is not set, so the project would lose" in done.err
            assert "hunter2" not in done.out + done.err
        assert (await run(api, project, "--yes")).code == OK
        (project / "compose.yaml").write_text(FILE.replace("image: web", "image: web:2"))
        assert (await run(api, project)).code == OK
