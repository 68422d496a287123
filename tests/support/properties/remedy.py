"""Helpers for property/test_remedy_properties.py, which other tests use too."""

from cube.manager import suggestions
from cube.manager.simulation import Simulation
from cube.manager.suggestions import try_remedies
from cube.model.cluster import ClusterState
from cube.scheduler.reconcile import reconcile
from cube.scheduler.why.explain import explain
from cube.scheduler.why.suggest import candidates
from tests.support.properties.dry_run import World


def check(state: ClusterState, now_ms: int, name: str) -> int:
    """Assert that each `cube why` suggestion gets the promised number of tasks placed.

    Return the number of suggestions that were checked for the job.
    """
    job_ = state.job_named(name)
    assert job_ is not None
    requests = {(w.group, w.slots): w for w in reconcile(state, job_, now_ms).requests}
    count = 0
    for explanation in explain(state, now_ms, name):
        request = requests.get((explanation.group, explanation.slots))
        if explanation.kind != "unplaced" or request is None:
            continue
        ideas = candidates(state, now_ms, request)
        for found in try_remedies(Simulation(state, now_ms), job_, explanation, ideas):
            world = World(f"seed-{found.remedy.description}", state, now_ms)
            world.do(found.remedy.body)
            # Track the peak number of placed tasks, because an ongoing rollout may stop some of
            # them later.
            best = 0
            for _ in range(80):
                before, wake_at_ms = world.state.tasks, world.plan()
                best = max(best, suggestions.placed(state, world.state, job_, explanation))
                world.work()
                if world.state.tasks is before and wake_at_ms is not None:
                    # advance the clock while a rollout waits out its min_healthy period
                    world.now_ms = wake_at_ms
            assert best >= found.placed, found.remedy.description
            count += 1
    return count
