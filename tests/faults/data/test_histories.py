"""A few of the histories of scripts/campaigns/histories, with Docker Compose as the oracle."""

import random
from collections.abc import Iterator, Sequence

import pytest

from tests.faults.data import histories
from tests.faults.networked import Networked

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs("restic"),
    pytest.mark.skipif(not histories.COMPOSE, reason="needs scripts/tools/conda-programs"),
    pytest.mark.variation,
]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Networked]:
    with histories.two_sides() as cluster:
        yield cluster


def check(cluster: Networked, name: str, services: int, steps: Sequence[str]) -> None:
    rng, is_movable = random.Random(name), "drain" in steps
    generated = histories.generate_services(rng, services, is_movable=is_movable)
    project = histories.Project(cluster, name, rng, generated)
    project.run(rng.sample(steps, len(steps)))
    assert project.counts["records read back"] and project.counts["records lost by Compose"]
    project.remove()
    cluster.check_logs()


def test_cube_keeps_every_record_that_docker_compose_keeps(cluster: Networked) -> None:
    check(cluster, "shared", 3, histories.SHARED_STEPS)


def test_records_survive_a_drain_a_restore_and_a_failover(cluster: Networked) -> None:
    check(cluster, "moved", 2, ("variable", *histories.CUBE_STEPS))


def test_drain_moves_the_data_that_a_task_first_writes_as_it_stops(cluster: Networked) -> None:
    redis = histories.Service("s0", ["saved"])
    project = histories.Project(cluster, "saved", random.Random(1), [redis])
    project.run(["drain"])
    assert project.counts["records read back"] == 1
    project.remove()
