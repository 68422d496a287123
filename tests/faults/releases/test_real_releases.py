"""One sequence like those of scripts/campaigns/releases, with Docker Compose as the oracle."""

import pytest

from tests.faults.data.histories import COMPOSE
from tests.faults.releases.hosts import new_hosts
from tests.faults.releases.replay import Replay
from tests.simulation.releases.project import App, Build, Release
from tests.simulation.releases.steps import Action, Story

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs"),
    pytest.mark.timeout(1200),
]


def test_failed_repaired_and_rolled_back_release_ends_as_under_compose() -> None:
    story = Story(Release(app=App(refuses_newer_schema=True), has_static_files=True))
    story.deploy(app=story.new_app(Build.MIGRATION_NEEDS_REPAIR), time_zone="Asia/Tokyo")
    story.then(Action.REPAIR_DATA).retry().roll_back()
    with new_hosts() as hosts:
        Replay(hosts, "story", story.steps).run()
