"""A short history of availability. Only the campaign, on an idle machine, judges lengths of time."""

import random

import pytest

from tests.faults.data import availability, histories

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs("git"),
    pytest.mark.skipif(not histories.COMPOSE, reason="needs scripts/tools/conda-programs"),
]


@pytest.mark.variation
def test_crashed_service_is_missed_on_both_sides_and_returns_with_its_files() -> None:
    with availability.two_sides() as (cluster, inbox):
        services = availability.generate_services(2)
        project = availability.Project(cluster, "shop", random.Random(1), services, inbox=inbox)
        [seen] = project.observe(["crash_loop"])
        cluster.check_logs()
    assert seen.outages["app1"].compose_s and seen.outages["app1"].cube_s
    assert "app1" in seen.crashed and "db" not in seen.crashed
    assert project.counts["records read back"]
    assert not seen.lost_files and not seen.undone
