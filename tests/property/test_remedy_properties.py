"""Whatever `cube why` suggests places the tasks, once it is done: in random clusters."""

from __future__ import annotations

import random

import pytest

from cube.manager import suggestions
from cube.manager.simulation import Simulation
from cube.manager.suggestions import tried
from cube.model.cluster import ClusterState
from cube.scheduler.reconcile import reconcile
from cube.scheduler.why.explain import explain
from cube.scheduler.why.suggest import candidates
from tests.property.test_dry_run_properties import World, some_job, some_past
from tests.support.examples import examples


def check(state: ClusterState, now_ms: int, name: str) -> int:
    """Every suggestion does what it says when it is applied; how many there are."""
    job_ = state.job_named(name)
    assert job_ is not None
    requests = {(w.group, w.slots): w for w in reconcile(state, job_, now_ms).requests}
    count = 0
    for one_ in explain(state, now_ms, name):
        request = requests.get((one_.group, one_.slots))
        if one_.kind != "unplaced" or request is None:
            continue
        ideas = candidates(state, now_ms, request)
        for found in tried(Simulation(state, now_ms), job_, one_, ideas):
            world = World(f"seed-{found.remedy.told}", state, now_ms)
            world.do(found.remedy.body)
            # What it takes away again later (a rollout that goes on) is not the question here.
            best = 0
            for _ in range(80):
                before, wake_at_ms = world.state.tasks, world.plan()
                best = max(best, suggestions.placed(state, world.state, job_, one_))
                world.work()
                if world.state.tasks is before and wake_at_ms is not None:
                    world.now_ms = wake_at_ms  # a rollout waits for min_healthy
            assert best >= found.placed, found.remedy.told
            count += 1
    return count


@pytest.mark.parametrize("seed", range(examples(60)))
def test_whatever_is_suggested_does_place_it(seed: int) -> None:
    dice = random.Random(seed)
    past = some_past(dice)
    for _ in range(4):
        past.submit(some_job(dice))
    past.settle()
    for job_ in list(past.state.jobs.values()):
        if not job_.deleted:
            check(past.state, past.now_ms, job_.name)
