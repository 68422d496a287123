"""Tests that the examples in the README, the docs and the command help work as shown.

The markers for examples that cannot run here are defined in tests/documented/pages.py.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.cli.examples import EXAMPLES
from tests.contract.docker_rig import engine_for_tests
from tests.documented.help import help_page
from tests.documented.pages import Page, pages
from tests.documented.shell import run_page, steps_of
from tests.documented.world import World
from tests.e2e.harness import TestCluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker, pytest.mark.needs("curl", "rsync", "restic")]

TESTED_ELSEWHERE = {
    "docs/reference/api.md",  # needs tokens; see tests/e2e/test_api_document.py
    "docs/guides/everyday-tasks.md",  # needs a real application; see tests/application/test_production.py
    "docs/guides/leave.md",  # needs hosts; see tests/application/test_leaving.py
    "docs/guides/notifications.md",  # needs a receiver; see tests/application/test_production.py
}
PAGES = {
    name: page
    for name, page in pages().items()
    if any(steps_of(page)) and name not in TESTED_ELSEWHERE
}


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    engine = engine_for_tests()
    cluster = TestCluster(tmp_path_factory.mktemp("cluster"), {"CUBE_DRIVERS_DOCKER_HOST": engine})
    try:
        cluster.form(3)
        made = World(cluster, engine)
        yield made
        made.close()
    finally:
        cluster.stop()


@pytest.mark.parametrize("name", list(PAGES))
def test_documentation_page_examples_work_as_shown(name: str, world: World, tmp_path: Path) -> None:
    _run(PAGES[name], world, tmp_path)


def test_command_help_examples_work_as_shown(world: World, tmp_path: Path) -> None:
    _run(help_page(list(EXAMPLES)), world, tmp_path)


def _run(page: Page, world: World, folder: Path) -> None:
    directory = folder / "shop"
    world.prepare(page, directory)
    if found := run_page(page, directory, world.environment(folder)):
        pytest.fail("\n".join(found), pytrace=False)
