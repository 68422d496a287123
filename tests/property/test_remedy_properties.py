"""Property tests that following a `cube why` suggestion gets the tasks placed."""

import random

import pytest

from tests.support.examples import examples
from tests.support.properties.dry_run import random_cluster, random_job
from tests.support.properties.remedy import check


@pytest.mark.parametrize("seed", range(examples(60)))
def test_applying_a_fix_suggested_by_cube_why_allows_pending_tasks_to_be_placed(seed: int) -> None:
    rng = random.Random(seed)
    past = random_cluster(rng)
    for _ in range(4):
        past.submit(random_job(rng))
    past.settle()
    for job_ in list(past.state.jobs.values()):
        if not job_.deleted:
            check(past.state, past.now_ms, job_.name)
